"""Checks that Python programs written for earlier releases still work. Each `use_*` function is such a program."""

import asyncio
import os
from pathlib import Path
from unittest import mock

from tests.compat.commands import FOLDER, check
from tests.compat.mesh import SPACE, JsonEngine, open_engine, tiny_model
from tests.compat.paths import ask, chat_about
from tests.mesh.engines.support import make_llama
from tests.support.waiting import wait_until

KEYS = {
    "id": "76fa44563ae78d0735dd8295f3d65f1f",
    "chain": [
        "cfc12955e9124f855a944ead32277a165c82d4b35d0a9d977239c3ae8b40764e",
        "a2d4f426c9539459fd844f27d734f243c4198f61f71e15933b80a33549773af0",
    ],
    "extend": "a086aaf44c4097ac35d7dd60b51fd89c5e83096c96d151b5f315d83053a86fdc",
    "key_of": "998ba6c4a43e6e17b2670e5c7e213484a7e21ffa3f2115cb886659cd81235eec",
    "chunk_bytes": 2048,
}
"""The namespace ID, chunk keys and chunk size in bytes that earlier releases compute for the inputs in `use_keys`."""
CHECKS = Path(__file__).with_name("checks-1.json")
"""A results file from the first release of ``kvmesh check``, for `tiny_model`. It covers non-prefix KV reuse, and
cross-model KV reuse with the same model on both sides."""
CHECKED_REVISION = "20d12ab83c1036ba54958fd0c16fc80e"
"""The model revision hash in checks-1.json. `use_near` substitutes the current hash, which depends on the installed
versions of torch and transformers."""


def use_keys():
    """Check that chunk keys are computed as in earlier releases. Otherwise mixed-version nodes share no KV cache."""
    import kvmesh

    space = kvmesh.Namespace(
        model="m", revision="1", dtype="bfloat16", layers=2, kv_heads=2, head_dim=8, chunk_tokens=16
    )
    chain = space.chain(range(40))
    found = {
        "id": space.id,
        "chain": [key.hex() for key in chain],
        "extend": space.extend(chain[0], range(16))[0].hex(),
        "key_of": space.key_of(b"name").hex(),
        "chunk_bytes": space.chunk_bytes,
    }
    for name, value in KEYS.items():
        check(found[name] == value, f"key bytes: {name} is {found[name]}, and was {value}")


