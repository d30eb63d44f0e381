"""The `EvictionOrder` contract, checked with LRU and with policies that implement only the documented methods."""

from collections import OrderedDict
from random import Random

import pytest

from benchmarks.storage.eviction import SegmentedLruOrder
from kvmesh.agent.store import order
from kvmesh.agent.store.eviction import IDLE_S
from kvmesh.node.web.metrics import exposition_text
from kvmesh.tools.replay.baselines import POLICIES
from kvmesh.tools.replay.model import Machine, TracedRequest
from kvmesh.tools.replay.replay import Replay
from tests.mesh.agent.store.tenant_memory import PAGE, Memory
from tests.mesh.agent.tiers.support import Node, chain


class LfuOrder:
    def __init__(self):
        self.uses = {}

    def add(self, chunk):
        self.uses[chunk] = 0

    def remove(self, chunk):
        del self.uses[chunk]

    def used(self, chunks, *, is_hit):
        for chunk in chunks:
            self.uses[chunk] = self.uses.pop(chunk) + is_hit

    def victims(self):
        return iter(sorted(self.uses, key=self.uses.get))


class FifoOrder(order.LruOrder):
    def used(self, chunks, *, is_hit):
        pass


class ClockOrder:
    """CLOCK eviction. The hand moves when a chunk is removed, since nothing may change while victims are listed."""

    def __init__(self):
        self.is_referenced = OrderedDict()

    def add(self, chunk):
        self.is_referenced[chunk] = False

    def remove(self, chunk):
        while (first := next(iter(self.is_referenced))) is not chunk and self.is_referenced[first]:
            self.is_referenced[first] = False
            self.is_referenced.move_to_end(first)
        del self.is_referenced[chunk]

    def used(self, chunks, *, is_hit):
        for chunk in chunks:
            self.is_referenced[chunk] |= is_hit

    def victims(self):
        return iter(sorted(self.is_referenced, key=self.is_referenced.get))


SCAN_RESISTANT = (LfuOrder, SegmentedLruOrder)


@pytest.fixture(params=[order.LruOrder, LfuOrder, SegmentedLruOrder, FifoOrder, ClockOrder], autouse=True)
def policy(request, monkeypatch):
    monkeypatch.setattr(order, "new_order", request.param)
    return request.param


def test_predicted_victims_match_actual_evictions():
    memory, evicted = Memory("flood=10%"), []
    fetched, finished, _ = memory.put("quiet", 2), memory.put("quiet", 1), memory.put("quiet", 4)
    _, flood = memory.put("flood", 3, pinned=True), memory.put("flood", 10)
    memory.order.duplicates.read_by_peer(fetched[0])
    memory.order.demote(finished)
    memory.holders, memory.store.before_eviction = 1, lambda chunk, _: evicted.append(chunk.key)
    coming = [chunk.key for chunk in memory.order.victims()]
    memory.put("other", 8)
    assert evicted == coming[:8] == finished + fetched[::-1] + flood[:4:-1]


def test_agent_follows_the_eviction_policy_and_can_still_drain(agents, policy):
    a = Node(agents, "a", (16,), quotas=("50%",))
    a.put(popular := chain(0))
    for _ in range(40):
        a.get(popular)
    a.turn_over(32)
    assert a.count(popular) == (4 if policy in SCAN_RESISTANT else 0)
    assert a.mesh.top()["nodes"]
    assert b"kvmesh_chunks 16.0" in exposition_text(a.mesh.stats(), {}, "")[0]
    b = Node(agents, "b", (), memory=32, join=("a",))
    agents.wait_alive(a.agent, "b")
    assert a.mesh.drain()["lost"]["chunks"] == 0
    assert b.agent.store.hottest()


def test_trace_replay_follows_the_eviction_policy(policy):
    ids = [0] * 5 + list(range(1, 13)) + [0]
    replay = Replay(1, 4, Machine(1000, 0.01, 1e9, 16, 4096), POLICIES["kvmesh"], Random(0))
    replay.run([TracedRequest(1000 * at, 16, 1, [block]) for at, block in enumerate(ids)])

    assert replay.document()["hit_rate"] == (5 if policy in SCAN_RESISTANT else 4) / len(ids)


def test_one_eviction_costs_a_prompt_only_its_last_chunk():
    memory = Memory("100%")
    prompt = memory.put("a", 20)
    memory.put("a", 1)

    assert memory.store.prefix_length(prompt) == 19


@pytest.mark.parametrize("seed", range(5))
def test_no_prefix_is_evicted_before_its_continuation(seed):
    rng = Random(seed)
    memory = Memory("a=50%", "20%")
    store = memory.store
    followers_of_victims = []
    store.before_eviction = lambda chunk, _: followers_of_victims.append(chunk.followers)

    for number in range(500):
        parent = rng.choice([None, *store.order.chunks.values()])
        if parent is not None and rng.random() < 0.3:
            store.touch([parent.key], is_hit=True)
            continue

        key = b"new %d" % number
        tenant, parent_key = (rng.choice([b"a", b"b"]), b"") if parent is None else (parent.space_id, parent.key)
        if store.reserve(memory, key, tenant, PAGE, parent=parent_key) >= 0:
            store.commit(memory, key, 0)

    assert len(followers_of_victims) > 200
    assert not any(followers_of_victims)


def test_idle_tenant_loses_its_quota_protection_under_any_eviction_policy():
    memory = Memory("flood=10%", "40%")
    busy = memory.put("busy", 4)
    memory.store.touch(memory.put("gone", 8), is_hit=True)

    memory.now += IDLE_S
    memory.store.touch(busy, is_hit=True)
    memory.flood()
    assert memory.held() == {"busy": 4, "flood": 16}


def test_chunks_whose_parent_keys_form_a_cycle_can_be_evicted():
    memory = Memory("100%")
    for key, parent in ((b"x", b"y"), (b"y", b"x"), (b"z", b"z")):
        memory.store.reserve(memory, key, b"cycle", PAGE, parent=parent)
        memory.store.commit(memory, key, 0)

    memory.put("a", 20)
    assert memory.held() == {"a": 20}


@pytest.mark.parametrize("seed", range(3))
def test_long_cycle_is_broken_in_any_order_of_arrival(seed):
    memory = Memory("100%")
    for number in Random(seed).sample(range(12), 12):
        memory.store.reserve(memory, b"c%d" % number, b"cycle", PAGE, parent=b"c%d" % ((number + 1) % 12))
        memory.store.commit(memory, b"c%d" % number, 0)

    assert sum(not chunk.parent for chunk in memory.store.hottest()) == 1
