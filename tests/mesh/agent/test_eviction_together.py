"""How eviction features interact: quotas, disks and shards, combined with cache nodes and drains."""

from contextlib import closing
from dataclasses import replace
from functools import cache

import pytest

from kvmesh.cli.doctor.running import check_running
from kvmesh.engines.vllm.worker import worker
from tests.mesh.agent.tiers.support import SPACE, Node, chain
from tests.mesh.engines.vllm.simulated_vllm import SimulatedVllm

CHAT, BATCH = replace(SPACE, tenant="chat"), replace(SPACE, tenant="batch")
QUOTAS = ("chat = 90%, batch=10%",)


@pytest.mark.usefixtures("without_free_space")
def test_spill_respects_quotas_and_causes_no_disk_write(agents, monkeypatch):
    monkeypatch.setattr("kvmesh.agent.migration.sender.spill.MEMBERS_FRESH_S", 0.02)
    a = Node(agents, "a", memory=32, quotas=QUOTAS, disk_write="asked")
    Node(agents, "cache", (), memory=256, is_cache_node=True, join=("a",))
    agents.wait_for(lambda: a.agent.spiller._sizes)
    a.put(chat := chain(0, 8, CHAT), CHAT)
    for seed in range(40):
        a.put(chain(seed, 4, BATCH), BATCH)
    agents.wait_for(lambda: a.agent.spiller.counts["spilled"] >= 16)
    assert (a.count(chat), a.disk()["written"]) == (8, 0)


@pytest.mark.parametrize(("space", "moved"), [(CHAT, 8), (BATCH, 0)])
def test_a_drain_displaces_hotter_chunks_only_of_a_tenant_over_its_quota(agents, space, moved):
    a, b = Node(agents, "a", (), quotas=QUOTAS), Node(agents, "b", (), quotas=QUOTAS, join=("a",))
    a.put(keys := chain(0, 8, space), space)
    agents.do(lambda: [setattr(chunk, "used_s", chunk.used_s - 10) for chunk in a.agent.store.hottest()])
    b.put(chain(1, 16, BATCH), BATCH)
    agents.wait_alive(a.agent, "b")
    a.mesh.drain()
    assert b.count(keys) == moved


@pytest.mark.parametrize(("quotas", "memory", "chunks_min"), [(QUOTAS, 256, 12), ((), 40, 16)])
def test_all_shards_keep_a_common_prefix_when_a_prompt_does_not_fit_in_memory(
    agents, monkeypatch, quotas, memory, chunks_min
):
    # The shards save in turn. If one is several steps ahead of the others, their common prefix can be shorter.
    monkeypatch.setattr(worker, "_threads", cache(lambda _count, *args, real=worker._threads: real(1, *args)))
    node = Node(agents, "a", (), memory=memory, quotas=quotas)
    node.put(chain(0, memory, CHAT), CHAT)
    with closing(SimulatedVllm(agents.mesh("a"), tp=4, shares=False, budget=64, deadline_s=10.0)) as engine:
        for _ in range(2):
            request = engine.ask(range(321), 1, "batch")
            engine.wait_lookups()
            engine.run()
    assert request.loaded_tokens >= 8 * chunks_min


def test_doctor_warns_when_quota_settings_differ_between_agents(agents, caplog):
    caplog.set_level("INFO")
    a = agents.start("a", quotas=QUOTAS)
    assert "quotas by tenant: chat 90%, batch 10%, each other 0%" in caplog.text
    agents.start("same", quotas=("batch=10%", "chat=90%"), join=("a",))
    agents.start("other", join=("a",))
    agents.wait_alive(a, "same", "other")
    found = check_running(agents.mesh("a"))
    assert [finding.what for finding in found] == ["other: --quota or --quota-by differs from that of a, same"]
