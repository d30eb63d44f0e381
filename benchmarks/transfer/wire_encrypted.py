"""What a cluster key (shared secret) costs: transfer throughput, and the memory for clients that lack the key."""

from __future__ import annotations

from benchmarks.support.agents import ZMQ_ONLY, agents
from benchmarks.support.figures import Figure, rated, samples
from benchmarks.transfer.unauthenticated_peers import unauthenticated_connections
from benchmarks.transfer.wire_bulk import CHUNK, MIB, TOTAL, fetched, fetching
from benchmarks.transfer.wire_cost import MEMORY_GOAL_MIB, MemorySampler

GETS_A_ROUND = 16
BLOCKS = 4


def bulk(rounds: int, total: int = TOTAL) -> list[Figure]:
    """The transfer throughput of 4 MiB chunks between authenticated agents, with encrypted and with unencrypted
    (``--bulk clear``) payloads. The baseline is agents without authentication."""
    count = total // CHUNK
    rows = []
    with fetching(CHUNK, count, ZMQ_ONLY, apart=True) as keyless:
        with fetching(CHUNK, count, ZMQ_ONLY, apart=True, bulk="sealed") as encrypted:
            name = f"encrypted chunks, {total >> 20} MiB"
            options = {"bytes_moved": total, "rounds": rounds}
            rows.append(rated(name, encrypted, "unencrypted, no cluster key", keyless, goal_ratio=0.4, **options))
        with fetching(CHUNK, count, ZMQ_ONLY, apart=True, bulk="clear") as clear:
            name = f"chunks with --bulk clear, {total >> 20} MiB"
            rows.append(rated(name, clear, "unencrypted, no cluster key", keyless, goal_ratio=0.95, **options))
    return rows


def with_unauthenticated_peers(rounds: int, blocks: int = BLOCKS) -> list[Figure]:
    """The memory growth of an agent that serves reads while 2,000 unauthenticated clients connect to it."""
    with agents(["a", "b"], memory="64MiB", transports=ZMQ_ONLY, bulk="sealed") as (holder, reader):
        get = fetched(holder, reader, CHUNK, 1)
        address = next(node["address"] for node in holder.mesh.nodes()["nodes"] if node["name"] == "a")

        with MemorySampler([holder.pid]) as sampler:
            for _ in range(blocks):
                with unauthenticated_connections(address):
                    samples(get, rounds=rounds * GETS_A_ROUND)

    name = "an agent's memory for 2,000 unauthenticated connections"
    return [Figure(name, sampler.grown_bytes / MIB, "MiB", goal=MEMORY_GOAL_MIB)]
