"""The cost of encryption: transfer throughput and RPC latency, with and without a cluster key (shared secret)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.support.agents import ZMQ_ONLY, agents
from benchmarks.support.figures import Call, Figure, percentile, rated, samples, timed
from benchmarks.transfer.unauthenticated_peers import unauthenticated_connections
from benchmarks.transfer.wire_baselines import zmq_round_trip
from benchmarks.transfer.wire_bulk import CHUNK, MIB, TOTAL, fetched, fetching
from benchmarks.transfer.wire_cost import MEMORY_GOAL_MIB, MemorySampler
from kvmesh.transport import open_zmq
from kvmesh.transport.access import ClusterKeys

CALLS_A_ROUND = 100
GETS_A_ROUND = 16
BLOCKS = 4
KEY = bytes(range(32))


def bulk(rounds: int, total: int = TOTAL) -> list[Figure]:
    """The transfer throughput of 4 MiB chunks between authenticated agents, with encrypted and with unencrypted
    (``--bulk clear``) payloads. The baselines are agents without authentication, and libzmq's CURVE."""
    count = total // CHUNK
    rows = []
    with fetching(CHUNK, count, ZMQ_ONLY, apart=True) as keyless:
        with fetching(CHUNK, count, ZMQ_ONLY, apart=True, bulk="sealed") as encrypted:
            name = f"encrypted chunks, {total >> 20} MiB"
            options = {"bytes_moved": total, "rounds": rounds}
            rows.append(rated(name, encrypted, "unencrypted, no cluster key", keyless, goal_ratio=0.4, **options))
            with zmq_round_trip(CHUNK, count, curve=True) as curve:
                rows.append(rated(name, encrypted, "a CURVE connection of libzmq", curve, goal_ratio=3.0, **options))
        with fetching(CHUNK, count, ZMQ_ONLY, apart=True, bulk="clear") as clear:
            name = f"chunks with --bulk clear, {total >> 20} MiB"
            rows.append(rated(name, clear, "unencrypted, no cluster key", keyless, goal_ratio=0.95, **options))
    return rows


def with_unauthenticated_peers(rounds: int, blocks: int = BLOCKS) -> list[Figure]:
    """Fetch latency and the source agent's memory growth while 2,000 unauthenticated clients connect to that agent."""
    times: tuple[list[float], list[float]] = ([], [])
    with agents(["a", "b"], memory="64MiB", transports=ZMQ_ONLY, bulk="sealed") as (holder, reader):
        get = fetched(holder, reader, CHUNK, 1)
        address = next(node["address"] for node in holder.mesh.nodes()["nodes"] if node["name"] == "a")

        with MemorySampler([holder.pid]) as sampler:
            for _ in range(blocks):
                times[1].extend(samples(get, rounds=rounds * GETS_A_ROUND)[0])
                with unauthenticated_connections(address):
                    times[0].extend(samples(get, rounds=rounds * GETS_A_ROUND)[0])

    name = "get of one remote chunk with 2,000 unauthenticated connections"
    against = "without them"
    both = [[percentile(seconds, share) * 1e3 for seconds in times] for share in (0.5, 0.99)]
    return [
        Figure(f"{name}, median", both[0][0], "ms", against, both[0][1]),
        Figure(f"{name}, p99", both[1][0], "ms", against, both[1][1], goal_ratio=1 / 1.2),
        Figure("their memory cost on the source node", sampler.grown_bytes / MIB, "MiB", goal=MEMORY_GOAL_MIB),
    ]


def calls(rounds: int) -> list[Figure]:
    """The total time of 100 sequential RPCs of 200 bytes, with and without encryption."""
    with _calling(ClusterKeys(lambda: (KEY,))) as encrypted, _calling(None) as keyless:
        name = f"{CALLS_A_ROUND} calls over an encrypted connection"
        return [timed(name, encrypted, "over an unencrypted one", keyless, goal_ratio=1 / 1.3, rounds=rounds)]


@contextmanager
def _calling(access: ClusterKeys | None) -> Iterator[Call]:
    """Open two ZeroMQ transports in this process, encrypted if `access` is given.

    Yields a function that sends `CALLS_A_ROUND` sequential echo RPCs from the first transport to the second.
    """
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
