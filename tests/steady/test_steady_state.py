"""Steady-state cache invariants, checked on three hosts until conversations have filled each cache five times.

1. No needless miss. A turn hits at least as far as in a plain LRU with 0.7 of the memory of its conversation's host.
   Under quotas, each tenant has such an LRU with 0.7 of its quota. With retention hints, ``--keep-share`` comes off
   the memory first.
2. No hole. No chunk of full attention is evicted before a chunk that continues it, and no put is refused.
3. Memories add up. The copy that a conversation has left behind, or ended with ``keep_s: 0``, goes before last copies.
4. A long conversation keeps recent or retains at most 1.5 times the bytes of its hit. Its label is on all its chunks.
5. Without retention hints, an engine saves about what it has computed.
6. Rules 1 and 2 also hold for a full disk, which has no tails. With ``--disk-write asked``, rule 1 covers what two
   earlier prompts had, on whichever hosts. A burst can overtake spills, so a cache node may lack a tenth of its hits.
   Rule 3 does not hold with either: a host that loads a conversation from there does not read the copy left behind.

``make test-steady`` runs 20 seeds, and disables each mechanism in `UNDONE` in turn to show that a rule then fails.
"""

import pytest

from kvmesh.keys.request_chain import RequestChain
from tests.steady.hosts import Setup
from tests.steady.traffic import BrokenRuleError, open_traffic

pytestmark = [pytest.mark.long, pytest.mark.lockstep, pytest.mark.timeout(900)]

FULL = Setup()
WINDOWS = Setup("windows")
HINTS = Setup("states", has_hints=True)
SMALL_MEMORY = Setup(gpu_share=6, memory_tokens=90_000, one_off_share=0.05)
AT_TP_1 = [
    FULL,
    Setup("windows", has_tenants=True, has_hints=True, gpu_share=2),
    HINTS,
    SMALL_MEMORY,
    WINDOWS,
    Setup(has_hints=True, gpu_share=2),
    Setup(gpu_share=2),
]
FEWER = {"memory_tokens": 160_000, "conversations": 3, "one_off_share": 0.35}
AT_TP_8 = [
    Setup("full", 8, has_tenants=True, has_hints=True, **FEWER),
    Setup("windows", 8, **FEWER),
    Setup("states", 8, has_tenants=True, gpu_share=2, **FEWER),
]
SETUPS = [*AT_TP_1, *AT_TP_8, *AT_TP_1, *AT_TP_1[:3]]
"""Setups by seed, covering each pair of model, TP size, tenants, hints and GPU size. A short run uses the first."""

SHORT_MEMORY = {"memory_tokens": 160_000, "conversations": 12, "one_off_share": 0.15}
OFFLOADING = {
    "disk": Setup(disk_write="asked", **SHORT_MEMORY),
    "disk with all sizes": Setup("states", disk_write="all", **SHORT_MEMORY),
    "cache node": Setup(has_cache_node=True, **SHORT_MEMORY),
}


def evict_by_position(room, starts, request):
    windows = filter(None, (room._window(start, request.size_bytes) for start in starts))
    for chunk in next(window for window in windows if all(map(request.may_evict, window.chunks))).chunks:
        room._drop(chunk, request)
    return room._extents.allocate(request.size_bytes)


SCHEDULER = "kvmesh.engines.vllm.scheduler"
UNDONE = {
    "compaction": (FULL, "hole", "kvmesh.agent.store.room.RoomMaker._compact", evict_by_position),
    "short branches, moved": (FULL, "a moved one", "kvmesh.agent.store.chains.BRANCH_SHARE_MAX", 1e-9),
    "short branches, finished": (HINTS, "do not add up", "kvmesh.agent.store.chains.BRANCH_SHARE_MAX", 1e-9),
    "hints end with a move": (HINTS, "do not add up", "kvmesh.agent.tiers.hints.TURNS_MAX", 0),
    "lookups are uses": (FULL, "needless miss", f"{SCHEDULER}.lookups.LookupClient._use", lambda *_: None),
    "superseding": (
        WINDOWS,
        "superseded|needless miss",
        f"{SCHEDULER}.checkpoints.Checkpoints.chain",
        lambda _self, _cache, keys, _live: RequestChain(keys),
    ),
    "unlinked checkpoints": (WINDOWS, "superseded", "kvmesh.agent.tiers.held_chunks.HeldChunks._link", lambda *_: None),
    "limited resaves": (SMALL_MEMORY, "saved again", "kvmesh.engines.resaves.ResaveLimit.allows", lambda *_: True),
}
"""For each cache mechanism: a setup that needs it, the failure expected without it, and the patch that disables it."""


def pytest_generate_tests(metafunc):
    """Without ``--long-form``, at most the first case of each test runs."""
    for name, cases, short in (("seed", range(len(SETUPS)), 1), ("tier", OFFLOADING, 1), ("cure", UNDONE, 0)):
        if name in metafunc.fixturenames:
            metafunc.parametrize(name, list(cases)[: None if metafunc.config.getoption("long_form") else short])


def run(setup, seed):
    with open_traffic(setup, seed) as traffic:
        traffic.run()
    return traffic.counts


def test_full_cache_keeps_live_conversations(seed):
    counts = run(SETUPS[seed], seed)

    assert all(counts[what] for what in ("promised loads", "moves", "queued", "forks")), counts


def test_full_disk_keeps_conversations_that_memory_has_evicted(tier):
    counts = run(OFFLOADING[tier], 0)

    assert all(counts[what] for what in ("offloaded tokens", "evicted from disks", "moves")), counts
    assert counts["offloaded tokens missed"] <= 0.1 * counts["offloaded tokens"], counts


def test_a_rule_breaks_without_each_cure(monkeypatch, cure):
    setup, rule, target, replacement = UNDONE[cure]
    monkeypatch.setattr(target, replacement)

    with pytest.raises(BrokenRuleError, match=rule):
        run(setup, SETUPS.index(setup))


def test_disk_holds_conversations_that_hit_in_gpus_which_cache_more_than_memory():
    """The usual large host: TP 8, GPUs that cache more than its memory, and a disk that holds more than both."""
    setup = Setup(tp=8, memory_tokens=140_000, gpu_share=1.7, disk_write="asked", disk_memories=7)

    with open_traffic(setup, seed=0) as traffic:
        hits = traffic.hits_without_gpu_cache(conversations=12, tokens=16_000, turns=5)

    assert hits == 12
