"""How transfers scale with cores: ``python -m benchmarks.transfer.core_scaling [--json] [--rounds N]``.

With 8 cores or more, an agent has several transfer threads (lanes), each with its own connections. Their speedup can be
measured only on such a host. Their overhead can be measured on any machine: GIL hold time, and contention between the
threads.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.support.agents import ZMQ_ONLY, Agent, agents
from benchmarks.support.figures import Figure, Prepared, in_turns, main
from benchmarks.transfer import cpu_costs
from benchmarks.transfer.wire_bulk import MIB, fetched, size_words

TITLE = "wide: the data plane on several threads"
TOTAL = 256 * MIB
CHUNKS = (32 * MIB, 4 * MIB)
COPY_NS = 0.3
"""Nanoseconds that the sender and the receiver each need to copy one byte of a transfer. Measured on 2 cores."""
COLD_NS = 0.03
"""Extra GIL hold time in nanoseconds per copied byte: copies flush the CPU caches, which slows the interpreter.
Measured on 2 cores."""


@contextmanager
def pair(
    lanes: int, total: int = TOTAL, bulk: str | None = None, **environment: float
) -> Iterator[tuple[Agent, Agent]]:
    """Start a source agent and a receiving agent with `lanes` transfer threads each.

    `environment` holds environment variables for `lane_agent`, such as ``COPY_NS``.
    """
    environment |= {"LANES": lanes}
    with agents(
        ["a", "b"], memory=f"{2 * total // MIB + 64}MiB", transports=ZMQ_ONLY, module="benchmarks.transfer.lane_agent",
        environment={name: str(value) for name, value in environment.items()}, bulk=bulk,
    ) as (holder, reader):  # fmt: skip
        yield holder, reader


def lanes(rounds: int, total: int = TOTAL) -> list[Figure]:
    """Encrypted transfer throughput with four transfer threads and with one. Having more threads than cores should not
    lower the throughput."""
    rows = []
    for chunk in CHUNKS:
        with pair(4, total, "sealed") as four_lanes, pair(1, total, "sealed") as one_lane:
            gets = [fetched(*nodes, chunk, total // chunk) for nodes in (four_lanes, one_lane)]
            value, base = (total / seconds / 1e9 for seconds in in_turns(*gets, rounds=rounds))
        rows.append(Figure(f"4 lanes, encrypted, {size_words(chunk)}", value, "GB/s", "1 lane", base, goal_ratio=0.95))
    return rows


def ceiling(rounds: int, total: int = 4 * TOTAL) -> list[Figure]:
    """An upper bound on the throughput of 8 transfer threads. Sleeps replace the copies, to simulate enough cores."""
    with pair(8, total, COPY_NS=COPY_NS, COLD_NS=COLD_NS) as eight_lanes, pair(1, total, COPY_NS=COPY_NS) as one_lane:
        gets: list[Prepared] = [fetched(*nodes, CHUNKS[0], total // CHUNKS[0]) for nodes in (eight_lanes, one_lane)]
        value, base = (total / seconds / 1e9 for seconds in in_turns(*gets, rounds=rounds))
    return [Figure("8 lanes, clear, copies replaced by waiting", value, "GB/s", "1 lane", base, goal=12)]


SECTIONS = {
    "encrypted": cpu_costs.encrypted,
    "lanes": lanes,
    "clear": cpu_costs.clear,
    "disk": cpu_costs.disk,
    "ceiling": ceiling,
}

if __name__ == "__main__":
    main(SECTIONS, TITLE)
