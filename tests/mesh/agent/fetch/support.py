"""Helpers for the fetch tests: start an agent with peers, fetch from them, and check the results."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Callable, Sequence
from typing import Any

import kvmesh
from kvmesh.agent.agent import Agent
from kvmesh.agent.fetch.flights import Flight
from kvmesh.cost.estimates import FetchRequest
from kvmesh.protocol.reasons import Reason
from tests.support.agents import MIB, LocalAgents
from tests.support.chunks import tensor

SPACE = kvmesh.Namespace(model="m", revision="r", dtype="float32", layers=2, kv_heads=2, head_dim=16, chunk_tokens=16)
LARGE = kvmesh.Namespace(model="m", revision="r", dtype="float32", layers=8, kv_heads=16, head_dim=64, chunk_tokens=16)
"""A namespace with chunks of 1 MiB, large enough that a fetch is split among peers."""


content = functools.cache(tensor)


async def ended(flight: Flight) -> Reason | None:
    """Wait until a chunk's fetch ends. Returns the reason of its failure, or None if the chunk arrived."""
    if not flight.is_done:
        done = asyncio.Event()
        flight.watchers.append(done.set)
        await done.wait()
    return flight.reason


def reader(
    agents: LocalAgents,
    held: dict[str, list[bytes]],
    space: kvmesh.Namespace = SPACE,
    memory: int = 16 * MIB,
    peers: dict[str, Agent] | None = None,
) -> Agent:
    """Start peers that store the chunks in `held`, {peer name: keys}, and return a new agent "r" that can fetch them.

    A chunk's tensor is `content(space, key[0])`.
    """
    peers = {} if peers is None else peers
    for name, keys in held.items():
        peers[name] = agents.start(name, memory=memory)
        agents.mesh(name).put(space, {key: content(space, key[0]) for key in keys})

    agent = agents.start("r", join=tuple(held), memory=memory)
    agents.wait_alive(agent, *held)
    agents.wait(
        agent, lambda: all(agent.node.discovery.map.has(name, key) for name, keys in held.items() for key in keys)
    )
    return agent


def fetch_request(
    space: kvmesh.Namespace, *, within_s: float = 10.0, prefill: float | None = None, **options: Any
) -> FetchRequest:
    deadline = time.monotonic() + within_s
    return FetchRequest.of(space, deadline, prefill, **options)


def fetch(agents: LocalAgents, agent: Agent, keys: Sequence[bytes], request: FetchRequest) -> list[Reason | None]:
    """Fetch `keys`, and return each chunk's failure reason or None. Uses virtual time if the test does."""

    async def work() -> list[Reason | None]:
        return [await ended(flight) for flight in agent.fetcher.fetch(None, keys, request).values()]

    return agents.run(agents.clock.skip(work()) if agents.clock else work())


def holds_intact(agents: LocalAgents, agent: Agent, space: kvmesh.Namespace, keys: Sequence[bytes]) -> bool:
    """Whether `agent` has every chunk of `keys` in memory, with the bytes that `reader` stored on the peers."""

    def check() -> bool:
        for key in keys:
            chunk = agent.store.get(key)
            expected = content(space, key[0]).numpy().tobytes()
            if chunk is None or bytes(agent.arena.view(chunk.offset, chunk.size_bytes)) != expected:
                return False
        return True

    return agents.do(check)


def flip(agent: Agent, key: bytes) -> None:
    """Corrupt one bit of a chunk in the agent's host memory cache."""
    chunk = agent.store.get(key)
    assert chunk is not None
    agent.arena.view(chunk.offset, 1)[0] ^= 0x40


def after_arrivals(agents: LocalAgents, agent: Agent, count: int, callback: Callable[[], None]) -> None:
    """Call `callback` on the event loop once `agent` has received `count` chunks from its peers."""
    land = agent.fetcher.flights.land
    arrived = 0

    def counted(flight: Flight, chunk: Any) -> None:
        nonlocal arrived
        arrived += 1
        land(flight, chunk)
        if arrived == count:
            callback()

    agent.fetcher.flights.land = counted  # type: ignore[method-assign]


def assert_idle(agents: LocalAgents, agent: Agent) -> None:
    """Wait until the agent has no memory reserved for incoming chunks. Then assert that no fetch or read is in
    progress, and that no buffer of an abandoned read is still quarantined."""
    agents.wait_for(lambda: agent.store.stats().reserved_chunks == 0)
    stats = agents.do(agent.fetcher.stats)
    assert (stats["quarantined_bytes"], stats["flights"]) == (0, 0)
    assert all(row["reads"] == 0 for row in stats["paths"])


def wait_until_idle(agents: LocalAgents, agent: Agent) -> None:
    agents.wait_for(lambda: agent.fetcher.stats()["flights"] == 0)
    assert_idle(agents, agent)


def waiter_count(agent: Agent) -> int:
    """The number of waiting requests, summed over all chunks that the agent is fetching."""
    return sum(len(flight.waiters) for flight in agent.fetcher.flights._by_key.values())
