"""A test driver that feeds events to one `GossipMembership` in virtual time, and builders of gossip messages."""

from __future__ import annotations

import itertools
from random import Random

from kvmesh.discovery.events import (
    NEVER,
    Action,
    Event,
    Notify,
    SetTimer,
    Started,
    TimerFired,
)
from kvmesh.discovery.gossip.membership import HEAD_PREFIX, GossipMembership
from kvmesh.discovery.gossip.meta import NodeMeta
from kvmesh.discovery.gossip.swim.events import (
    AnswerPushPull,
    PacketReceived,
    PushPullReceived,
)
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import VERSIONS, Ack, Alive, Endpoint, Message, PushPull, UserMessage
from kvmesh.discovery.gossip.wire.messages import Ping as SwimPing
from kvmesh.discovery.head import Head, node_id
from kvmesh.discovery.messages import Identity
from tests.discovery.swim.support import of, only, sent

HERE = Endpoint(bytes([10, 0, 0, 1]), 7946)
THERE = Endpoint(bytes([10, 0, 0, 2]), 7946)
ELSEWHERE = Endpoint(bytes([10, 0, 0, 3]), 7946)
IDENTITY = Identity("b", "agent", 5, "10.0.0.2:7000", {})
SERF_META = b"\xff\x82\xa4role\xa3web\xa2dc\xa4east"
KEY = bytes(16)
OTHER_KEY = bytes([1]) * 16


def meta(
    role: str = "agent", epoch: int = 5, mesh_port: int = 7000, facts: dict[str, str] | None = None, moves: int = 0
) -> bytes:
    own = NodeMeta(role, mesh_port, epoch, public_key=b"k" * 32, moves=moves, facts=facts or {})  # type: ignore[arg-type]
    return own.encode()


def alive(
    name: str = "b", incarnation: int = 1, endpoint: Endpoint = THERE, raw_meta: bytes | None = None, *, epoch: int = 5
) -> Alive:
    return Alive(incarnation, name, *endpoint, meta(epoch=epoch) if raw_meta is None else raw_meta, VERSIONS)


def head(name: str = "b", seq: int = 1, epoch: int = 5) -> Head:
    return Head(node_id(name), epoch, seq, seq, 99)


def head_message(journal_head: Head) -> UserMessage:
    return UserMessage(HEAD_PREFIX + journal_head.to_bytes())


class GossipDriver:
    """Runs the gossip membership of one node, named "a", in virtual time. The test supplies the peers' messages."""

    def __init__(self, keys: list[bytes] | None = None, *, journal: bool = True, now: float = 100.0) -> None:
        self.now = now
        self.seq = 0
        self.saved = 0
        self.done: list[Action] = []
        self.wake_at = NEVER
        self.membership = GossipMembership(
            Identity("a", "agent", 5_000_000, "10.0.0.1:7000", {}),
            HERE,
            head=lambda: Head(node_id("a"), 5_000_000, self.seq, self.seq, 1) if journal else None,
            random=Random(0),
            keyring=Keyring(keys) if keys else None,
            save_keys=self._save,
        )
        self.feed(Started())

    def _save(self) -> None:
        self.saved += 1

    def feed(self, event: Event) -> list[Action]:
        if self.wake_at <= self.now:
            self.wake_at = NEVER
        actions = self.membership.handle(event, self.now)
        for action in actions:
            if isinstance(action, SetTimer):
                self.wake_at = action.at
        self.done += actions
        return actions

    def hear(self, *messages: Message, source: Endpoint = THERE) -> list[object]:
        """Deliver `messages` in one gossip packet, and return the membership events that the node emits."""
        return events(self.feed(PacketReceived(source, messages)))

    def pull(self, state: bytes = b"") -> PushPull:
        """Deliver a peer's push/pull request, and return the response."""
        return only(of(self.feed(PushPullReceived(1, THERE, PushPull(False, (), state))), AnswerPushPull)).state

    def run(self, seconds: float) -> list[Action]:
        until = self.now + seconds
        before = len(self.done)
        for firings in itertools.count():
            if self.wake_at > until:
                break
            assert firings < 1000, "alarms without end"
            self.now = max(self.now, self.wake_at)
            for target, ping in sent(self.feed(TimerFired()), SwimPing):
                self.hear(Ack(ping.seq), source=target)  # simulate healthy peers, which ack every ping
        self.now = until
        return self.done[before:]

    def heads_gossiped(self, seconds: float = 3.0) -> set[Head]:
        """Advance virtual time, and return the heads (digests of a node's chunk journal) gossiped meanwhile."""
        payloads = {message.payload for _, message in sent(self.run(seconds), UserMessage)}
        size = len(HEAD_PREFIX)
        return {Head.from_bytes(payload[size:]) for payload in payloads if payload.startswith(HEAD_PREFIX)}


def events(actions: list[Action]) -> list[object]:
    return [action.event for action in of(actions, Notify)]


def kinds(notifications: list[object]) -> list[type]:
    return [type(event) for event in notifications]
