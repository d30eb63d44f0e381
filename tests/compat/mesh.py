"""A small mesh that has something to tell: agents, a controller, a router, and an engine that they know."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

from aiohttp import web

import kvmesh
from tests.compat.commands import FOLDER, kvmesh_command, start
from tests.mesh.engines.support import save_tiny_model
from tests.support.engine import StubEngine
from tests.support.waiting import wait_until

SPACE = {
    "model": "shared",
    "revision": "1",
    "dtype": "float32",
    "layers": 2,
    "kv_heads": 2,
    "head_dim": 8,
    "chunk_tokens": 16,
}
TOKENS = list(range(96))
REQUEST = {"timestamp": 0, "input_length": 1024, "output_length": 9, "hash_ids": [1, 2]}
MEMBERS = {"one", "two", "controller", "router"}
TEXT = " ".join(f"word{number}" for number in range(100))
TURNS = [
    {"role": "user", "content": TEXT},
    {"role": "assistant", "content": "Yes."},
    {"role": "user", "content": "So?"},
]
CHAT_WITH_A_CLOCK = [
    {"messages": [{"role": "system", "content": "It is 09:00."}, *TURNS[:1]]},
    {"messages": [{"role": "system", "content": "It is 09:01."}, *TURNS]},
]


class JsonEngine(StubEngine):
    """An engine that does not stream, as `kvmesh warm` expects."""

    async def _stream(self, request):
        return web.json_response({"usage": {"prompt_tokens": 9}})


def open_mesh():
    """{name: ready line} of the processes. `MEMBERS` are in one mesh; two more agents are by themselves."""
    kvmesh_command("keygen", f"{FOLDER}/gossip.key")
    files = {"space.json": [SPACE], "tokens.json": [TOKENS], "trace": [REQUEST] * 9, "requests": CHAT_WITH_A_CLOCK}
    for name, content in files.items():
        Path(FOLDER, name).write_text("\n".join(map(json.dumps, content)))
    Path(FOLDER, "text.txt").write_text(TEXT)
    ready = {"one": begin("agent", "one", "--engine", open_engine())}
    for name in ("two", "d", "f", "v"):  # the others are for `shell.py`
        Path(FOLDER, f"{name}.disk").mkdir()
    disk = ("--disk", f"{FOLDER}/two.disk:16MiB")
    join = ("--join", ready["one"]["gossip_address"])
    events = ("--engine-events", f"ipc://{FOLDER}/events", "--engine-space", f"{FOLDER}/space.json")
    with ThreadPoolExecutor() as pool:
        starting = {
            "two": pool.submit(begin, "agent", "two", *join, *events, *disk),
            "controller": pool.submit(begin, "controller", "controller", *join),
            "router": pool.submit(begin, "router", "router", *join, "--port", 0, "--gateway-port", 0),
            "sealed": pool.submit(begin, "agent", "sealed", "--key-file", f"{FOLDER}/gossip.key", "--label", "l"),
            "static": pool.submit(begin, "agent", "static", "--membership", "static"),
        }
        ready |= {name: one.result() for name, one in starting.items()}
    share_prompt(ready["one"]["socket"], ready["two"]["socket"])
    return ready


def begin(kind, name, *flags):
    ports = ("--mesh-port", 0, "--gossip-port", 0, "--http-port", 0)
    if kind == "agent":
        flags = ("--memory", "64MiB", "--socket", f"{FOLDER}/{name}.sock", *flags)
    return start(kind, "--name", name, "--state-dir", FOLDER, "--log-level", "warning", *ports, *flags)[0]


def open_engine(kind=StubEngine):
    """The URL of an engine that serves "chat"."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    engine = kind("chat")
    asyncio.run_coroutine_threadsafe(engine.__aenter__(), loop).result(10)
    return engine.url


@cache
def tiny_model():
    """The folder of a model that knows the words of `TEXT`."""
    return save_tiny_model(Path(FOLDER, "tiny"), TEXT)


def share_prompt(holder, reader):
    """The engine of the one agent has stored most of a prompt, and that of the other one gets it. One chunk is gone."""
    import torch

    space = kvmesh.Namespace(**SPACE)
    chain = space.chain(TOKENS)
    with kvmesh.connect(holder) as one, kvmesh.connect(reader) as two:

        def held():
            return [holder["run_chunks"] for holder in two.locate(chain)["holders"]]

        one.tell_load(0, 10.0, serves={"chat": space})
        two.tell_load(0, 10.0, serves={"chat": space})
        one.put(space, {key: torch.zeros(space.tensors["kv"].shape) for key in chain[:5]})
        wait_until(lambda: {node["name"] for node in two.nodes()["nodes"]} == MEMBERS, 30, "all know each other")
        wait_until(lambda: held() == [5], 30, "the map has the prompt")
        one.delete(chain[4:5])
        wait_until(lambda: held() == [4], 30, "it knows what is gone")
        for mesh in (one, two, two):
            with mesh.get(space, chain, deadline_s=30.0, prefill_tokens_per_s=10.0) as hit:
                assert hit.count == 4, hit
