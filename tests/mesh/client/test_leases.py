"""Lease expiry: a client that renews keeps its leases; one that does not loses them, and is told before using data."""

from __future__ import annotations

import threading
import time
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import kvmesh
from kvmesh.agent.agent import Agent
from kvmesh.agent.store.client_leases import ClientLeaseTable
from kvmesh.agent.store.store import Store
from kvmesh.base.limits import LEASE_S_MAX, LEASE_S_MIN
from kvmesh.client.connection import AgentSocket
from kvmesh.client.leases import LeaseRenewer
from tests.support.agents import LocalAgents
from tests.support.chunks import pair
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("checksum_threads")

PAGE = 4096
SHORT_LEASE_S = 0.1
SPACE = kvmesh.Namespace(model="m", revision="r", dtype="float32", layers=2, kv_heads=2, head_dim=16, chunk_tokens=16)
CHAIN = SPACE.chain(list(range(48)))


# --- the agent's side ------------------------------------------------------------------------------------------------
def store_with_a_chunk() -> Store:
    store = Store(4 * PAGE, on_admit=lambda _: None, on_evict=lambda _: None)
    store.add_owner("writer")
    assert store.reserve("writer", b"k" * 32, b"s" * 16, PAGE) >= 0
    assert store.commit("writer", b"k" * 32, 7) is not None
    return store


def test_lease_expires_without_renewal() -> None:
    store = store_with_a_chunk()
    grants = ClientLeaseTable(store)
    grant = grants.open(1, 5, 10.0, now=100.0)
    assert store.lease(grant, b"k" * 32, 100.0) is not None
    assert grants.expire(109.9) == 0
    assert grants.renew(1, 5, 109.9)
    assert grants.expire(119.8) == 0
    assert grants.expire(119.9) == 1
    assert (store.stats().leases, len(grants), grants.expired) == (0, 0, 1)
    assert not grants.renew(1, 5, 119.9)


def test_expired_lease_cannot_be_renewed_even_before_expiry_sweep_runs() -> None:
    store = store_with_a_chunk()
    grants = ClientLeaseTable(store)
    grant = grants.open(1, 5, 10.0, now=0.0)
    store.lease(grant, b"k" * 32, 0.0)
    assert not grants.renew(1, 5, 10.0)
    assert store.stats().leases == 0


def test_ending_a_client_session_releases_only_its_own_leases() -> None:
    grants = ClientLeaseTable(store_with_a_chunk())
    for session, get in [(1, 1), (1, 2), (2, 1)]:
        grants.open(session, get, 10.0, now=0.0)
    grants.end_session(1)
    grants.end_session(1)
    assert (grants.count(1), grants.count(2), len(grants)) == (0, 1, 1)
    grants.end(2, 1)
    assert len(grants) == 0


@pytest.mark.parametrize(
    ("asked", "given"),
    [(-1.0, LEASE_S_MIN), (float("nan"), LEASE_S_MIN), (1e9, LEASE_S_MAX), (float("inf"), LEASE_S_MAX)],
)
def test_requested_lease_time_is_clamped(asked: float, given: float) -> None:
    grants = ClientLeaseTable(store_with_a_chunk())
    assert grants.open(1, 1, asked, now=0.0).lease_s == given
    assert grants.expire(given) == 1


# --- the client's side -----------------------------------------------------------------------------------------------
class Leased:
    """Fake leases that record each expiry time that they are given."""

    def __init__(self, epoch: int = 1) -> None:
        self.epoch, self.session, self.get = epoch, 3, 4
        self.begun = True
        self.expiries: list[float] = []

    def last_until(self, expires_s: float) -> None:
        self.expiries.append(expires_s)


def test_renewal_thread_exits_after_the_last_lease() -> None:
    asked: list[list[tuple[int, int]]] = []
    ended = threading.Event()

    def exchange(gets: list[tuple[int, int]]) -> tuple[int, list[bool]]:
        asked.append(gets)
        return 1, [True] * len(gets)

    renewals = LeaseRenewer(0.03, exchange, ended.set)
    leases = Leased()
    before = time.monotonic()
    renewals.add(leases)
    wait_until(lambda: len(leases.expiries) >= 2, 10, "the leases are renewed twice")
    assert asked[0] == [(3, 4)]
    assert all(until > before + 0.03 for until in leases.expiries)
    renewals.discard(leases)
    assert ended.wait(10), "without leases the thread ends"
    renewals.add(leases)
    told = len(leases.expiries)
    wait_until(lambda: len(leases.expiries) > told, 10, "it starts again with the next lease")
    renewals.discard(leases)
    renewals.close()