def use_api(socket):
    import torch

    import kvmesh

    check(isinstance(kvmesh.__version__, str), "kvmesh.__version__ is no text")
    space = kvmesh.Namespace(
        model="m", revision="1", dtype="float32", layers=2, kv_heads=2, head_dim=8, chunk_tokens=16
    )
    chain = space.chain(list(range(64)))
    tensor = torch.arange(2 * 2 * 2 * 16 * 8, dtype=torch.float32).reshape(space.tensors["kv"].shape)

    with kvmesh.connect(socket, timeout_s=5.0, lease_s=30.0) as mesh:
        check(mesh.node == "one" and str(mesh.socket) == socket and mesh.arena_bytes == 64 << 20, "Mesh's attributes")
        put = mesh.put(space, {key: tensor + index for index, key in enumerate(chain[:3])}, pin=False, ttl_s=None)
        check((put.stored, put.existed, put.refused) == (3, 0, 0), f"put of 3 new chunks gives {put}")
        check(put.bytes_stored == 3 * space.chunk_bytes, f"bytes_stored of put is {put.bytes_stored}")
        again = mesh.put(space, {chain[0]: tensor})
        check((again.stored, again.existed) == (0, 1), f"put of a chunk that is there gives {again}")
        filled = mesh.put(space, {chain[3]: lambda view: view.copy_(tensor + 3)})
        check(filled.stored == 1, "a put with a function that fills the view stores nothing")

        with mesh.get(space, chain, deadline_s=0.5, prefill_tokens_per_s=1.0, verify=True) as hit:
            check((hit.count, len(hit), hit.wanted, hit.tokens) == (4, 4, 4, 64), f"get of 4 chunks gives {hit}")
            check((hit.fetched, hit.bytes_moved, hit.reason) == (0, 0, "complete"), f"get's reason is {hit.reason!r}")
            good = all(torch.equal(view, tensor + index) for index, view in enumerate(hit))
            check(good and torch.equal(hit[1], tensor + 1), "the tensors of a get are not those of the put")
        with mesh.get(space, space.chain(range(900, 932)), deadline_s=0.1) as hit:
            check(hit.count == 0 and hit.reason == "miss", f"get of what nobody has gives {hit.count}, {hit.reason!r}")

        with mesh.get(space, chain[:1], part=space.part(heads=(0, 1))) as hit:
            check(torch.equal(hit[0], tensor[:, :, 0:1]), "a part by heads is not the tensor's")
        for part, shape in (
            (space.part(layers=(0, 1)), (1, 2, 2, 16, 8)),
            (space.part(tensor="kv"), tensor.shape),
            (space.part(byte_range=(0, 64)), (64,)),
        ):
            with mesh.get(space, chain[:1], part=part) as hit:
                check(tuple(hit[0].shape) == tuple(shape), f"a part has shape {tuple(hit[0].shape)}, not {shape}")
        try:
            hit[0]
            check(False, "a released hit can be used")
        except kvmesh.LeaseError:
            check(True, "")

        lookup = mesh.lookup(space, chain, deadline_s=0.5)
        check((lookup.local, lookup.chunks) == (4, 4), f"lookup gives {lookup}")
        check(mesh.prefetch(space, chain) == 0, "prefetch of what is here starts something")
        located = mesh.locate(chain)
        holder = {"node": "one", "run_chunks": 4, "tier": "ram"}
        check({**holder, **located["holders"][0]} == located["holders"][0], f"locate gives {located}")

        check(mesh.pin(chain) == 4 and mesh.stats()["store"]["pinned_chunks"] == 4, "pin does not pin 4 chunks")
        check(mesh.unpin(chain) == 4 and mesh.stats()["store"]["pinned_chunks"] == 0, "unpin does not unpin 4 chunks")
        mesh.put(space, {space.chain(range(500, 516))[0]: tensor}, pin=True)
        check(mesh.stats()["store"]["pinned_chunks"] == 1, "put with pin=True does not pin a new chunk")
        check(mesh.delete(chain) == 4 and mesh.lookup(space, chain).local == 0, "delete leaves chunks")

        for wrong, error in (
            (lambda: mesh.put(space, {chain[0]: tensor[:1]}), kvmesh.TensorError),
            (lambda: mesh.get(space, chain, deadline_s=-1), kvmesh.CallerError),
            (lambda: kvmesh.connect(f"{FOLDER}/none.sock"), kvmesh.AgentUnavailableError),
            (lambda: space.chain(["x"]), kvmesh.NamespaceError),
        ):
            try:
                wrong()
                check(False, f"a wrong call raises no {error.__name__}")
            except error:
                check(issubclass(error, kvmesh.KVMeshError), f"{error.__name__} is no KVMeshError")

    asyncio.run(use_aio(socket, space, chain, tensor))


async def use_aio(socket, space, chain, tensor):
    import torch

    import kvmesh.aio

    async with await kvmesh.aio.connect(socket) as mesh:
        check((await mesh.put(space, {chain[0]: tensor})).stored == 1, "aio: put stores nothing")
        async with mesh.get(space, chain, deadline_s=0.2) as hit:
            check(hit.count == 1 and torch.equal(hit[0], tensor), "aio: get does not give what was put")
        check((await mesh.lookup(space, chain)).local == 1, "aio: lookup")
        check((await mesh.locate(chain))["holders"][0]["node"] == "one", "aio: locate")
        check((await mesh.nodes())["nodes"][0]["name"] == "one", "aio: nodes")
        check((await mesh.map())["complete"], "aio: map")
        check([await mesh.pin(chain), await mesh.unpin(chain), await mesh.delete(chain)] == [1, 1, 1], "aio: pin …")


