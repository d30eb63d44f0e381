"""Spill planning: which chunks a node offers to cache nodes before evicting them, and which cache node gets each."""

from collections import Counter

from kvmesh.agent.store.retention import Keep
from kvmesh.agent.store.spill import OVERLOAD, SpillPlanner
from kvmesh.agent.store.store import Store
from tests.mesh.agent.store.tenant_memory import PAGE, Memory


class Holder:
    """A store of 64 pages, with a spill window of 4 pages."""

    def __init__(self):
        self.store = Store(64 * PAGE, on_admit=bool, on_evict=bool)
        self.store.add_owner(self)
        self.theirs = {}
        self.planner = SpillPlanner(
            self.store, self.theirs.__contains__, lambda node, key: self.theirs.get(key) == node
        )

    def put(self, *keys, **terms):
        for parent, key in zip([b"", *keys], keys, strict=False):
            if self.store.reserve(self, key, b"", PAGE, parent=parent, **terms) >= 0:
                self.store.commit(self, key, 0)
        self.store.touch(keys)

    def fill(self, free=0):
        for number in range(self.store.extents.free_bytes // PAGE - free):
            self.put(b"filler %d" % number)

    def offers(self, now=0.0, **sizes):
        self.planner.scan(now)
        found = []
        while spill := self.planner.next(sizes or {"c": 1}):
            found.append([chunk.key for chunk in spill.chunks])
            self.theirs.update(dict.fromkeys(found[-1], spill.node))
        return found


def test_coldest_chains_are_spilled_with_their_prefix_when_memory_is_full():
    holder = Holder()
    holder.put(b"system", b"a", b"aa")
    holder.put(b"system", b"b", b"bb")
    holder.fill(free=4)
    assert holder.offers() == []
    holder.put(b"1", b"2", b"3", b"4")
    assert holder.offers() == [[b"system", b"a", b"aa"], [b"b", b"bb"]]


def test_holes_that_fit_no_large_chunk_do_not_stop_the_spills():
    holder = Holder()
    holder.planner.admitted(2 * PAGE, now=-100.0)
    holder.fill()
    holder.store.delete([b"filler %d" % number for number in range(40, 60, 2)])

    assert holder.offers() == [[b"filler %d" % number] for number in range(4)]


def test_retained_finished_and_expiring_chunks_are_not_spilled():
    holder = Holder()
    holder.put(b"pinned", pinned=True)
    holder.put(b"expiring", expires_s=1e9)
    holder.put(b"kept")
    holder.put(b"finished")
    holder.store.retention.keep([b"kept"], Keep(1e9))
    holder.store.retention.finished.add(b"finished")
    holder.fill()
    assert holder.offers() == [[b"filler 0"], [b"filler 1"]]


def test_more_chunks_are_spilled_right_after_a_burst_of_puts():
    holder = Holder()
    holder.fill()
    holder.planner.admitted(20 * PAGE, 0.0)
    assert (len(holder.offers(now=100.0)), len(holder.offers(now=0.0))) == (4, 16)


def test_chains_with_a_common_prefix_are_still_balanced_across_cache_nodes():
    holder = Holder()
    for number in range(63):
        holder.put(b"system", b"%d" % number)
    holder.planner.admitted(64 * PAGE, 0.0)
    holder.offers(small=1, large=3)
    given = Counter(holder.theirs.values())
    assert given["small"] <= OVERLOAD * 16 + 2
    assert given["large"] <= OVERLOAD * 48 + 2


def test_spill_picks_the_chunks_of_the_over_quota_tenant_first():
    memory = Memory("flood=10%")
    memory.put("quiet", 12)
    memory.flood()
    planner = SpillPlanner(memory.store, lambda _: False, lambda *_: False)
    planner.scan(0.0)
    assert {chunk.space_id for chunk in planner.next({"c": 1}).chunks} == {b"flood"}
