"""``kvmesh bench wire``: how fast two hosts read from each other, and what limits them.

It runs on both hosts at the same time, each with an agent of one mesh. Each puts known chunks into its agent, gets
those of the other, and deletes its own when the other has them. Whatever is left after a failure expires.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from statistics import median
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.cli import options
from kvmesh.cli.options import AgentSocket, AsJson
from kvmesh.cli.output import counted, print_json, print_line, print_note
from kvmesh.cli.peers import find_peer
from kvmesh.settings import parse_size
from kvmesh.transport.errors import AgentUnavailableError, CallerError, SettingsError
from kvmesh.transport.limits import MIB

if TYPE_CHECKING:
    from kvmesh.client.mesh import Mesh
    from kvmesh.keys.namespace import Namespace

CHUNK_BYTES = 32 * MIB
"""That of 256 tokens of a model with 128 KiB of KV a token."""
ROUNDS = 5
EXPIRES_S = 600.0
END_S = 60.0
POLL_S = 0.2
CHECKED_BYTES = 256 * MIB
BUSY = 0.8
"""The share of its time from which on something counts as the limit."""
LIMIT_LABELS = {"Python's lock": "the GIL", "the processor": "the CPU", "the number of its threads": "the thread count"}


def wire(
    peer: Annotated[str, typer.Option(metavar="NODE", help="The other host's agent: its name, HOST or HOST:PORT.")],
    size: Annotated[str, typer.Option(metavar="SIZE", help="Data that each host sends per round.")] = "2GiB",
    wait: Annotated[float, typer.Option(min=1, metavar="SECONDS", help="How long to wait for the other host.")] = 300.0,
    agent: AgentSocket = None,
    as_json: AsJson = False,
) -> int:
    """Measure the bandwidth between two hosts. Run it on both, each with the other as its --peer.

    Both need an agent in the same cluster. Other traffic on these agents lowers the result.
    """
    chunks = parse_size(size) // CHUNK_BYTES
    if not chunks:
        raise SettingsError(f"--size {size}: give {CHUNK_BYTES // MIB}MiB or more")
    with options.open_mesh(agent) as mesh:
        name = find_peer(peer, mesh.nodes()["nodes"])["name"]
        if 2 * chunks * CHUNK_BYTES > mesh.arena_bytes:
            raise SettingsError(f"--size {size}: the agent's --memory must be at least twice that; use a smaller size")
        document = _measure(mesh, name, chunks, wait)
    if as_json:
        print_json(document)
    else:
        _print(document)
    return 0


def _space(node: str, use: str, chunk_bytes: int = CHUNK_BYTES) -> Namespace:
    """The namespace of what a node sends: both hosts know its keys."""
    from kvmesh.keys.namespace import Namespace

    layers = chunk_bytes // 4096
    return Namespace(f"kvmesh bench {use}", node, "float32", layers, kv_heads=2, head_dim=16, chunk_tokens=16)


def _measure(mesh: Mesh, peer: str, chunks: int, wait_s: float) -> dict[str, Any]:
    import psutil  # type: ignore[import-untyped]
    import torch

    own, theirs = _space(mesh.node, "wire"), _space(peer, "wire")
    done, their_done = _space(mesh.node, "done", 4096), _space(peer, "done", 4096)
    tokens = range(chunks * own.chunk_tokens)
    chain, wanted = (one.chain(tokens[: chunks * 16]) for one in (own, theirs))
    (end,), (their_end,) = (one.chain(tokens[:16]) for one in (done, their_done))
    (spec,) = own.tensors.values()
    content = torch.rand(spec.shape)
    try:
        if mesh.put(own, dict.fromkeys(chain, content), ttl_s=EXPIRES_S).refused:
            raise CallerError("the agent's cache has too little free space: use a smaller --size")
        print_note(f"waiting for the same command on {peer}")
        if not _until(lambda: _holds(mesh, wanted, peer), wait_s):
            raise AgentUnavailableError(f"{peer} did not start within {wait_s:.0f} s: run the same command there")
        before, seconds = mesh.stats()["process"], list[float]()
        psutil.cpu_percent()
        for _ in range(ROUNDS):
            mesh.delete(wanted)
            start = time.perf_counter()
            with mesh.get(theirs, wanted, deadline_s=END_S) as hit:
                if hit.fetched < chunks:
                    raise CallerError(f"{hit.fetched} of {chunks} chunks arrived: {hit.reason}")
            seconds.append(time.perf_counter() - start)
        after = mesh.stats()["process"] | {"busy": psutil.cpu_percent() / 100}
        mesh.put(done, {end: torch.zeros(next(iter(done.tensors.values())).shape)}, ttl_s=EXPIRES_S)
        _until(lambda: _holds(mesh, [their_end], peer), END_S)  # it may still read ours
    finally:
        mesh.delete([*chain, *wanted])
    return _result(mesh.node, peer, chunks * CHUNK_BYTES, seconds, before, after)


def _until(condition: Callable[[], bool], within_s: float) -> bool:
    ends_s = time.monotonic() + within_s
    while not condition():
        if time.monotonic() >= ends_s:
            return False
        time.sleep(POLL_S)
    return True


def _holds(mesh: Mesh, chain: Sequence[bytes], node: str) -> bool:
    return any(one["node"] == node and one["run_chunks"] == len(chain) for one in mesh.locate(chain)["holders"])


def _result(
    node: str, peer: str, size_bytes: int, seconds: Sequence[float], before: dict[str, Any], after: dict[str, Any]
) -> dict[str, Any]:
    """The document. The agent also sends meanwhile, so its processor time is for a GB in each direction. `busy`: the
    share of the host's processor that was in use."""
    moved_gb = len(seconds) * size_bytes / 1e9
    user_s, system_s = ((after[name] - before[name]) / moved_gb for name in ("user_s", "system_s"))
    rate = size_bytes / sorted(seconds)[len(seconds) // 2] / 1e9
    checksum_gb_s = median(checksum_s(CHECKED_BYTES) for _ in range(ROUNDS)) * 1e9 / CHECKED_BYTES
    lock_s = max(0.0, user_s - checksum_gb_s)
    busy = {
        "Python's lock": lock_s * rate,
        "the processor": after["busy"],
        "the number of its threads": (user_s + system_s) * rate / (2 * after["lanes"]),
    }
    limit, share = max(busy.items(), key=lambda one: one[1])
    return {
        "node": node,
        "peer": peer,
        "gb_per_s": rate,
        "gb_per_s_min": size_bytes / max(seconds) / 1e9,
        "lanes": after["lanes"],
        "cores": after["cores"],
        "processor_s_per_gb": user_s + system_s,
        "lock_s_per_gb": lock_s,
        "limit": limit if share >= BUSY else "the network",
    }


def checksum_s(size_bytes: int) -> float:
    """The processor time that the checksum of so many bytes takes while they are in the cache."""
    from kvmesh.transport.hashed_buffer import hashed_buffer

    piece = memoryview(bytearray(MIB // 4))
    start = time.thread_time()
    for _ in range(size_bytes // len(piece)):
        hashed_buffer(piece).written(len(piece))
    return time.thread_time() - start


def _print(found: dict[str, Any]) -> None:
    gbit = 8 * found["gb_per_s"]
    print_line(f"{found['node']} reads {found['gb_per_s']:.2f} GB/s ({gbit:.0f} Gbit/s) from {found['peer']}")
    print_line(f"on {counted(found['lanes'], 'thread')}, full duplex. Slowest round: {found['gb_per_s_min']:.2f} GB/s.")
    print_line(
        f"Per GB each way: {found['processor_s_per_gb']:.2f} s of CPU time, {found['lock_s_per_gb']:.2f} s of GIL time."
    )
    print_line(f"The bottleneck was {LIMIT_LABELS.get(found['limit'], found['limit'])}.")
