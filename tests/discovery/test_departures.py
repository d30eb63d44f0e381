"""`DepartureLog`, which records where, why and when a chunk's last copy was lost; checked against a reference model."""

from __future__ import annotations

import hashlib
from itertools import count
from random import Random

from hypothesis import given

from kvmesh.discovery.journal.departures import (
    CORRUPT_EVICTION_WINDOW_S,
    DEPARTURES_MAX,
    Departure,
    DepartureCause,
    DepartureLog,
)
from kvmesh.discovery.journal.holdings import Holdings
from kvmesh.discovery.journal.index import ChunkIndex
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.packing import SHARED_TIERS, TIER_BITS
from tests.discovery.index_steps import STEPS
from tests.discovery.support import SIZE, SPACE

CHAIN = [hashlib.blake2b(bytes([number]), digest_size=32).digest() for number in range(6)]
RAM, GPU = TIER_BITS["ram"], TIER_BITS["gpu"]


class Time:
    """A clock that the test sets."""

    now = 100.0

    def __call__(self) -> float:
        return self.now


@given(STEPS)
def test_loss_of_last_readable_copy_is_logged(steps: list[tuple[str, str, int, int, int]]) -> None:
    time, index = Time(), ChunkIndex()
    index.departures = DepartureLog(time)
    nodes = {name: Holdings(name, index) for name in "abcd"}
    truth = {(name, key): 0 for name in "abcd" for key in CHAIN}
    went: dict[bytes, Departure] = {}
    for step, node, start, length, tiers in steps:
        time.now += 1
        keys = CHAIN if step == "start again" else CHAIN[start : start + length]
        how = DepartureCause.EVICTED
        if step == "admit":
            nodes[node].admit(keys, SPACE, SIZE, tiers)
        elif step == "evict":
            nodes[node].evict(keys, tiers)
        else:
            nodes[node].close()
            nodes[node], tiers, how = Holdings(node, index), -1, DepartureCause.WITH_NODE
        for key in keys:
            before = truth[node, key]
            truth[node, key] = before | tiers if step == "admit" else before & ~tiers
            if before & SHARED_TIERS and not any(truth[name, key] & SHARED_TIERS for name in nodes):
                went[key] = Departure(node, how, time.now)
        for key in CHAIN:
            if not any(truth[name, key] & SHARED_TIERS for name in nodes):
                assert index.departure(key) == went.get(key)


def test_record_of_lost_chunk_survives_index_garbage_collection() -> None:
    time, index = Time(), ChunkIndex()
    index.departures = DepartureLog(time)
    first, last, here = (Holdings(name, index) for name in ("first", "last", "here"))
    for node in (first, last):
        node.admit(CHAIN, SPACE, SIZE, RAM)
    here.admit(CHAIN[:1], SPACE, SIZE, GPU)
    for node in (first, last):
        time.now += 1
        node.close()
    gone = Departure("last", DepartureCause.WITH_NODE, time.now)
    assert {index.departure(key) for key in CHAIN} == {gone}
    time.now += 1000
    for _ in range(3 * len(index.buckets)):
        here.evict([CHAIN[-1]], RAM)
    assert sum(map(len, index.buckets)) == 1
    assert {index.departure(key) for key in CHAIN} == {gone}


def test_eviction_time_is_recorded_only_after_journal_replica_has_caught_up() -> None:
    """A starting node replays its peers' journals, which include evictions from long ago."""
    time = Time()
    cluster = ClusterMap(random=Random(1), departures=DepartureLog(time))
    table = cluster.open("a")
    table.admit(CHAIN, SPACE, SIZE, RAM)
    table.evict(CHAIN[:1])
    table.synced = True
    table.evict(CHAIN[1:2])
    assert [cluster.departure(key) for key in CHAIN[:3]] == [
        Departure("a", DepartureCause.EVICTED, None), Departure("a", DepartureCause.EVICTED, time.now), None
    ]  # fmt: skip


def test_eviction_soon_after_corruption_is_logged_as_corruption() -> None:
    time = Time()
    departures = DepartureLog(time)
    departures.add(CHAIN, "a", DepartureCause.DAMAGED)
    time.now += CORRUPT_EVICTION_WINDOW_S - 1
    departures.add(CHAIN[:1], "a", DepartureCause.EVICTED)
    time.now += 1
    departures.add(CHAIN[1:2], "a", DepartureCause.EVICTED)
    assert [departure.how for key in CHAIN[:3] if (departure := departures.find(key))] == [
        DepartureCause.DAMAGED, DepartureCause.EVICTED, DepartureCause.DAMAGED
    ]  # fmt: skip


def test_departure_log_memory_is_bounded() -> None:
    """The log is bounded in chunks, in nodes and in age."""
    time = Time()
    departures = DepartureLog(time)
    numbers = count()
    fresh = lambda: hashlib.blake2b(next(numbers).to_bytes(8, "big"), digest_size=32).digest()  # noqa: E731
    for number in range(5000):
        time.now += 10_000
        key = fresh()
        departures.add([key], f"node-{number}", DepartureCause.EVICTED)
        assert departures.find(key) == (f"node-{number}", DepartureCause.EVICTED, time.now)
    assert departures._table.itemsize * len(departures._table) == 8 * DEPARTURES_MAX
    assert len(departures._nodes) <= 1 << 12
    assert departures.find(fresh()) is None
