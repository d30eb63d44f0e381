"""An agent with many chunks does bounded work per event loop iteration, and linear work in total.

These tests count operations; `benchmarks.storage.large_disk` measures the cost with a million chunks."""

import asyncio
import gc
import re
import time
import tracemalloc
from collections import Counter
from types import SimpleNamespace
from unittest import mock

import pytest

from benchmarks.storage.large_disk import LABEL, PAGE, write_disk
from kvmesh.agent.disk.threads import DiskThreads
from kvmesh.agent.migration.sender import drain, drain_plan
from kvmesh.agent.purge import purger
from kvmesh.agent.store import retention
from kvmesh.agent.store.eviction import Eviction
from kvmesh.agent.store.quotas import TenantOrders
from kvmesh.agent.store.retention import Keep
from kvmesh.agent.store.store import Store
from kvmesh.agent.store.victim_search import VictimSearch
from kvmesh.discovery.journal.journal import Journal

pytestmark = pytest.mark.slow  # thousands of chunks
CHUNKS = 8000


@pytest.fixture
def start(agents, tmp_path):
    def start_agent(*, has_terms=True, **settings):
        (tmp_path / "disk").mkdir()
        disk = write_disk(tmp_path / "disk", CHUNKS, has_terms=has_terms)
        agent = agents.start("a", disks=(disk,), **settings)
        agents.wait_for(lambda: len(agent.journal.holdings) == CHUNKS)
        return agent

    return start_agent


@pytest.fixture
def calls_by_turn(monkeypatch):
    """A function that takes a class and a method name, and counts the method's calls per event loop iteration."""

    def watch(owner, name):
        counts = Counter()
        turn = SimpleNamespace(number=0)
        real = getattr(owner, name)

        def next_turn():
            turn.number += 1

        def counted(*arguments, **named):
            if not counts[turn.number]:
                asyncio.get_running_loop().call_soon(next_turn)
            counts[turn.number] += 1
            return real(*arguments, **named)

        monkeypatch.setattr(owner, name, counted)
        return counts

    return watch


