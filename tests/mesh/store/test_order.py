"""The contract of `EvictionOrder`: LRU, and an LFU that has nothing but the documented methods."""

from random import Random

import pytest

from kvmesh.replay.baselines import POLICIES
from kvmesh.replay.replay import Machine, Replay, TracedRequest
from kvmesh.store import order
from kvmesh.web.metrics import exposition_text
from tests.mesh.store.test_quotas import Memory
from tests.mesh.tiers.support import Node, chain


class LfuOrder:
    def __init__(self):
        self.uses = {}

    def add(self, chunk):
        self.uses[chunk] = 0

    def remove(self, chunk):
        del self.uses[chunk]

    def used(self, chunks):
        for chunk in chunks:
            self.uses[chunk] = self.uses.pop(chunk) + 1

    def victims(self):
        return iter(sorted(self.uses, key=self.uses.get))


@pytest.fixture(params=[order.LruOrder, LfuOrder], autouse=True)
def policy(request, monkeypatch):
    monkeypatch.setattr(order, "new_order", request.param)
    return request.param


def test_the_coming_victims_are_those_that_are_evicted():
    memory, evicted = Memory("flood=10%"), []
    fetched, finished, _ = memory.put("quiet", 2), memory.put("quiet", 1), memory.put("quiet", 4)
    _, flood = memory.put("flood", 3, pinned=True), memory.put("flood", 10)
    memory.order.duplicates.read_by_peer(fetched[0])
    memory.order.demote(finished)
    memory.holders, memory.store.before_eviction = 1, lambda chunk: evicted.append(chunk.key)
    coming = [chunk.key for chunk in memory.order.victims()]
    memory.put("other", 8)
    assert evicted == coming[:8] == finished + fetched[::-1] + flood[:4:-1]


def test_an_agent_evicts_by_the_policy_and_drains(agents, policy):
    a = Node(agents, "a", (16,), quotas=("50%",))
    a.put(popular := chain(0))
    for _ in range(40):
        a.get(popular)
    a.turn_over(32)
    assert a.count(popular) == (4 if policy is LfuOrder else 0)
    assert a.mesh.top()["nodes"]
    assert b"kvmesh_chunks 16.0" in exposition_text(a.mesh.stats(), {}, "")[0]
    b = Node(agents, "b", (), memory=32, join=("a",))
    agents.wait_alive(a.agent, "b")
    assert a.mesh.drain()["lost"]["chunks"] == 0
    agents.do(b.agent.store.order.sort)


def test_replay_evicts_by_the_policy(policy):
    ids = [0] * 5 + [1, 2, 3, 4, 0]
    replay = Replay(1, 2, Machine(1000, 0.01, 1e9, 16, 4096), POLICIES["kvmesh"], Random(0))
    replay.run([TracedRequest(1000 * at, 16, 1, [one]) for at, one in enumerate(ids)])
    assert replay.document()["hit_rate"] == (0.5 if policy is LfuOrder else 0.4)