@pytest.mark.parametrize(
    ("answer", "told"),
    [((1, [False]), [0.0]), ((2, [False]), [float("inf")]), (None, [])],
    ids=["over", "an agent that started again", "no answer"],
)
def test_renewal_reply_updates_leases(answer: tuple[int, list[bool]] | None, told: list[float]) -> None:
    asked = threading.Event()

    def exchange(_: list[tuple[int, int]]) -> tuple[int, list[bool]] | None:
        asked.set()
        return answer

    renewals = LeaseRenewer(0.03, exchange, lambda: None)
    leases = Leased()
    renewals.add(leases)
    assert asked.wait(10)
    wait_until(lambda: len(leases.expiries) >= len(told), 10, "the leases are told")
    renewals.discard(leases)
    renewals.close()
    assert leases.expiries[:1] == told


# --- agent and client together ---------------------------------------------------------------------------------------
def put(mesh: kvmesh.Mesh) -> None:
    mesh.put(SPACE, {key: torch.full((2, 2, 2, 16, 16), float(number)) for number, key in enumerate(CHAIN)})


def pass_two_lease_times(agents: LocalAgents, agent: Agent, hit: kvmesh.Hit) -> None:
    """Move the stopped clock on, and let the client renew after each step. In real time, any pause of this process
    would end so short a lease."""
    for _ in range(4):
        agents.clock.jump(SHORT_LEASE_S / 2)
        wait_until(lambda: hit._leases._expires_s >= time.monotonic() + SHORT_LEASE_S, 10, "the lease is renewed")
        assert agents.do(lambda: agent.leases.expire(time.monotonic())) == 0


def expire(agents: LocalAgents, agent: Agent) -> None:
    """Move the stopped clock past the end of the agent's only lease."""
    expired = agent.leases.expired
    agents.clock.jump(SHORT_LEASE_S)
    agents.do(lambda: agent.leases.expire(time.monotonic()))
    assert agent.leases.expired == expired + 1


@pytest.mark.virtual_time
def test_running_client_renews_its_leases(agents: LocalAgents) -> None:
    a = agents.start("a")
    with agents.clock.stopped(), kvmesh.connect(agents.directory / "a.sock", lease_s=SHORT_LEASE_S) as mesh:
        put(mesh)
        with mesh.get(SPACE, CHAIN) as hit:
            pass_two_lease_times(agents, a, hit)
            assert hit[2].sum() == 2 * hit[2].numel()
        wait_until(lambda: agents.do(a.store.stats).leases == 0, 10, "the leases are returned")
        assert agents.do(lambda: len(a.leases)) == 0


