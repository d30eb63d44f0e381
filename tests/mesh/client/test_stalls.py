"""Stall timeouts: a get or prefetch with a long deadline is aborted only when it stops making progress.

A busy agent is not mistaken for a hung one."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest

import kvmesh
from kvmesh.agent.fetch.rates import PeerPath
from kvmesh.client import hit as hit_module
from kvmesh.client import leases
from kvmesh.transport.memory import MemoryTransport
from tests.support.chunks import SPACE, chain_of, pair, put
from tests.support.waiting import wait_until

CHAIN, OTHER = chain_of(SPACE, 30), chain_of(SPACE, 30, 1000)


@pytest.fixture
def reader(agents):
    """A client of b, whose peer a has two chains."""
    pair(agents)
    for chain in (CHAIN, OTHER):
        put(agents.mesh("a"), SPACE, chain)

    mesh = agents.mesh("b")
    wait_until(lambda: mesh.lookup(SPACE, OTHER).chunks == len(OTHER), 10, "b knows the chunks")
    return mesh


def delay_chunks(monkeypatch, before):
    """`before(key)` is awaited before each chunk is copied."""
    copy = MemoryTransport._copy

    async def delayed(transport, *arguments):
        await before(arguments[-1].key)
        return await copy(transport, *arguments)

    monkeypatch.setattr(MemoryTransport, "_copy", delayed)


def test_get_from_stalled_peer_returns_the_chunks_received_so_far(reader, monkeypatch):
    delay_chunks(monkeypatch, lambda key: asyncio.sleep(3600 if key in CHAIN[10:] else 0))

    with reader.get(SPACE, CHAIN, deadline_s=3600, stall_s=1) as hit:
        assert (hit.count, hit.reason) == (10, "deadline")


def test_prefetch_from_stalled_peer_times_out_and_frees_its_memory(reader, monkeypatch):
    delay_chunks(monkeypatch, lambda _: asyncio.sleep(3600))

    assert reader.prefetch(SPACE, CHAIN, deadline_s=3600, stall_s=0.2) == len(CHAIN)
    wait_until(lambda: not reader.stats()["fetch"]["flights"], 10, "it has ended")
    wait_until(lambda: not reader.stats()["store"]["reserved_chunks"], 10, "its memory is free")


def test_get_queued_behind_another_shard_does_not_hit_stall_timeout(reader, monkeypatch):
    other_is_sent = asyncio.Event()

    async def one_after_the_other(key):
        await (asyncio.sleep(0.1) if key in OTHER else other_is_sent.wait())
        if key == OTHER[-1]:
            other_is_sent.set()

    delay_chunks(monkeypatch, one_after_the_other)
    # The client must rely on the agent's progress messages.
    monkeypatch.setattr(hit_module, "CLIENT_REPLY_GRACE_S", 1.0)

    with reader.get(SPACE, OTHER, deadline_s=3600), reader.get(SPACE, CHAIN, deadline_s=3600, stall_s=1) as hit:
        assert hit.count == len(CHAIN)


def test_get_from_hung_agent_fails_after_stall_timeout(reader, agents, monkeypatch):
    goes_on = threading.Event()

    async def hang(_key):
        goes_on.wait(60)

    delay_chunks(monkeypatch, hang)
    monkeypatch.setattr(hit_module, "CLIENT_REPLY_GRACE_S", 0.1)
    try:
        with pytest.raises(kvmesh.AgentUnavailableError, match=r"within 0\.3 s"):
            len(reader.get(SPACE, CHAIN, deadline_s=3600, stall_s=0.2))
    finally:
        goes_on.set()


@pytest.mark.parametrize("stall_s", [0, -1, float("nan"), "1"])
def test_get_rejects_non_positive_stall_timeout(reader, stall_s):
    with pytest.raises(kvmesh.CallerError, match="stall_s"):
        reader.get(SPACE, CHAIN, stall_s=stall_s)


def test_after_a_stall_lookup_misses_with_short_deadline_but_hits_with_long_one(reader, agents):
    rates, path = agents.entered["b"].fetcher.reads.rates, PeerPath("a", "memory")

    def found_after_a_stall(deadline_s):
        now = time.monotonic()
        agents.do(rates._paths.clear)
        agents.do(lambda: (rates.began(path, now - 100), rates.answered(path, 1, now), rates.ended(path, now)))
        return reader.lookup(SPACE, CHAIN, deadline_s=deadline_s, each=True)

    long = found_after_a_stall(150)
    assert (long.chunks, sum(long.fetch_s)) == (len(CHAIN), 0)
    assert found_after_a_stall(1).chunks == 0


def busy_for(agents, seconds):
    has_begun = threading.Event()
    agents._loop.call_soon_threadsafe(lambda: (has_begun.set(), time.sleep(seconds)))
    assert has_begun.wait(10)


def test_second_connection_waits_for_busy_agent_beyond_connect_timeout(reader, agents):
    with kvmesh.connect(reader.socket, timeout_s=0.5) as mesh, mesh.get(SPACE, CHAIN, deadline_s=60):
        busy_for(agents, 1.0)
        assert mesh.lookup(SPACE, []).chunks == 0


def test_lease_renewal_connection_to_busy_agent_outlasts_connect_timeout(reader, agents):
    with kvmesh.connect(reader.socket, timeout_s=0.5) as mesh:
        busy_for(agents, 1.0)
        assert mesh._renewal_connection.renew([]) is not None
        mesh._renewal_connection.close()


def test_unanswered_lease_renewal_is_retried_before_the_regular_interval(monkeypatch):
    waits_s, held = [], type("Leases", (), {"session": 1, "get": 1, "begun": True})()
    renewer = leases.LeaseRenewer(30, lambda _: renewer.discard(held) if waits_s[1:] else None, bool)
    monkeypatch.setattr(renewer._wake, "wait", waits_s.append)

    renewer.add(held)
    wait_until(lambda: renewer._thread is None and waits_s[2:], 10, "the thread has ended")
    assert waits_s[:2] == [10, 1]
