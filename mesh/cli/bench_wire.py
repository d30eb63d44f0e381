"""``kvmesh bench wire``: measures the bandwidth between two hosts, and identifies the bottleneck.

The command runs on both hosts at the same time, and their agents must be in the same cluster. Each side stores chunks
with predictable keys in its agent, fetches the other side's chunks, and deletes its own once the other side is done.
The chunks have a TTL, so any that a failed run leaves behind expire.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from statistics import median
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.base.errors import AgentUnavailableError, CallerError, SettingsError
from kvmesh.base.units import MIB
from kvmesh.cli.flags import options
from kvmesh.cli.flags.options import AgentSocket, AsJson
from kvmesh.cli.flags.peers import find_peer
from kvmesh.cli.output.printing import counted, print_json, print_line, print_note
from kvmesh.config.file import NO_CONFIG
from kvmesh.config.settings import parse_size
from kvmesh.protocol.responses.agent_stats import CpuStats

if TYPE_CHECKING:
    from kvmesh.client.mesh import Mesh
    from kvmesh.keys.namespace import Namespace

CHUNK_BYTES = 32 * MIB
"""The size of 256 tokens of a model with 128 KiB of KV cache per token."""
ROUNDS = 5
EXPIRES_S = 600.0
END_S = 60.0
POLL_S = 0.2
CHECKED_BYTES = 256 * MIB
BUSY = 0.8
"""The utilization at which a resource counts as the bottleneck."""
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

    with options.open_mesh(agent, NO_CONFIG) as mesh:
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
    """The namespace of the chunks that `node` sends. Both hosts can compute its keys."""
    from kvmesh.keys.namespace import Namespace

    layers = chunk_bytes // 4096
    return Namespace(f"kvmesh bench {use}", node, "float32", layers, kv_heads=2, head_dim=16, chunk_tokens=16)


def _measure(mesh: Mesh, peer: str, chunks: int, wait_s: float) -> dict[str, Any]:
    import psutil  # type: ignore[import-untyped]
    import torch

    our_space = _space(mesh.node, "wire")
    their_space = _space(peer, "wire")
    tokens = range(chunks * our_space.chunk_tokens)
    our_chain = our_space.chain(tokens)
    their_chain = their_space.chain(tokens)
    (spec,) = our_space.tensors.values()
    content = torch.rand(spec.shape)

    try:
        if mesh.put(our_space, dict.fromkeys(our_chain, content), ttl_s=EXPIRES_S).refused:
            raise CallerError("the agent's cache has too little free space: use a smaller --size")
        print_note(f"waiting for the same command on {peer}")
        if not _until(lambda: _holds(mesh, their_chain, peer), wait_s):
            raise AgentUnavailableError(f"{peer} did not start within {wait_s:.0f} s: run the same command there")

        before = mesh.stats()["process"]
        psutil.cpu_percent()
        seconds = [_fetch_s(mesh, their_space, their_chain) for _ in range(ROUNDS)]
        after = mesh.stats()["process"]
        host_load = psutil.cpu_percent() / 100

        _wait_until_both_done(mesh, peer)
    finally:
        mesh.delete([*our_chain, *their_chain])
    return _result(mesh.node, peer, chunks * CHUNK_BYTES, seconds, before, after, host_load)


def _fetch_s(mesh: Mesh, space: Namespace, chain: list[bytes]) -> float:
    """The time of one round: drop the local copies of `chain`, and fetch it again."""
    mesh.delete(chain)

    start = time.perf_counter()
    with mesh.get(space, chain, deadline_s=END_S) as hit:
        if hit.fetched < len(chain):
            raise CallerError(f"{hit.fetched} of {len(chain)} chunks arrived: {hit.reason}")
    return time.perf_counter() - start


def _wait_until_both_done(mesh: Mesh, peer: str) -> None:
    """A barrier: store a "done" marker chunk and wait for the peer's, so that our chunks outlive the peer's reads."""
    import torch

    our_space = _space(mesh.node, "done", 4096)
    their_space = _space(peer, "done", 4096)
    tokens = range(our_space.chunk_tokens)
    (our_marker,) = our_space.chain(tokens)
    (their_marker,) = their_space.chain(tokens)
    (spec,) = our_space.tensors.values()

    mesh.put(our_space, {our_marker: torch.zeros(spec.shape)}, ttl_s=EXPIRES_S)
    _until(lambda: _holds(mesh, [their_marker], peer), END_S)


def _until(condition: Callable[[], bool], within_s: float) -> bool:
    ends_s = time.monotonic() + within_s
    while not condition():
        if time.monotonic() >= ends_s:
            return False
        time.sleep(POLL_S)
    return True


def _holds(mesh: Mesh, chain: Sequence[bytes], node: str) -> bool:
    holders = mesh.locate(chain)["holders"]
    return any(holder["node"] == node and holder["run_chunks"] == len(chain) for holder in holders)


def _result(
    node: str, peer: str, size_bytes: int, seconds: Sequence[float], before: CpuStats, after: CpuStats, host_load: float
) -> dict[str, Any]:
    """The benchmark result, as a JSON document.

    The agent sends and receives at the same time, so its CPU time per GB covers one GB in each direction.
    `before` and `after`: the agent's process statistics. `host_load`: the CPU utilization of the host.
    """
    moved_gb = len(seconds) * size_bytes / 1e9
    user_s = (after["user_s"] - before["user_s"]) / moved_gb
    system_s = (after["system_s"] - before["system_s"]) / moved_gb
    rate = size_bytes / sorted(seconds)[len(seconds) // 2] / 1e9

    checksum_s_per_gb = median(checksum_s(CHECKED_BYTES) for _ in range(ROUNDS)) * 1e9 / CHECKED_BYTES
    lock_s = max(0.0, user_s - checksum_s_per_gb)
    busy = {
        "Python's lock": lock_s * rate,
        "the processor": host_load,
        "the number of its threads": (user_s + system_s) * rate / (2 * after["lanes"]),
    }
    limit, share = max(busy.items(), key=lambda item: item[1])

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
    """The CPU time to checksum `size_bytes` that are in the CPU cache."""
    from kvmesh.transport.hashed_buffer import hashed_buffer

    piece = memoryview(bytearray(MIB // 4))
    start = time.thread_time()
    for _ in range(size_bytes // len(piece)):
        hashed_buffer(piece).written(len(piece))
    return time.thread_time() - start


def _print(result: dict[str, Any]) -> None:
    gbit = 8 * result["gb_per_s"]
    print_line(f"{result['node']} reads {result['gb_per_s']:.2f} GB/s ({gbit:.0f} Gbit/s) from {result['peer']}")
    print_line(
        f"on {counted(result['lanes'], 'thread')}, full duplex. Slowest round: {result['gb_per_s_min']:.2f} GB/s."
    )
    print_line(
        f"Per GB each way: {result['processor_s_per_gb']:.2f} s of CPU time, "
        f"{result['lock_s_per_gb']:.2f} s of GIL time."
    )
    print_line(f"The bottleneck was {LIMIT_LABELS.get(result['limit'], result['limit'])}.")