def test_disk_load_publish_and_withdrawal_do_bounded_work_per_loop_iteration(agents, start, calls_by_turn):
    watched = [(Eviction, "add"), (TenantOrders, "reassign"), (Journal, "_append")]
    counts = [calls_by_turn(*method) for method in watched]

    agent = start(quotas=("50%",))
    stats = agents.do(agent.disk.stats)["disks"][0]
    assert (stats["pinned_chunks"], stats["kept_bytes"]) == (CHUNKS // 10, CHUNKS // 2 * PAGE)

    agents.do(lambda: agent.disk.disks[0].health.put_out("it is broken"))
    agents.wait_for(lambda: not agent.journal.holdings)
    for by_turn in counts:
        assert by_turn.total() >= CHUNKS
        assert max(by_turn.values()) <= 2000


@pytest.mark.long
def test_metadata_of_a_chunk_on_disk_takes_at_most_800_bytes_of_memory(agents, start):
    tracemalloc.start()
    try:
        agent = start(has_terms=False, disk_write="all")
        agents.do(agent.journal._ring.clear)  # the journal's ring has a fixed size
        gc.collect()
        traces = tracemalloc.take_snapshot().statistics("filename")
    finally:
        tracemalloc.stop()

    own = [trace for trace in traces if re.search("mesh/|discovery/", trace.traceback[0].filename)]
    assert 300 < sum(trace.size for trace in own) / CHUNKS <= 800


@pytest.mark.long
@pytest.mark.parametrize("selection", [{"all": True}, {"label": LABEL}])
def test_incremental_purge_scans_each_chunk_once(agents, start, monkeypatch, selection):
    agent = start()
    scanned, disk_calls = [], []
    candidates, submit = purger._candidates, DiskThreads.submit

    def counted(*arguments):
        lists = candidates(*arguments)
        scanned.extend(len(chunks) for chunks, _ in lists)
        return lists

    for module in ("node.purges.coordinator", "agent.purge.agent_steps"):
        monkeypatch.setattr(f"kvmesh.{module}.CHAIN_CHUNKS_MAX", 1000)
    monkeypatch.setattr(purger, "_candidates", counted)
    monkeypatch.setattr(DiskThreads, "submit", lambda *arguments: disk_calls.append(1) or submit(*arguments))

    done = agents.mesh("a").purge(**selection)
    assert (done["complete"], done["chunks"], len(agent.journal.holdings)) == (True, CHUNKS, 0)
    assert sum(scanned) == CHUNKS
    assert len(disk_calls) < CHUNKS / 20


class Uncounted(dict):
    """A dict that must not be iterated."""

    __iter__ = items = values = keys = None


def retaining_store(*, pins):
    """A full store, whose colder half is retained or pinned."""
    store = Store(CHUNKS * PAGE, on_admit=bool, on_evict=bool)
    store.add_owner("writer")
    keys = [b"%d" % number for number in range(CHUNKS)]
    for key in keys:
        store.reserve("writer", key, b"", PAGE)
        store.commit("writer", key, 0)

    if pins:
        store.retention.prolong(keys[: CHUNKS // 2], pinned=True)
    else:
        store.retention.keep(keys[: CHUNKS // 2], Keep(100.0, label="agent"))
    return store


@pytest.mark.parametrize("pins", [False, True])
def test_eviction_victim_search_does_not_scan_retained_chunks(monkeypatch, pins):
    store, looked_at, must_stay = retaining_store(pins=pins), [], VictimSearch._must_stay
    monkeypatch.setattr(VictimSearch, "_must_stay", lambda *call: looked_at.append(1) or must_stay(*call))

    assert len(list(store.order.victims(looked_at_max=64))) == 64
    assert store.reserve("writer", b"new", b"", PAGE) >= 0
    assert len(looked_at) == 64, "the first victim needs no search"


@pytest.mark.parametrize("pins", [False, True])
def test_store_stats_do_not_iterate_over_retained_chunks(pins):
    store = retaining_store(pins=pins)
    store.kept.chunks, store.pins.chunks = Uncounted(store.kept.chunks), Uncounted(store.pins.chunks)

    stats, half_bytes = store.stats(), CHUNKS // 2 * PAGE
    assert (stats.pinned_bytes, stats.kept_for) == ((half_bytes, {}) if pins else (0, {"agent": half_bytes}))
    assert store.room_bytes() == (half_bytes if pins else 2 * half_bytes)


def test_retentions_that_expire_together_are_swept_in_bounded_batches():
    store = retaining_store(pins=False)

    store.retention.sweep(100.0)
    assert store.stats().kept_chunks == CHUNKS // 2 - retention.SWEPT_AT_ONCE
    store.retention.sweep(100.0)
    assert store.stats().kept_chunks == 0


def test_one_sweep_retention_call_clears_all_batches_of_expired_retentions(agents, start):
    agent = start()

    async def expire_all():
        table = agent.store.retention
        table.kept = dict.fromkeys(table.kept, Keep(0.0))
        agent.held.sweep(time.monotonic())
        await agent.held.sweep_retention()
        return len(table.kept)

    assert agents.run(expire_all()) == 0


@pytest.mark.long
def test_drain_offers_hottest_chunks_before_batching_the_rest_of_the_disk(agents, start, monkeypatch):
    monkeypatch.setattr(drain, "PLANNED_AT_ONCE", 400)
    monkeypatch.setattr(drain, "BATCHES_AT_ONCE", 1)  # otherwise it plans ahead for its other slots
    monkeypatch.setattr(drain_plan, "WINDOW_CHUNKS", 400)
    monkeypatch.setattr(drain_plan, "_strands", planning := mock.AsyncMock(wraps=drain_plan._strands))
    agent = start(has_terms=False)
    agents.start("b", memory=400 * PAGE, join=("a",))
    agents.wait_alive(agent, "b")

    hottest = agents.do(lambda: [chunk.key for chunk in agent.held.hottest()[:400]])
    batched_at_offer, adopt = [], agents.entered["b"].adopter._take

    async def noting(*arguments):
        batched_at_offer.append(sum(len(call.args[0]) for call in planning.call_args_list))
        return await adopt(*arguments)

    agents.entered["b"].adopter._take = noting
    assert agents.mesh("a").drain()["lost"]["chunks"] == CHUNKS - 400
    assert batched_at_offer[0] == 400
    assert agents.entered["b"].held.prefix_length(hottest) == 400
