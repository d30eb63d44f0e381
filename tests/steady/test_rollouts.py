"""Rollouts under traffic, on three hosts whose memory is full. They are judged by the hits of later turns, through one
more turnover of memory, against a plain LRU cache with 0.7 of the cluster's memory and disks.

1. With time and room, an event costs no conversation.
2. With too little of either, the most recent conversations survive. A drain's report is true in any case.
3. A drain evicts nothing that is hotter than what it brings.

The event `nothing` shows that the same traffic meets the reference without one. ``make test-steady`` runs all cases,
and puts each fault of `FAULTS` back to show that one of them then fails.
"""

import time
from dataclasses import replace

import pytest

from kvmesh.base.limits import TAIL_TTL_S
from tests.steady.hosts import Setup
from tests.steady.rollouts import MEMORY_MOVES_IN_S, PLACES, open_rollout
from tests.steady.traffic import BrokenRuleError

pytestmark = [pytest.mark.long, pytest.mark.lockstep, pytest.mark.timeout(900)]

MEMORY = Setup(memory_tokens=100_000)
FULL_DISKS = Setup(memory_tokens=50_000, disk_write="asked", disk_memories=3, has_ephemeral_disks=True)
LARGE_DISKS = replace(FULL_DISKS, disk_memories=12)
SLOW_DISKS = replace(LARGE_DISKS, has_slow_disks=True)
"""They write half as fast as the link."""
PERSISTENT_DISKS = replace(FULL_DISKS, has_ephemeral_disks=False)
CACHE_NODE = Setup(memory_tokens=170_000, has_cache_node=True)
"""Loads take no time here. With less memory they would overtake the spills, with or without an event."""
DISKS_AND_CACHE_NODE = replace(FULL_DISKS, has_cache_node=True)


def nothing(rollout):
    pass


def scale_down(rollout):
    rollout.reference.set_hosts(PLACES - 1)
    rollout.remove(0)


def scale_down_after_a_lull(rollout):
    """Tails expire meanwhile, and leave holes in the full memories."""
    time.sleep(TAIL_TTL_S)
    scale_down(rollout)


def scale_down_and_up(rollout):
    scale_down(rollout)
    rollout.run(memories=0.2)
    rollout.add(0)


def scale_to_zero(rollout):
    for place in range(PLACES):
        rollout.remove(place)
    for place in range(PLACES):
        rollout.add(place)


def remove_an_idle_host(rollout):
    """Its chunks are colder than those of its peers. Peers with persistent disks have just restarted: their memory is
    free, and their disks are full."""
    rollout.reference.set_hosts(PLACES - 1)
    rollout.stop_routing_to(0)
    rollout.run(memories=5)

    rollout.begin_event()
    for place in range(1, PLACES):
        if not rollout.drains_at_restart:
            rollout.restart(place)
    rollout.remove(0)


def remove_in_haste(rollout):
    rollout.reference.set_hosts(PLACES - 1)
    rollout.remove_in_haste(0, timeout_s=0.7 * MEMORY_MOVES_IN_S)


def restart_each(rollout):
    """A host that drains has only the room of the others. If it returns with its disk, its chunks are on two disks."""
    if rollout.drains_at_restart:
        rollout.reference.set_hosts(PLACES - 1, disks=PLACES / 2)
    for place in range(PLACES):
        rollout.restart(place)
        rollout.run(memories=0.03)


def replace_each(rollout):
    for place in range(PLACES):
        rollout.replace(place)
        rollout.run(memories=0.03)


CASES = [
    (SLOW_DISKS, replace_each),
    (SLOW_DISKS, scale_down_after_a_lull),
    (FULL_DISKS, restart_each),
    (replace(LARGE_DISKS, tp=8), scale_down_and_up),
    (replace(LARGE_DISKS, model="windows", disk_write="all"), restart_each),
    (LARGE_DISKS, remove_in_haste),
    (FULL_DISKS, replace_each),
    (replace(FULL_DISKS, disk_write="all"), restart_each),
    (FULL_DISKS, scale_down_and_up),
    (PERSISTENT_DISKS, remove_an_idle_host),
    (FULL_DISKS, remove_in_haste),
    (PERSISTENT_DISKS, restart_each),
    (MEMORY, replace_each),
    (replace(MEMORY, tp=8, memory_tokens=70_000), scale_down_and_up),
    (MEMORY, remove_an_idle_host),
    (MEMORY, restart_each),
    (CACHE_NODE, restart_each),
    (CACHE_NODE, scale_to_zero),
    (DISKS_AND_CACHE_NODE, replace_each),
    (DISKS_AND_CACHE_NODE, scale_to_zero),
]
"""By seed."""
CONTROLS = [MEMORY, FULL_DISKS, CACHE_NODE]


def count_all_holes(extents, _size_bytes):
    return extents.free_bytes


def write_whatever_the_age(through, _offer, keys, _now):
    for key in keys:
        through._disk.offloader.add(key)


THROUGH = "kvmesh.agent.migration.receiver.write_through.WriteThrough"
FAULTS = {
    "holes count as room": (
        1,
        "needless miss",
        "kvmesh.agent.store.extents.ExtentAllocator.usable_bytes",
        count_all_holes,
    ),
    "free memory is not written": (0, "needless miss", f"{THROUGH}.write_behind", lambda *_, **__: None),
    "ages do not count": (9, "false report|hotter victims", f"{THROUGH}._queue_writes", write_whatever_the_age),
}
"""For each fault: the seed that shows it, the failure, and the patch that causes it."""


def pytest_generate_tests(metafunc):
    """Without ``--long-form``, at most the first case of each test runs."""
    cases = {"seed": (range(len(CASES)), 1), "control": (range(len(CONTROLS)), 0), "fault": (FAULTS, 0)}
    for name in cases.keys() & metafunc.fixturenames:
        values, short = cases[name]
        metafunc.parametrize(name, list(values)[: None if metafunc.config.getoption("long_form") else short])


def run(setup, event, seed):
    with open_rollout(setup, seed) as rollout:
        rollout.run(memories=5 if setup.disk_memories == FULL_DISKS.disk_memories else 1.5)
        rollout.begin_event()
        event(rollout)
        rollout.judge()

    print(rollout.counts)
    assert rollout.counts["hits from before"] >= 5, rollout.counts


def test_rollout_keeps_conversations(request, seed):
    run(*CASES[seed], seed + len(CASES) * request.config.getoption("schedule"))


def test_traffic_meets_the_reference_without_an_event(control):
    run(CONTROLS[control], nothing, control)


def test_a_rollout_fails_with_each_fault(monkeypatch, fault):
    seed, failure, target, replacement = FAULTS[fault]
    monkeypatch.setattr(target, replacement)

    with pytest.raises(BrokenRuleError, match=failure):
        run(*CASES[seed], seed)
