"""Timing of a node's responses to long polls from followers (peers that replicate its journal), in virtual time."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from kvmesh.discovery.core import Core
from kvmesh.discovery.events import Event, JournalChanged, Reply, RequestReceived, TimerFired
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.journal.server import ANSWER_INTERVAL_S, QUICK_ANSWERS
from kvmesh.discovery.messages import EntriesRequest
from kvmesh.transport.limits import KEY_BYTES
from tests.discovery.support import SIZE, SPACE, key

CHUNKS = 8


class FullNode:
    """A node with a full arena, and followers that poll again as soon as they have an answer."""

    def __init__(self, followers: int) -> None:
        self.journal = Journal("a", 1)
        self.journal.admit_all([key(number) for number in range(CHUNKS)], SPACE, SIZE, "ram")
        membership = SimpleNamespace(handle=lambda *_: [])
        self.core = Core("a", membership, ClusterMap(random=Random(1)), self.journal, Random(1))  # type: ignore[arg-type]
        self.now, self.puts, self.answers = 0.0, 0, 0
        self.seqs = [self.journal.seq] * followers
        self.poll(list(range(followers)))

    @property
    def is_known(self) -> bool:
        return min(self.seqs) == self.journal.seq

    def poll(self, followers: list[int]) -> None:
        for follower in followers:
            self.feed(RequestReceived(follower, EntriesRequest("f", 1, self.seqs[follower], 1000)))

    def feed(self, event: Event) -> None:
        replies = [action for action in self.core.handle(event, self.now) if isinstance(action, Reply)]
        for reply in replies:
            entries = len(reply.message.packed.keys) // KEY_BYTES
            self.seqs[reply.token] += entries
            self.answers += entries > 0
        self.poll([reply.token for reply in replies])

    def wait(self, seconds: float) -> None:
        until = self.now + seconds
        while self.core.wake_at() <= until:
            self.now = self.core.wake_at()
            self.feed(TimerFired())
        self.now = until

    def evict(self) -> None:
        self.journal.evict(key(self.puts), "ram")
        self.feed(JournalChanged())

    def put(self, writing_s: float) -> None:
        self.evict()
        self.wait(writing_s)
        self.journal.admit(key(CHUNKS + self.puts), SPACE, SIZE, "ram")
        self.puts += 1
        self.feed(JournalChanged())


@pytest.mark.parametrize("followers", [1, 4, 30])
def test_evictions_before_a_put_do_not_delay_publishing_its_chunks(followers: int) -> None:
    node = FullNode(followers)
    node.put(writing_s=0.05)
    node.wait(0.035)
    assert node.is_known
    assert node.answers == followers


@pytest.mark.parametrize(("followers", "puts"), [(1, 32), (2, 8), (4, 4)])
def test_consecutive_puts_reach_followers_at_once(followers: int, puts: int) -> None:
    node = FullNode(followers)
    for _ in range(puts):
        node.put(writing_s=0.03)
        node.wait(0.01)
        assert node.is_known


def test_eviction_without_a_put_reaches_followers_within_response_interval() -> None:
    node = FullNode(2)
    node.evict()
    node.wait(ANSWER_INTERVAL_S)
    assert node.is_known


@pytest.mark.parametrize("followers", [1, 2, 4, 9, 100])
def test_long_poll_responses_are_rate_limited(followers: int) -> None:
    node, seconds = FullNode(followers), 4
    for _ in range(100 * seconds):
        node.put(writing_s=0.005)
        node.wait(0.005)
    per_s = max(QUICK_ANSWERS, followers / ANSWER_INTERVAL_S)
    assert node.answers <= per_s * seconds + max(QUICK_ANSWERS, followers)
    node.wait(ANSWER_INTERVAL_S)
    assert node.is_known
