"""What a key costs: chunks and calls between two agents of a cluster that has one, beside two that have none."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.support.agents import ZMQ_ONLY, agents
from benchmarks.support.figures import Call, Figure, percentile, rated, samples, timed
from benchmarks.transfer.unauthenticated_peers import strangers
from benchmarks.transfer.wire_baselines import zmq_round_trip
from benchmarks.transfer.wire_bulk import CHUNK, MIB, TOTAL, fetched, fetching
from benchmarks.transfer.wire_cost import MEMORY_GOAL_MIB, Watch
from kvmesh.transport import open_zmq
from kvmesh.transport.access import ClusterKeys

CALLS_A_ROUND = 100
GETS_A_ROUND = 16
BLOCKS = 4
KEY = bytes(range(32))


def bulk(rounds: int, total: int = TOTAL) -> list[Figure]:
    """Chunks of 4 MiB, sealed and in the clear."""
    count = total // CHUNK
    rows = []
    with fetching(CHUNK, count, ZMQ_ONLY, apart=True) as bare:
        with fetching(CHUNK, count, ZMQ_ONLY, apart=True, bulk="sealed") as sealed:
            name, size = f"encrypted chunks, {total >> 20} MiB", {"bytes_moved": total, "rounds": rounds}
            rows.append(rated(name, sealed, "unencrypted, no cluster key", bare, goal_ratio=0.4, **size))
            with zmq_round_trip(CHUNK, count, curve=True) as curve:
                rows.append(rated(name, sealed, "a CURVE connection of libzmq", curve, goal_ratio=3.0, **size))
        with fetching(CHUNK, count, ZMQ_ONLY, apart=True, bulk="clear") as clear:
            name = f"chunks with --bulk clear, {total >> 20} MiB"
            rows.append(rated(name, clear, "unencrypted, no cluster key", bare, goal_ratio=0.95, **size))
    return rows


def beside_strangers(rounds: int, blocks: int = BLOCKS) -> list[Figure]:
    """A get of one chunk while peers without a key crowd the holder's port, and what they cost it."""
    times: tuple[list[float], list[float]] = ([], [])
    with agents(["a", "b"], memory="64MiB", transports=ZMQ_ONLY, bulk="sealed") as (holder, reader):
        get = fetched(holder, reader, CHUNK, 1)
        address = next(node["address"] for node in holder.mesh.nodes()["nodes"] if node["name"] == "a")
        with Watch([holder.pid]) as watch:
            for _ in range(blocks):
                times[1].extend(samples(get, rounds=rounds * GETS_A_ROUND)[0])
                with strangers(address):
                    times[0].extend(samples(get, rounds=rounds * GETS_A_ROUND)[0])
    name, against = "get of one remote chunk with 2,000 unauthenticated connections", "without them"
    both = [[percentile(each, share) * 1e3 for each in times] for share in (0.5, 0.99)]
    return [
        Figure(f"{name}, median", both[0][0], "ms", against, both[0][1]),
        Figure(f"{name}, p99", both[1][0], "ms", against, both[1][1], goal_ratio=1 / 1.2),
        Figure("their memory cost on the source node", watch.grown_bytes / MIB, "MiB", goal=MEMORY_GOAL_MIB),
    ]


def calls(rounds: int) -> list[Figure]:
    """Small calls, one after the other."""
    with _calling(ClusterKeys(lambda: (KEY,))) as sealed, _calling(None) as bare:
        name = f"{CALLS_A_ROUND} calls over an encrypted connection"
        return [timed(name, sealed, "over an unencrypted one", bare, goal_ratio=1 / 1.3, rounds=rounds)]


@contextmanager
def _calling(access: ClusterKeys | None) -> Iterator[Call]:
    """Two transports of this process, and calls from one to the other."""
    import asyncio

    async def echo(request: bytes) -> bytes:
        return request

    with asyncio.Runner() as runner:
        ends = [runner.run(open_zmq("127.0.0.1", 0, None, echo, access=access)) for _ in range(2)]

        async def call() -> None:
            for _ in range(CALLS_A_ROUND):
                await ends[0].call(ends[1].address, b"x" * 200, timeout_s=10)

        try:
            yield lambda: runner.run(call())
        finally:
            for end in ends:
                runner.run(end.close())
