"""The chunk index of many nodes, checked against a reference model: one dict per node that maps chunks to tiers."""

from __future__ import annotations

from hypothesis import given

from kvmesh.discovery.journal.holdings import Holdings
from kvmesh.discovery.journal.index import ChunkIndex, Run
from kvmesh.discovery.packing import TIERS
from tests.discovery.index_steps import STEPS
from tests.discovery.support import SIZE, SPACE, key

CHAIN = [key(number, first=number % 3) for number in range(6)]


def expected(truth: dict[str, dict[bytes, int]], start: int) -> dict[str, Run]:
    runs = {}
    for node, held in truth.items():
        masks = []
        for name in CHAIN[start:]:
            if not held.get(name):
                break
            masks.append(held[name])
        if masks:
            slowest = max((mask & -mask).bit_length() - 1 for mask in masks)
            fast = sum(mask != 4 for mask in masks) if TIERS[slowest] == "disk" else 0
            runs[node] = Run(node, len(masks), TIERS[slowest], len(masks) * SIZE, fast)
    return runs


@given(STEPS)
def test_chunk_index_matches_a_per_node_reference_model(steps: list[tuple[str, str, int, int, int]]) -> None:
    index = ChunkIndex()
    nodes = {name: Holdings(name, index) for name in "abcd"}
    truth: dict[str, dict[bytes, int]] = {name: {} for name in "abcd"}
    for step, node, start, count, tiers in steps:
        keys = CHAIN[start : start + count]
        if step == "admit":
            nodes[node].admit(keys, SPACE, SIZE, tiers)
            truth[node].update({name: truth[node].get(name, 0) | tiers for name in keys})
        elif step == "evict":
            nodes[node].evict(keys, tiers)
            truth[node].update({name: truth[node].get(name, 0) & ~tiers for name in keys})
        else:
            nodes[node].close()
            nodes[node], truth[node] = Holdings(node, index), {}
        for first in (0, 2):
            assert {run.node: run for run in index.runs(CHAIN, first, ())} == expected(truth, first)
        for name, holdings in nodes.items():
            held = {chunk: mask for chunk, mask in truth[name].items() if mask}
            assert {chunk: record.tiers for chunk, record in holdings.items()} == held
            assert len(holdings) == len(held) == holdings.tally.total[0]


def test_index_entries_of_a_removed_node_are_lazily_purged_by_later_writes() -> None:
    index = ChunkIndex()
    gone, here = Holdings("gone", index), Holdings("here", index)
    gone.admit(CHAIN, SPACE, SIZE, 1)
    here.admit(CHAIN[:1], SPACE, SIZE, 1)
    gone.close()
    assert [run.node for run in index.runs(CHAIN, 0, ())] == ["here"]
    for _ in index.buckets:
        here.evict([key(99)], 1)
    assert sum(map(len, index.buckets)) == 1
    assert index.join("next") == 1, "the number of the lost node is free again"


def test_chunks_with_equal_holders_share_one_index_entry() -> None:
    index = ChunkIndex()
    for name in ("one", "two"):
        Holdings(name, index).admit(CHAIN, SPACE, SIZE, 2)
    assert len({id(copies) for bucket in index.buckets for copies in bucket.values()}) == 1
