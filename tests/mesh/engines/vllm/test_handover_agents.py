"""Prefill-to-decode handovers through real agents: their statistics, and their interaction with disks and retention.

`SimulatedVllm` verifies every byte."""

import contextlib

import pytest

from kvmesh.protocol.handover import Handover
from tests.mesh.agent.tiers.support import SPACE, chain
from tests.mesh.engines.vllm.fixtures import text
from tests.mesh.engines.vllm.pair import PAGE, Pair, hand_over, pair, patient, sources
from tests.mesh.engines.vllm.pool import HYBRID
from tests.support import content
from tests.support.waiting import wait_until

__all__ = ["pair", "patient"]


def counted(pair, name):
    gets = pair.agents.mesh(name).stats()["gets"]
    return gets["requests"], sources(gets), gets["saved_prefill_s"]


@pytest.mark.parametrize("pair", [{}, {"kinds": HYBRID, "blocks": 300, "budget": 16}], indirect=True)
def test_handed_over_prompt_is_counted_once_and_not_as_a_cache_hit(pair):
    pair.b.planner._rate.tokens_per_s = 1.0
    assert hand_over(pair, [text(50)]) == [48]
    assert pair.last_row(pair.a)["kind"] == "request"
    row = pair.last_row(pair.b)
    assert (row["kind"], sources(row)) == ("handover", {"peer": 48, "computed": 2})
    assert (counted(pair, "a"), counted(pair, "b")) == ((1, {"computed": 50}, 0), (0, {}, 0))


def test_failed_handover_is_recorded_as_a_miss_on_the_decode_node(pair):
    row = pair.answer(pair.b, text(50), kv_transfer_params=Handover(1, node="gone", wait_s=20).params())
    assert (row["kind"], counted(pair, "b")) == ("request", (1, {"computed": 50}, 0))
    assert [miss["reason"] for miss in row["misses"]] == ["handover_failed"]


def test_decode_engine_does_not_wait_for_a_silent_prefill_node_a_second_time(agents, monkeypatch):
    """The cluster index shows the prompt on that node, so a load with the engine's own deadline would wait for it."""
    monkeypatch.setattr("kvmesh.engines.vllm.scheduler.handover.wait.HANDOVER_WAIT_S", 0.05)
    with contextlib.closing(Pair(agents, deadline_s=600)) as pair:
        pair.answer(pair.a, text(50))
        agents.do(lambda: agents.network.stall("a"))

        request = pair.b.ask(text(50), 1, kv_transfer_params=Handover(1, node="a", wait_s=0.05).params())
        pair.b.run()
        agents.do(lambda: agents.network.resume("a"))

        assert request.loaded_tokens == 0


@pytest.mark.long
def test_handover_works_for_prompts_cached_only_on_prefill_nodes_disk(agents, tmp_path):
    (tmp_path / "disk").mkdir()
    settings = {"memory": 40 * PAGE, "disks": (f"{tmp_path / 'disk'}:1MiB",), "disk_write": "all"}
    with contextlib.closing(Pair(agents, a=settings)) as pair:
        mesh, prompts = agents.mesh("a"), [text(50, seed) for seed in range(12)]
        for prompt in prompts:
            pair.answer(pair.a, prompt)
            wait_until(lambda: not mesh.stats()["disk"]["unwritten_chunks"], 10, "it is on disk")
        assert pair.a.pool.reset()
        assert hand_over(pair, [prompt + text(16, 99) for prompt in prompts[:3]]) == [64] * 3
        assert mesh.stats()["disk"]["disks"][0]["read"] >= 3 * 6


def test_handed_over_prompt_follows_its_retention_hint(pair):
    assert hand_over(pair, [text(50)], kvmesh={"keep_s": 600}) == [48]
    for name in "ab":
        mesh = pair.agents.mesh(name)
        wait_until(lambda mesh=mesh: mesh.stats()["store"]["kept_bytes"] >= 6 * PAGE, 10, f"{name} keeps it")


def test_decode_engine_prefills_locally_if_its_agents_arena_is_full(agents):
    with contextlib.closing(Pair(agents, b={"memory": 4 * SPACE.chunk_bytes})) as pair:
        agents.mesh("b").put(SPACE, {key: content.fill(key) for key in chain(1)}, pin=True)
        hand_over(pair, [text(50)])
        row = pair.last_row(pair.b)
        assert (row["kind"], sources(row), row["misses"][0]["reason"]) == ("request", {"computed": 50}, "no_room")
