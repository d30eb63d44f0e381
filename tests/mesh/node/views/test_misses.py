"""Miss reasons for an evicted prompt when the cluster index has lost the eviction records of some of its chunks."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from kvmesh.discovery.journal.departures import DepartureLog
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.packing import TIER_BITS
from kvmesh.node.views.misses import MissReasons
from kvmesh.protocol.reasons import Reason
from tests.discovery.support import SIZE, SPACE

CHAIN = [Random(number).randbytes(32) for number in range(20)]


def reasons(forgotten: range) -> list[tuple[Reason, int]]:
    """The miss reasons of `CHAIN` after its first 15 chunks were evicted, without eviction records for `forgotten`."""
    cluster = ClusterMap(random=Random(1), departures=DepartureLog(lambda: 0.0))
    table = cluster.open("a")
    kept = [name for place, name in enumerate(CHAIN[:15]) if place not in forgotten]
    table.admit(kept, SPACE, SIZE, TIER_BITS["ram"])
    table.synced = True
    table.evict(kept)
    discovery = SimpleNamespace(map=cluster, identity=SimpleNamespace(name="b", meta={}), journal=None)
    return [(miss.reason, miss.chunks) for miss in MissReasons(discovery).find(CHAIN, 0, Reason.ABSENT, SPACE)]


@pytest.mark.parametrize("forgotten", [range(0), range(14), range(7, 14)])
def test_miss_reason_is_evicted_up_to_the_last_eviction_record(forgotten) -> None:
    assert reasons(forgotten) == [(Reason.EVICTED, 15), (Reason.ABSENT, 5)]


def test_chunks_after_the_last_eviction_record_count_as_new() -> None:
    assert reasons(range(7, 15)) == [(Reason.EVICTED, 7), (Reason.ABSENT, 13)]
    assert reasons(range(15)) == [(Reason.ABSENT, 20)]


@pytest.mark.long
def test_evicted_conversations_count_as_evicted_for_most_of_an_hour_in_the_usual_fleet() -> None:
    """Eight hosts of Llama 70B at TP 8 each evict 57 TB a day (docs/disk.md), in chunks of 10 MiB."""
    chunks_a_minute = 8 * 57 * 10**12 // (10 << 20) // 1440
    rng = Random(1)
    cluster = ClusterMap(random=rng, departures=DepartureLog(lambda: 0.0))
    table = cluster.open("a")
    table.synced = True

    def evict_new(count):
        keys = [rng.randbytes(32) for _ in range(count)]
        table.admit(keys, SPACE, SIZE, TIER_BITS["ram"])
        table.evict(keys)
        return keys

    conversations = [evict_new(390) for _ in range(20)]
    for _ in range(50):
        evict_new(chunks_a_minute)

    finder = MissReasons(SimpleNamespace(map=cluster, identity=SimpleNamespace(name="b", meta={}), journal=None))
    misses = [miss for keys in conversations for miss in finder.find(keys, 0, Reason.ABSENT, SPACE)]
    assert sum(miss.chunks for miss in misses if miss.reason is Reason.EVICTED) >= 0.9 * 20 * 390
