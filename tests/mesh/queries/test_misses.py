"""Miss reasons for an evicted prompt when the cluster index has lost the eviction records of some of its chunks."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

from kvmesh.discovery import ClusterMap
from kvmesh.discovery.journal.departures import DepartureLog
from kvmesh.discovery.packing import TIER_BITS
from kvmesh.protocol.reasons import Reason
from kvmesh.queries.misses import FORGOTTEN_MAX, MissReasons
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
    discovery = SimpleNamespace(map=cluster, identity=SimpleNamespace(name="b"), journal=None)
    return [(miss.reason, miss.chunks) for miss in MissReasons(discovery).find(CHAIN, 0, Reason.ABSENT, SPACE)]


def test_miss_reason_stays_evicted_across_a_short_gap_in_the_eviction_records() -> None:
    evicted = [(Reason.EVICTED, 15), (Reason.ABSENT, 5)]
    assert reasons(range(0)) == evicted
    assert reasons(range(FORGOTTEN_MAX)) == evicted
    assert reasons(range(7, 7 + FORGOTTEN_MAX)) == evicted
    assert reasons(range(7, 8 + FORGOTTEN_MAX)) == [(Reason.EVICTED, 7), (Reason.ABSENT, 13)]
