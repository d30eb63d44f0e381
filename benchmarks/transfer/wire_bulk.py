"""Bulk from one agent to another, over TCP and over shared memory, beside every way that others have.

A client of the second agent gets what the first one holds. Each round deletes before what the round before it brought,
and no clock runs then. Every chunk that counts was verified against its checksum and can be used: no baseline does so.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import kvmesh
from benchmarks.support.agents import ZMQ_ONLY, Agent, agents, chunks, space, wait_until_known
from benchmarks.support.cores import ALL, READING, SERVING, on
from benchmarks.support.figures import Call, Figure, Prepared, Skip, rated, skipped
from benchmarks.transfer.wire_baselines import memcpy, mooncake, nixl, raw_tcp, redis_mget

KIB, MIB = 1 << 10, 1 << 20
TOTAL = 256 * MIB
CHUNK = 4 * MIB
"""What 256 tokens take in the smaller of the models that people serve; larger ones have up to 32 MiB."""
SHM = "shm"
Baseline = Callable[[int, int], AbstractContextManager[Call]]


def tcp(rounds: int, total: int = TOTAL) -> list[Figure]:
    """Chunks of 4 MiB over TCP, beside a raw connection and beside what others use."""
    against: list[tuple[str, Baseline, float]] = [
        ("one raw TCP connection, recv_into", raw_tcp, 0.9),
        ("redis-server, MGET by hiredis", redis_mget, 4.0),
        ("Mooncake's transfer engine over TCP", mooncake, 1.2),
        ("NIXL's own read, UCX tcp", nixl, 1.2),
    ]
    return _beside(against, "agent to agent over TCP", CHUNK, total // CHUNK, ZMQ_ONLY, rounds)


def shm(rounds: int, total: int = TOTAL) -> list[Figure]:
    """Chunks of 4 MiB between two agents of one host that may use shared memory."""
    against: list[tuple[str, Baseline, float]] = [("one memcpy of the same bytes", memcpy, 0.85)]
    return _beside(against, "agent to agent by shm", CHUNK, total // CHUNK, f"{SHM},{ZMQ_ONLY}", rounds)


@contextmanager
def fetching(
    chunk_bytes: int, count: int, transports: str, *, apart: bool = False, bulk: str | None = None
) -> Iterator[Prepared]:
    """A get of `count` chunks that another agent holds, until they can be used. It is prepared by giving back and
    forgetting those of the round before.

    `bulk`: see `agents`. `apart`: each agent has cores of its own (cores.py), this thread is with the one that reads.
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
            # The name of a row says by what the bytes went; a figure under the wrong name is worse than none.
            raise Skip(f"with --transports {transports}, {by_shm} of {size} bytes went through shared memory")
        yield get


def fetched(holder: Agent, reader: Agent, chunk_bytes: int, count: int) -> Prepared:
    """The same between two agents that are there. It has been done once."""
    of = space(chunk_bytes)
    values = chunks(of, count)
    chain = list(values)
    assert holder.mesh.put(of, values, pin=True).stored == count
    wait_until_known(reader.mesh, chain)
    hits: list[kvmesh.Hit] = []

    def get() -> None:
        hit = reader.mesh.get(of, chain, deadline_s=60)
        hits.append(hit)
        assert hit.fetched == count, f"{hit.fetched} of {count} chunks were received: {hit.reason}"

    def forget() -> None:
        hits.pop().close()
        assert reader.mesh.delete(chain) == count
        reader.mesh.delete(chain)  # finds none; once it is answered, the agent is done with what followed from that

    get()
    return Prepared(get, forget)


def _beside(
    against: list[tuple[str, Baseline, float]], name: str, chunk_bytes: int, count: int, transports: str, rounds: int
) -> list[Figure]:
    """One row for each baseline, which runs in turns with our own read and with no other baseline."""
    size = chunk_bytes * count
    name = f"{name}, {size // MIB} MiB in chunks of {size_words(chunk_bytes)}"
    rows = []
    try:
        with fetching(chunk_bytes, count, transports, apart=transports == ZMQ_ONLY) as get:
            for words, baseline, goal in against:
                try:
                    with baseline(chunk_bytes, count) as call:
                        rows.append(rated(name, get, words, call, bytes_moved=size, goal_ratio=goal, rounds=rounds))
                except Skip as reason:
                    rows.append(skipped(name, "GB/s", words, reason, goal_ratio=goal))
    except Skip as reason:
        rows = [skipped(name, "GB/s", words, reason, goal_ratio=goal) for words, _, goal in against]
    return rows


def size_words(size_bytes: int) -> str:
    """A size as the rows say it."""
    return f"{size_bytes // MIB} MiB" if size_bytes >= MIB else f"{size_bytes // KIB} KiB"