def use_retention(socket):
    import torch

    import kvmesh

    space = kvmesh.Namespace(**SPACE | {"model": "kept"})
    chain = space.chain(range(32))
    with kvmesh.connect(socket) as mesh:

        def kept():
            return [row["kept"] for row in mesh.inspect(chain)["chunks"]]

        mesh.put(space, dict.fromkeys(chain, torch.zeros(space.tensors["kv"].shape)))
        check(mesh.keep(chain, 600, until_used=True, label="a") == 2 and kept() == [True] * 2, "keep does not keep")
        with mesh.get(space, chain) as hit:
            check(hit.count == 2 and kept() == [False] * 2, "a get does not end what is kept until it is used")

        check(mesh.pin(chain, keep_s=600, label="b") == 2 and kept() == [True] * 2, "pin with keep_s does not keep")
        check(len(mesh.inspect(label="b")["chunks"]) == 2, "inspect does not find chunks by their label")
        mesh.delete(chain)

        done = mesh.warm(open_engine(JsonEngine), {"a": "Why?"}, model="chat", system="Be brief.", keep_s=600)
        check((done.computed, done.skipped, done.failed, done.tokens) == (1, 0, {}, 9), f"warm gives {done}")
        check(done.seconds >= 0 and done.size_bytes >= 0, f"warm gives {done}")


def use_order(socket, router):
    import torch

    import kvmesh

    space = kvmesh.Namespace(**SPACE | {"model": "ordered"})
    prefix, first, second = (list(range(start, start + 16)) for start in (0, 100, 200))
    chain = space.chain(prefix + second)
    with kvmesh.connect(socket) as mesh:
        mesh.put(space, dict.fromkeys(chain, torch.zeros(space.tensors["kv"].shape)))
        orders = [mesh.order(space, prefix, [first, second], keep_last=count) for count in (0, 1)]
        check(orders == [[1, 0], [0, 1]], f"order gives {orders}")
        mesh.delete(chain)

    wait_until(lambda: ask(router, "POST", "/v1/chat/completions", chat_about("c"))[0].status == 200, 30, "it routes")
    answers = [ask(router, "POST", "/v1/chat/completions", chat_about(*texts))[0] for texts in ("ab", "ba")]
    orders = [answer.headers["x-kvmesh-order"] for answer in answers]
    check(orders == ["0,1", "1,0"], f"the router orders documents as {orders}")


def use_near(socket):
    """Check that non-prefix KV reuse (``near=``) is refused until the model has passed ``kvmesh check``, and that a
    results file from an earlier release counts as a pass."""
    import torch
    from transformers import AutoModelForCausalLM

    import kvmesh
    from kvmesh.engines.transformers import MeshModel

    prefix = list(range(1, 5))
    first = list(range(5, 53))
    second = list(range(53, 101))
    ids = torch.tensor([[*prefix, *second, *first, 1, 2]])
    file = Path(FOLDER, "earlier/kvmesh/checks.json")
    with (
        mock.patch.dict(os.environ, XDG_STATE_HOME=f"{FOLDER}/earlier"),
        MeshModel(AutoModelForCausalLM.from_pretrained(tiny_model()), socket, deadline_s=10.0) as engine,
    ):
        check(engine.warm([first, second], front=prefix) > 0, "MeshModel.warm computes nothing")
        try:
            engine.generate(ids, near=[first, second], max_new_tokens=1)
            check(False, "near= is allowed without a check")
        except kvmesh.UncheckedModelError:
            check(True, "")

        file.parent.mkdir(parents=True)
        file.write_text(CHECKS.read_text().replace(CHECKED_REVISION, engine.space.revision))
        result = engine.generate(ids, near=[first, second], max_new_tokens=1)
        check(result.tokens_spliced > 0, "near= takes nothing over")
        engine.generate(ids, near=[first, second], sibling=engine.space, max_new_tokens=1)


def use_transformers(socket):
    import torch

    from kvmesh.engines.transformers import MeshModel

    model = make_llama()
    ids = torch.randint(0, 128, (1, 40))
    with MeshModel(model, socket, name="n", revision="1", tenant="", chunk_tokens=16, deadline_s=2.0) as engine:
        check(engine.model is model and engine.bypasses == {}, "MeshModel's attributes")
        alone = engine.generate(ids, use_mesh=False, max_new_tokens=4, do_sample=False)
        engine.generate(ids, max_new_tokens=4, do_sample=False)
        result = engine.generate(ids, max_new_tokens=4, do_sample=False)
        check(torch.equal(result.sequences, alone.sequences), "MeshModel answers otherwise than the model")
        check((result.tokens_reused, result.tokens_computed) == (32, 8), f"MeshModel reuses {result.tokens_reused}")
