"""Hitting a resource limit is counted in the metrics and logged once, and the docs say what to do about each limit."""

from pathlib import Path
from typing import get_args

import pytest

import kvmesh
from kvmesh.agent.fetch import fetcher
from kvmesh.agent.sessions import listener
from kvmesh.base import limits_reached
from kvmesh.client import connector_calls
from kvmesh.engines.vllm.scheduler.lookup import key_cache, lookups
from kvmesh.engines.vllm.scheduler.saving import saves
from kvmesh.node.web.metrics import exposition_text
from tests.mesh.engines.vllm.fixtures import fake_mesh, start, text
from tests.support import long_prompts
from tests.support.chunks import SPACE, chain_of, pair, put
from tests.support.waiting import wait_until

__all__ = ["fake_mesh", "start"]


@pytest.fixture(autouse=True)
def _none_reached():
    limits_reached.counts.clear()
    yield
    limits_reached.counts.clear()


@pytest.mark.parametrize("limit", get_args(limits_reached.Limit))
def test_the_docs_name_each_limit(limit):
    assert f"| `{limit}`" in (Path(__file__).parents[3] / "docs/sizing.md").read_text()


def test_clients_beyond_the_limit_are_refused(agents, monkeypatch, caplog):
    agents.start("a")
    mesh = agents.mesh("a")
    monkeypatch.setattr(listener, "CLIENTS_MAX", 1)
    for _ in range(2):
        with pytest.raises(kvmesh.AgentUnavailableError):
            agents.mesh("a")

    assert caplog.text.count("limit clients") == 1
    assert b'kvmesh_limits_reached_total{limit="clients"} 2' in exposition_text(mesh.stats(), {}, "")[0]


def test_prefetches_leave_fetch_slots_for_gets_and_hitting_the_limit_is_counted(agents, monkeypatch):
    pair(agents)
    chains, mesh = [chain_of(SPACE, 1, first) for first in range(3)], agents.mesh("b")
    for chain in chains:
        put(agents.mesh("a"), SPACE, chain)
    wait_until(lambda: mesh.lookup(SPACE, chains[-1]).chunks, 10, "b knows the chunks")
    monkeypatch.setattr(fetcher, "FETCHES_MAX", 2)
    agents.do(lambda: agents.network.stall("a"))

    assert [mesh.prefetch(SPACE, chain) for chain in chains[:2]] == [1, 0]
    with mesh.get(SPACE, chains[1], deadline_s=60) as hit:
        wait_until(lambda: mesh.stats()["fetch"]["flights"] == 2, 10, "the get has begun")
        assert not mesh.stats()["limits_reached"]
        assert mesh.get(SPACE, chains[2], deadline_s=60).count == 0

        agents.do(lambda: agents.network.resume("a"))
        assert hit.count == 1
    assert mesh.stats()["limits_reached"]["fetches"]


def test_overlong_prompt_is_cached_up_to_the_chunk_limit(start, fake_mesh, monkeypatch):
    for module in (key_cache, lookups, saves):
        monkeypatch.setattr(module, "CHAIN_CHUNKS_MAX", 32)
    engine = start(blocks=200)
    engine.answer(text(400))

    assert len(fake_mesh.chunks) == 32
    assert engine.planner.take_counts()["limits_reached"] == 1


def test_request_report_exceeding_the_key_limit_reaches_the_agent_in_full(agents):
    agent, prompt = agents.start("a"), long_prompts.chains(1_000_000, ranks=5 * long_prompts.TP)
    assert sum(map(len, prompt)) > connector_calls.REPORT_KEYS_MAX
    mesh, requested = agents.mesh("a"), []
    agent.held.requested = lambda chain, **_: requested.append(list(chain.keys))
    long_prompts.report(mesh, prompt)

    assert requested == prompt
    assert len(mesh.last_gets(9)["gets"]) == 1
