"""An engine's connection to its agent: reconnection, and the backoff that makes calls to a dead agent fail fast."""

from __future__ import annotations

import gc
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import kvmesh
from kvmesh.base.errors import AgentUnavailableError, KVMeshError
from kvmesh.engines.link import (
    ENGINE_RECONNECT_INTERVAL_MAX_S,
    ENGINE_RECONNECT_INTERVAL_MIN_S,
    AgentLink,
    connect_to,
)
from tests.mesh.engines.stalled_agents import no_answers
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, chain_of, put
from tests.support.waiting import wait_until


class Connection:
    closed = False

    def changes(self, keys) -> None:
        pass

    def close(self) -> None:
        self.closed = True


class Agent:
    """A fake agent that can be down, with a manual clock."""

    def __init__(self) -> None:
        self.up = True
        self.attempts = 0
        self.now = 100.0

    def connect(self) -> Any:
        self.attempts += 1
        if not self.up:
            raise AgentUnavailableError("nobody there")
        return Connection()

    def link(self, mesh: Any = None) -> AgentLink:
        return AgentLink(self.connect, mesh=mesh, clock=lambda: self.now)


def use(link: AgentLink) -> Any:
    with link.use() as mesh:
        return mesh


def fail(link: AgentLink, reason: str) -> None:
    with pytest.raises(AgentUnavailableError, match=reason), link.use():
        raise AgentUnavailableError(reason)


def test_link_reuses_one_connection() -> None:
    agent = Agent()
    link = agent.link()
    assert use(link) is use(link)
    assert agent.attempts == 1


def test_failed_agent_is_not_retried_during_backoff() -> None:
    agent = Agent()
    link = agent.link()
    first = use(link)
    fail(link, "it went away")
    for _ in range(20):  # calls during the backoff do not extend it
        with pytest.raises(AgentUnavailableError, match="it went away"):
            use(link)
    agent.now += ENGINE_RECONNECT_INTERVAL_MIN_S
    assert use(link) is first, "a Mesh connects again by itself"


def test_reconnect_backoff_doubles_up_to_its_limit() -> None:
    agent = Agent()
    agent.up = False
    link = agent.link()
    for _ in range(200):
        agent.now += ENGINE_RECONNECT_INTERVAL_MIN_S
        with pytest.raises(AgentUnavailableError, match="nobody there"):
            use(link)
    assert 45 <= agent.attempts <= 55
    assert ENGINE_RECONNECT_INTERVAL_MAX_S < 5, "an agent that was restarted is used again soon"
    agent.up = True
    agent.now += ENGINE_RECONNECT_INTERVAL_MAX_S
    use(link)


def test_agent_response_resets_backoff() -> None:
    agent = Agent()
    link = agent.link()
    for _ in range(10):
        fail(link, "it hangs")
        agent.now += ENGINE_RECONNECT_INTERVAL_MAX_S
    use(link)
    fail(link, "it hangs")
    agent.now += ENGINE_RECONNECT_INTERVAL_MIN_S
    use(link)


def test_errors_unrelated_to_the_agent_propagate_without_backoff() -> None:
    link = Agent().link()
    with pytest.raises(ValueError, match="mine"), link.use():
        raise ValueError("mine")
    use(link)


def test_closed_link_raises_instead_of_reconnecting() -> None:
    agent = Agent()
    link = agent.link()
    first = use(link)
    link.close()
    assert first.closed
    with pytest.raises(AgentUnavailableError, match="closed its connection"):
        use(link)
    assert agent.attempts == 1, "threads of the engine may still ask"


def test_closing_link_during_connect_leaks_no_connection(agents: LocalAgents, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvmesh.engines.link.ENGINE_CONNECT_TIMEOUT_S", 10.0)
    agent = agents.start("a")
    link = AgentLink(connect_to(agents.directory / "a.sock"))
    with ThreadPoolExecutor(1) as thread:
        with no_answers(agents):
            used = thread.submit(use, link)
            wait_until(link._lock.locked, 5, "the thread connects")
            link.close()
            assert not used.done(), "nobody waits for the agent"
        with pytest.raises(AgentUnavailableError, match="closed its connection"):
            used.result(10)
    agents.wait_for(lambda: not agent.listener.clients)


@pytest.mark.long
def test_a_forked_child_has_a_connection_of_its_own(agents: LocalAgents) -> None:
    agents.start("a")
    chain = chain_of(SPACE, 3)
    put(agents.mesh("a"), SPACE, chain)
    link = AgentLink(connect_to(agents.directory / "a.sock"))
    with link._lock:  # as if another thread were connecting during the fork
        child = os.fork()
        if child == 0:
            signal.alarm(20)
            os._exit(link.load(SPACE, chain, lambda *_: None, deadline_s=5).count)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3
    link.close()


def test_aborted_load_releases_its_leases_immediately(agents: LocalAgents) -> None:
    agent, chain = agents.start("a"), chain_of(SPACE, 3)

    def give_up(index: int, _: Any) -> None:
        if index == 1:
            raise KVMeshError("the request has finished")

    with kvmesh.connect(agents.directory / "a.sock") as mesh:
        put(mesh, SPACE, chain)
        gc.disable()  # a collection would hide an exception that still references the last view
        try:
            loaded = AgentLink(lambda: mesh, mesh=mesh).load(SPACE, chain, give_up)
            assert (loaded.count, loaded.reason) == (1, "the request has finished")
            agents.wait_for(lambda: agent.store.stats().leases == 0)
        finally:
            gc.enable()
