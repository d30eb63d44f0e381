"""The throughput from one agent to another, over TCP and over shared memory, compared with other transports.

A client of the receiving agent requests chunks that only the source agent caches. Before each round, the fetched copies
are deleted, which is not timed. kvmesh verifies each chunk's checksum within the measured time; no baseline does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import kvmesh
from benchmarks.support.agents import ZMQ_ONLY, Agent, agents, chunks, space, wait_until_known
from benchmarks.support.cores import ALL, READING, SERVING, on
from benchmarks.support.figures import Call, Figure, Prepared, Skip, rated, skipped
from benchmarks.transfer.wire_baselines import memcpy, mooncake, nixl, raw_tcp

KIB = 1 << 10
MIB = 1 << 20
TOTAL = 256 * MIB
CHUNK = 4 * MIB
"""The chunk size in bytes: the KV cache of 256 tokens of a small production model. Larger models reach 32 MiB."""
SHM = "shm"
type Baseline = Callable[[int, int], AbstractContextManager[Call]]


def tcp(rounds: int, total: int = TOTAL) -> list[Figure]:
    """Agent-to-agent throughput of 4 MiB chunks over TCP, compared with a raw socket, Mooncake and NIXL."""
    baselines: list[tuple[str, Baseline, float]] = [
        ("one raw TCP connection, recv_into", raw_tcp, 0.9),
        ("Mooncake's transfer engine over TCP", mooncake, 1.2),
        ("NIXL's own read, UCX tcp", nixl, 1.2),
    ]
    return _compare(baselines, "agent to agent over TCP", CHUNK, total // CHUNK, ZMQ_ONLY, rounds)


def shm(rounds: int, total: int = TOTAL) -> list[Figure]:
    """The throughput of 4 MiB chunks between two agents of one host over shared memory, compared with memcpy."""
    baselines: list[tuple[str, Baseline, float]] = [("one memcpy of the same bytes", memcpy, 0.85)]
    return _compare(baselines, "agent to agent by shm", CHUNK, total // CHUNK, f"{SHM},{ZMQ_ONLY}", rounds)


@contextmanager
def fetching(
    chunk_bytes: int, count: int, transports: str, *, apart: bool = False, bulk: str | None = None
) -> Iterator[Prepared]:
    """Start two agents, and yield a timed action in which one fetches `count` chunks from the other.

    `bulk` is the agents' ``--bulk`` mode: "sealed" (encrypted) or "clear". With `apart`, the agents are pinned to
    separate cores, and the calling thread shares the receiver's cores.
    """
    size = chunk_bytes * count
    memory = f"{max(2 * size, 64 * MIB) // MIB}MiB"
    cores = {"a": SERVING, "b": READING} if apart else {}
    with (
        on(cores.get("b", ALL)),
        agents(["a", "b"], memory=memory, transports=transports, cores=cores, bulk=bulk) as (holder, reader),
    ):
        get = fetched(holder, reader, chunk_bytes, count)
        by_shm = reader.mesh.stats()["transport"]["bytes_read_shm"]
        if by_shm != (size if SHM in transports else 0):
            # The agents did not use the requested transport, so the result would be mislabelled.
            raise Skip(f"with --transports {transports}, {by_shm} of {size} bytes went through shared memory")
        yield get


def fetched(holder: Agent, reader: Agent, chunk_bytes: int, count: int) -> Prepared:
    """Store `count` chunks on the agent `holder`, and return a timed action that fetches them to the agent `reader`.

    The fetch runs once before this function returns. The action's `prepare` step deletes the reader's copies.
    """
    namespace = space(chunk_bytes)
    values = chunks(namespace, count)
    chain = list(values)
    assert holder.mesh.put(namespace, values, pin=True).stored == count
    wait_until_known(reader.mesh, chain)
    hits: list[kvmesh.Hit] = []

    def get() -> None:
        hit = reader.mesh.get(namespace, chain, deadline_s=60)
        hits.append(hit)
        assert hit.fetched == count, f"{hit.fetched} of {count} chunks were received: {hit.reason}"

    def forget() -> None:
        hits.pop().close()
        assert reader.mesh.delete(chain) == count
        reader.mesh.delete(chain)  # deletes nothing; its reply shows that the agent has finished the first delete

    get()
    return Prepared(get, forget)


def _compare(
    baselines: list[tuple[str, Baseline, float]], name: str, chunk_bytes: int, count: int, transports: str, rounds: int
) -> list[Figure]:
    """Compare kvmesh's fetch throughput with each baseline in a separate interleaved run: one result per baseline."""
    size = chunk_bytes * count
    name = f"{name}, {size // MIB} MiB in chunks of {size_words(chunk_bytes)}"
    rows = []
    try:
        with fetching(chunk_bytes, count, transports, apart=transports == ZMQ_ONLY) as get:
            for baseline_name, baseline, goal in baselines:
                try:
                    with baseline(chunk_bytes, count) as call:
                        rows.append(
                            rated(name, get, baseline_name, call, bytes_moved=size, goal_ratio=goal, rounds=rounds)
                        )
                except Skip as reason:
                    rows.append(skipped(name, "GB/s", baseline_name, reason, goal_ratio=goal))
    except Skip as reason:
        rows = [skipped(name, "GB/s", baseline_name, reason, goal_ratio=goal) for baseline_name, _, goal in baselines]
    return rows


def size_words(size_bytes: int) -> str:
    """Format a byte count as whole MiB or KiB, such as "4 MiB"."""
    return f"{size_bytes // MIB} MiB" if size_bytes >= MIB else f"{size_bytes // KIB} KiB"
