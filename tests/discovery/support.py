"""Helpers for the discovery tests: chunk keys, and a harness that replicates a chunk journal without a network."""

from __future__ import annotations

import itertools
from random import Random

from kvmesh.discovery.events import Action, CallAnswered, CallFollowedNode, SetTimer
from kvmesh.discovery.journal.follower import Follower
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.journal.map import ClusterMap, JournalReplica
from kvmesh.discovery.journal.publisher import JournalRequest, Publisher
from kvmesh.discovery.membership import HeadReceived
from kvmesh.discovery.messages import Answer, decode_answer, decode_request
from kvmesh.transport.codec import encode

SPACE = b"s" * 16
OTHER_SPACE = b"t" * 16
SIZE = 4096


def key(number: int, first: int = 0) -> bytes:
    """Build a 32-byte chunk key. Its first byte, `first`, selects one of the 256 hash buckets of anti-entropy sync."""
    return bytes([first]) + number.to_bytes(31, "big")


class Pair:
    """Both ends of the replication of a journal, a node's log of admitted and evicted chunks.

    A `Publisher` serves the journal, and a `Follower` copies it into a cluster index (`map`). The follower's requests
    wait in `requests` until the test responds to them.
    """

    def __init__(
        self, *, ring_entries: int = 64, batch_entries: int = 16, page_entries: int = 3, entries_max: int = 10**6
    ):
        self.page_entries = page_entries
        self.ring_entries = ring_entries
        self.now = 100.0
        self.map = ClusterMap(random=Random(0), entries_max=entries_max)
        self.table: JournalReplica = self.map.open("a")
        self.follower = Follower(
            "a", "b", self.table, numbers=itertools.count(1), random=lambda: 0.5, batch_entries=batch_entries
        )
        self.requests: list[CallFollowedNode] = []
        self.wake_at: float | None = None
        self.epoch = 0
        self.restart()

    def restart(self) -> None:
        """Simulate a restart of the publishing node: increment its epoch (generation number) and empty its journal."""
        self.epoch += 1
        self.journal = Journal("a", self.epoch, ring_entries=self.ring_entries)
        self.publisher = Publisher(self.journal, page_entries=self.page_entries)

    def fill(self, count: int, *, first: int = 0, tier: str = "ram") -> None:
        for number in range(count):
            self.journal.admit(key(number, first), SPACE, SIZE, tier)

    def feed(self, event: object) -> None:
        for action in self.follower.handle(event, self.now):  # type: ignore[arg-type]
            self._perform(action)

    def _perform(self, action: Action) -> None:
        if isinstance(action, CallFollowedNode):
            self.requests.append(action)
        else:
            assert isinstance(action, SetTimer)
            self.wake_at = action.at

    def announce_head(self) -> None:
        self.feed(HeadReceived("a", self.journal.head))

    def answer_to(self, request: CallFollowedNode) -> Answer | None:
        """Return the publisher's response to a journal request, or None for a long poll that must wait for changes.

        The request and the response are both encoded and decoded, as on a real network.
        """
        message = decode_request(encode(request.message))
        assert isinstance(message, JournalRequest)
        answer = self.publisher.answer(message, self.now)
        return None if answer is None else decode_answer(encode(answer))

    def step(self) -> str | None:
        """Respond to the follower's latest request, and return the class name of the response.

        Return None if the request is a long poll that must wait for journal changes.
        """
        request = self.requests[-1]
        answer = self.answer_to(request)
        if answer is None:
            return None
        self.requests.remove(request)
        self.feed(CallAnswered(request.tag, answer))
        return type(answer).__name__

    def settle(self) -> list[str]:
        """Respond to the follower's requests until none is left or a long poll must wait for journal changes.

        Return the class names of the responses.
        """
        kinds: list[str] = []
        while self.requests and (kind := self.step()) is not None:
            kinds.append(kind)
            assert len(kinds) < 1000
        return kinds

    def is_equal(self) -> bool:
        return dict(self.table.holdings.items()) == dict(self.journal.holdings.items())