@pytest.mark.virtual_time
def test_paused_client_detects_expired_leases_before_reading(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = agents.start("a")
    monkeypatch.setattr(LeaseRenewer, "add", lambda *_: None)  # as if the client were suspended
    with agents.clock.stopped(), kvmesh.connect(agents.directory / "a.sock", lease_s=SHORT_LEASE_S) as mesh:
        put(mesh)
        hit = mesh.get(SPACE, CHAIN)
        assert hit.count == 3
        expire(agents, a)
        with pytest.raises(kvmesh.LeaseError, match="expired"):
            hit[0]
        with pytest.raises(LookupError), hit:
            raise LookupError  # an exception of the caller's own is not hidden
        assert agents.do(a.store.stats).leases == 0
        hit = mesh.get(SPACE, CHAIN)
        copied = [view.clone() for view in hit]
        expire(agents, a)
        with pytest.raises(kvmesh.LeaseError, match="discard the data"), hit:
            pass
        assert len(copied) == 3
        assert mesh.get(SPACE, CHAIN).count == 3, "the connection is in order: a late release means nothing"


@pytest.mark.virtual_time
def test_a_live_view_keeps_its_lease_after_the_mesh_was_closed(agents: LocalAgents) -> None:
    a = agents.start("a")
    with agents.clock.stopped():
        with kvmesh.connect(agents.directory / "a.sock", lease_s=SHORT_LEASE_S) as mesh:
            put(mesh)
            with mesh.get(SPACE, CHAIN) as hit:
                view = hit[1]

        pass_two_lease_times(agents, a, hit)
        assert agents.do(a.store.stats).leases == 1
        assert view.sum() == view.numel()
        del view
        wait_until(lambda: agents.do(a.store.stats).leases == 0, 10, "the lease is returned")
    wait_until(lambda: mesh._renewals._thread is None, 10, "the thread has ended")


@pytest.mark.parametrize("lease_s", [0.0, -1.0, float("nan"), LEASE_S_MAX * 2])
def test_lease_time_out_of_range_is_rejected(agents: LocalAgents, lease_s: float) -> None:
    with pytest.raises(kvmesh.KVMeshError, match="lease_s"):
        kvmesh.connect(agents.directory / "a.sock", lease_s=lease_s)


def test_renewal_sent_before_its_get_request_does_not_expire_the_lease(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    agents.start("a")
    add = LeaseRenewer.add

    def at_once(renewals: LeaseRenewer, leases: Any) -> None:
        """Simulate a renewal thread that runs before the request is sent."""
        add(renewals, leases)
        renewals._renew([leases])

    monkeypatch.setattr(LeaseRenewer, "add", at_once)
    with agents.mesh("a") as mesh:
        put(mesh)
        with mesh.get(SPACE, CHAIN) as hit:
            assert hit[2].sum() == 2 * hit[2].numel()


@pytest.mark.long
@pytest.mark.parametrize("last", ["the block", "close", "a view"])
def test_renewal_racing_with_release_does_not_invalidate_the_hit(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch, last: str
) -> None:
    """The parameter `last` selects what releases the last lease."""
    a = agents.start("a")
    mesh = agents.mesh("a")
    put(mesh)
    notify, crossed = AgentSocket.notify, []

    def then_renew(connection: AgentSocket, message: Any) -> None:
        """Simulate a renewal that lists its leases before the release, and reaches the agent after it."""
        notify(connection, message)
        if last != "a view" or message.offsets == hit._offsets[:1]:
            agents.wait_for(lambda: len(a.leases) == 0)
            mesh._renewals._renew([hit._leases])
            crossed.append(hit._leases._expires_s)

    monkeypatch.setattr(AgentSocket, "notify", then_renew)
    with mesh.get(SPACE, CHAIN) as hit:
        assert hit.count == 3
        views = [hit[0]] if last == "a view" else []
        if last != "the block":
            hit.close()
        views.clear()
    assert crossed == [0.0], "the agent has answered that the leases are over"


@pytest.mark.parametrize("case", ["closed in time", "closed too late", "a view is left"])
def test_lease_expiry_raises_only_if_a_hit_or_view_still_holds_the_lease(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    agents.start("a")
    mesh = agents.mesh("a")
    put(mesh)
    later = SimpleNamespace(monotonic=lambda: time.monotonic() + 2 * LEASE_S_MAX)
    hit = mesh.get(SPACE, CHAIN)
    assert hit.count == 3
    views = [hit[0]] if case == "a view is left" else []
    with nullcontext() if case == "closed in time" else pytest.raises(kvmesh.LeaseError, match="expired"), hit:
        if case != "closed too late":
            hit.close()
        monkeypatch.setattr("kvmesh.client.leases.time", later)
    views.clear()


@pytest.mark.virtual_time
def test_lease_expiry_error_takes_precedence_over_another_kvmesh_error(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise an engine would use the data it has already copied, part of which may belong to another chunk."""
    a = agents.start("a")
    monkeypatch.setattr(LeaseRenewer, "add", lambda *_: None)  # as if the client were suspended
    with agents.clock.stopped(), kvmesh.connect(agents.directory / "a.sock", lease_s=SHORT_LEASE_S) as mesh:
        put(mesh)
        hit = mesh.get(SPACE, CHAIN)
        assert hit.count == 3
        expire(agents, a)
        with pytest.raises(kvmesh.LeaseError, match="discard the data"), hit:
            raise kvmesh.AgentUnavailableError("disconnected")


@pytest.mark.virtual_time
def test_lease_expiry_during_fetch_turns_the_get_into_a_miss(
    agents: LocalAgents, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, b = pair(agents)
    put(agents.mesh("a"))
    agents.wait(b, lambda: b.node.discovery.map.has("a", CHAIN[-1]))
    agents.do(lambda: agents.network.stall("a"))
    monkeypatch.setattr(LeaseRenewer, "add", lambda *_: None)  # as if the client were suspended
    with kvmesh.connect(agents.directory / "b.sock", lease_s=SHORT_LEASE_S) as mesh:
        with agents.clock.stopped():
            hit = mesh.get(SPACE, CHAIN, deadline_s=20)
            wait_until(lambda: agents.do(lambda: len(b.leases)), 10, "the agent has the get")
            expire(agents, b)
        agents.do(lambda: agents.network.resume("a"))
        assert (hit.count, hit.reason) == (0, "miss")
        hit.close()
    stats = b.store.stats
    agents.wait_for(lambda: (stats().leases, stats().reserved_chunks) == (0, 0) and stats().chunks > 0)
    assert agents.do(lambda: len(b.leases)) == 0
