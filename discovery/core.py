"""Discovery as one sans-IO machine: a membership, a follower for each member with a journal, the map, and the publisher
of this node's journal.

    requests ──▶ membership (MeshPing, Leave), publisher (all others)
    answers  ──▶ membership, or the follower that sent the request
    events of the membership ──▶ start and stop followers, and give them new heads

The caller (`kvmesh.discovery.driver` on asyncio, tests/sim in virtual time) performs `SendCall`, `Reply`, `Refuse` and
the actions of gossip, reports `Notify`, and sends `TimerFired` at `wake_at()`. Long polls of followers are open here
until the journal changes, at most LONG_POLLS_MAX.

The map has a node whole or not at all: snapshots come in the order of the keys, so a part of a node has hardly any
whole prompt. A node that does not fit, or outgrows the map, is *omitted* until there is room for all of it.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Iterable
from random import Random
from typing import Final, Generic, TypeVar

from kvmesh.discovery.events import (
    NEVER,
    Action,
    CallAnswered,
    CallFailed,
    CallFollowedNode,
    Event,
    JournalChanged,
    MemberSeen,
    Notify,
    Refuse,
    Reply,
    RequestCancelled,
    RequestReceived,
    SendCall,
    SetTimer,
    Stopping,
    TimerFired,
)
from kvmesh.discovery.head import Head, newer
from kvmesh.discovery.journal.follower import Follower, FollowerCounters, Mode
from kvmesh.discovery.journal.journal import Journal
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.journal.pacing import SMALL_SNAPSHOT_COPIES, PollPacer, SnapshotQueue
from kvmesh.discovery.journal.publisher import Publisher
from kvmesh.discovery.limits import LONG_POLL_S, SETS_FEATURE, SLOW_POLL_FEATURE, SLOW_POLL_S
from kvmesh.discovery.membership import (
    HeadReceived,
    MemberChanged,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    Membership,
    MemberState,
)
from kvmesh.discovery.messages import (
    Busy,
    Entries,
    EntriesRequest,
    JournalRequest,
    Leave,
    LinksRequest,
    MeshPing,
    SlowEntriesRequest,
    SnapshotRequest,
)
from kvmesh.transport.errors import ProtocolError
from kvmesh.transport.limits import CALLS_SERVED_MAX, KEY_BYTES

LONG_POLLS_MAX: Final = CALLS_SERVED_MAX // 2
"""Long polls that one node has open at once. A further one is answered at once, and the follower sends it again later.
So pings and snapshots always find a free call."""
ANSWER_DELAY_PER_FOLLOWER_S: Final = 0.001
"""After a change, wait this long for each long poll that is open, then answer them all together. New entries collect
meanwhile. Otherwise a busy journal with many followers would answer each of them for each entry."""
ANSWER_DELAY_S_MAX: Final = 0.25
ANSWER_INTERVAL_S: Final = 0.25
"""The time between two rounds of answers while the journal keeps changing. Each answer costs CPU time on both ends,
which the chunks that arrive then lack, and every node answers every other one. With five nodes that read, 0.02 s took a
fifth of the time of the bytes, and 0.1 s still took some percent."""
QUICK_ANSWERS: Final = 16
"""A node with few followers sends more rounds: a token bucket of so many answers, which refills in a second. So each
put of a sequence reaches the peers at once. With more than half as many followers, only `ANSWER_INTERVAL_S` applies."""
FOLLOW_GATHER_ENTRIES: Final = 256
"""So many new entries are sent at once: a follower that catches up does not wait."""
MAP_SPARE_SHARE: Final = 50
"""A node is followed only if this part (1/n) of the map stays free, since the others go on storing."""
TICK_RETRY_S: Final = 1.0
"""When a part of discovery gets its next `TimerFired` after it raised an error."""


OwnerT = TypeVar("OwnerT", str, int)


class _Alarms(Generic[OwnerT]):
    """When each part wants its next `TimerFired`: a heap, in which outdated entries are skipped."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, OwnerT]] = []
        self._at: dict[OwnerT, float] = {}

    def set(self, owner: OwnerT, at: float) -> None:
        if at == NEVER:
            self._at.pop(owner, None)  # a follower that ended leaves nothing behind
        elif self._at.get(owner) != at:
            self._at[owner] = at
            heapq.heappush(self._heap, (at, owner))

    def next_at(self) -> float:
        while self._heap and self._at.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else NEVER

    def due(self, now: float) -> list[OwnerT]:
        owners = []
        while self.next_at() <= now:
            owner = heapq.heappop(self._heap)[1]
            del self._at[owner]
            owners.append(owner)
        return owners


class Core:
    """One process's discovery. In alarms and tags, the membership has the empty name."""

    def __init__(
        self, own_name: str, membership: Membership, cluster: ClusterMap, journal: Journal | None, random: Random
    ) -> None:
        self.membership = membership
        self.map = cluster
        self.publisher = None if journal is None else Publisher(journal)
        self.follower_counters = FollowerCounters()
        self._own_name = own_name
        self._random = random
        self._followers: dict[str, Follower] = {}
        self._numbers = itertools.count(1)
        self._alarms = _Alarms[str]()
        self._pacer = PollPacer()
        self._snapshots = SnapshotQueue(self._distance_s)
        self._omitted_heads: dict[str, Head] = {}
        """The newest head of each omitted node. Its answers may have told a newer one than gossip."""
        self._long_polls: dict[int, EntriesRequest] = {}
        """By token, oldest first."""
        self._wants_links: set[int] = set()
        """The long polls that came in a `LinksRequest`."""
        self._poll_ends = _Alarms[int]()
        self._gather_until = NEVER
        """When to answer all long polls with the entries that were collected."""
        self._refilled_at = -NEVER
        """When the bucket of `QUICK_ANSWERS` is full again."""
        self._journal = journal
        self._stopping = False
        if journal is not None:
            cluster.attach(journal)

    @property
    def followers(self) -> int:
        """Nodes that are followed."""
        return len(self._followers)

    def wake_at(self) -> float:
        """When the next `TimerFired` is due."""
        return min(self._alarms.next_at(), self._poll_ends.next_at(), self._gather_until)

    def handle(self, event: Event, now: float) -> list[Action]:
        """Take one event. The actions are `SendCall`, `Reply`, `Refuse`, `Notify`, and those of gossip."""
        match event:
            case JournalChanged():
                self._gather(now)
                return self._member_event(event, now)
            case TimerFired():
                return self._tick(now)
            case RequestCancelled(token):
                self._long_polls.pop(token, None)
                self._wants_links.discard(token)
                self._poll_ends.set(token, NEVER)
                return []
            case RequestReceived(token, message):
                return self._requested(event, token, message, now)
            case CallAnswered(tag, _) | CallFailed(tag):
                return self._member_event(event, now) if not tag.owner else self._follower_event(event, now)
            case Stopping():
                self._stopping = True
                return self._answer_long_polls(now, everyone=True) + self._member_event(event, now)
            case _:
                return self._member_event(event, now)

    def _tick(self, now: float) -> list[Action]:
        are_due = now >= self._gather_until
        if are_due:
            self._gather_until = NEVER
            self._count_round(now)
        actions = self._answer_long_polls(now, everyone=are_due)
        owners = self._alarms.due(now)
        owner = ""
        try:
            while owners:
                owner = owners.pop(0)
                if not owner:
                    actions += self._member_event(TimerFired(), now)
                elif (follower := self._followers.get(owner)) is not None:
                    actions += self._perform(owner, follower.handle(TimerFired(), now), now)
        except Exception:
            # The other parts get their event a moment later, and this one gets its next.
            self._alarms.set(owner, now + TICK_RETRY_S)
            for other in owners:
                self._alarms.set(other, now)
            raise
        return actions

    # --- this node's journal -------------------------------------------------------------------------------------

    def _requested(self, event: RequestReceived, token: int, message: object, now: float) -> list[Action]:
        if self._stopping:
            return [Refuse(token, "this node is stopping")]
        if isinstance(message, (MeshPing, Leave)):
            return self._member_event(event, now)
        wants_links = isinstance(message, LinksRequest)
        message = message.request if isinstance(message, LinksRequest) else message
        assert isinstance(message, JournalRequest)
        if self.publisher is None:
            return [Refuse(token, "this process has no journal")]
        try:
            answer = self.publisher.answer(message, now)
        except ProtocolError as error:
            return [Refuse(token, str(error))]
        next_at = self._next_round_at(message.seq, now) if isinstance(message, EntriesRequest) else now
        few = isinstance(answer, Entries) and len(answer.packed.keys) < FOLLOW_GATHER_ENTRIES * KEY_BYTES
        if (answer is None or (few and now < next_at)) and len(self._long_polls) < LONG_POLLS_MAX:
            assert isinstance(message, EntriesRequest)
            self._long_polls[token] = message
            if wants_links:
                self._wants_links.add(token)
            self._poll_ends.set(token, now + (SLOW_POLL_S if isinstance(message, SlowEntriesRequest) else LONG_POLL_S))
            if answer is not None:
                self._gather_until = min(self._gather_until, next_at)
            return []
        if answer is None:
            return [Reply(token, self.publisher.nothing_new())]
        self._count_round(now)
        return [Reply(token, self.publisher.with_links(answer) if wants_links else answer)]

    def _gather(self, now: float) -> None:
        """Answer the long polls soon after the first change, then at intervals while changes go on."""
        if self._long_polls:
            request = next(iter(self._long_polls.values()))
            gathered_at = now + min(ANSWER_DELAY_PER_FOLLOWER_S * len(self._long_polls), ANSWER_DELAY_S_MAX)
            self._gather_until = min(self._gather_until, max(gathered_at, self._next_round_at(request.seq, now)))

    def _next_round_at(self, seq: int, now: float) -> float:
        """When a follower may get the entries after `seq`. Evictions alone wait: in a full arena they precede each put,
        and would use up the round that its chunks need."""
        if self._journal is not None and self._journal.admitted_seq <= seq:
            return now + ANSWER_INTERVAL_S
        rounds, interval_s = self._bucket()
        return self._refilled_at - (rounds - 1) * interval_s

    def _count_round(self, now: float) -> None:
        rounds, interval_s = self._bucket()
        self._refilled_at = min(max(self._refilled_at, now) + interval_s, now + rounds * interval_s)

    def _bucket(self) -> tuple[int, float]:
        """The rounds that may follow each other at once, and the time in which one is refilled."""
        followers = max(len(self._long_polls), len(self._followers), 1)  # the nodes that it follows also follow it
        return max(QUICK_ANSWERS // followers, 1), min(followers / QUICK_ANSWERS, ANSWER_INTERVAL_S)

    def _answer_long_polls(self, now: float, *, everyone: bool) -> list[Action]:
        """Answer the long polls that end now, or all of them."""
        actions: list[Action] = []
        for token in list(self._long_polls) if everyone else self._poll_ends.due(now):
            assert self.publisher is not None
            request = self._long_polls.pop(token)
            self._poll_ends.set(token, NEVER)
            answer = self.publisher.answer(request, now) or self.publisher.nothing_new()
            actions.append(Reply(token, self.publisher.with_links(answer) if token in self._wants_links else answer))
            self._wants_links.discard(token)
        return actions

    # --- members and followers -----------------------------------------------------------------------------------

    def _member_event(self, event: Event, now: float) -> list[Action]:
        return self._perform("", self.membership.handle(event, now), now)

    def _follower_event(self, event: CallAnswered | CallFailed, now: float) -> list[Action]:
        name = event.tag.owner
        follower = self._followers.get(name)
        if follower is None:
            return []
        wanted = follower.handle(event, now)
        if isinstance(event, CallFailed) or isinstance(event.message, Busy) or follower.mode is Mode.FOLLOW:
            self._snapshots.reading.discard(name)
        replica = self.map.replica(name)
        assert replica is not None
        if replica.refused:
            self._omit(name, follower.head)
            wanted = []
        actions = self._perform(name, wanted, now)
        if isinstance(event, CallAnswered) and follower.heard_at == now:
            actions += self._member_event(MemberSeen(name, replica.epoch), now)
        return actions

    def _perform(self, owner: str, wanted: list[Action], now: float) -> list[Action]:
        """Set alarms, add addresses to the calls of followers, and start and stop followers. Returns the other
        actions."""
        actions: list[Action] = []
        for action in wanted:
            match action:
                case SetTimer(at):
                    self._alarms.set(owner, at)
                case CallFollowedNode() if self._is_large_snapshot(owner):
                    self._snapshots.waiting[owner] = action
                case CallFollowedNode():
                    self._snapshots.waiting.pop(owner, None)  # the node has restarted
                    actions += self._send(action)
                case Notify(event):
                    actions.append(action)
                    actions += self._on_member(event, now)
                    if self.map.omitted:
                        actions += self._follow_omitted(now)
                case _:
                    actions.append(action)
        while (call := self._snapshots.take()) is not None:
            if self._room(self._snapshots.reading) < 0:
                self._omit(call.tag.owner, self._followers[call.tag.owner].head)
            else:
                actions += self._send(call)
        return actions

    def _is_large_snapshot(self, name: str) -> bool:
        """Whether the next request to this node begins one."""
        follower = self._followers[name]
        is_large = follower.mode is not Mode.FOLLOW and follower.missing > SMALL_SNAPSHOT_COPIES
        return is_large and name not in self._snapshots.reading

    def _send(self, call: CallFollowedNode) -> list[Action]:
        member = self.membership.member(call.tag.owner)
        if member is None:
            return []
        message = call.message
        if isinstance(message, EntriesRequest | SnapshotRequest) and member.has_feature(SETS_FEATURE):
            message = LinksRequest(message)
        return [SendCall(call.tag, member.address, message, call.timeout_s)]

    def _on_member(self, event: object, now: float) -> list[Action]:
        match event:
            case MemberFailed(member) | MemberLeft(member):
                self._unfollow(member.name)
            case MemberJoined(member) | MemberChanged(member) if member.head is None:
                self._unfollow(member.name)
            case HeadReceived(name, head) if name in self._omitted_heads:
                known = self._omitted_heads[name]
                self._omitted_heads[name] = newer(known, head) if known.epoch == head.epoch else head
            case HeadReceived(name, head):
                return self._follow(name, head, now)
        return []

    def _follow(self, name: str, head: Head, now: float) -> list[Action]:
        member = self.membership.member(name)
        if member is None or member.state not in (MemberState.ALIVE, MemberState.SUSPECT) or self._stopping:
            return []
        follower = self._followers.get(name)
        if follower is not None and head.epoch < follower.head_epoch:
            # The node has restarted with its clock set back, so its new epoch is smaller. A follower ignores smaller
            # epochs, and would keep the chunks of the old start for ever. So a new follower begins.
            self._unfollow(name)
            follower = None
        if follower is None and head.count > max(self._room(self._snapshots.reading), 0):
            self._omit(name, head)
            return []
        if follower is None:
            self._omitted_heads.pop(name, None)
            follower = self._followers[name] = Follower(
                name,
                self._own_name,
                self.map.open(name),
                numbers=self._numbers,
                random=self._random.random,
                counters=self.follower_counters,
                next_poll_at=self._pacer.next_at,
            )
        follower.polls_slowly = member.has_feature(SLOW_POLL_FEATURE)
        return self._perform(name, follower.handle(HeadReceived(name, head), now), now)

    def _room(self, unread: Iterable[str]) -> int:
        """Copies that a further node may have, beside those that the map still lacks of these nodes."""
        spare = (self.map.room + self.map.entries) // MAP_SPARE_SHARE
        return self.map.room - spare - sum(self._followers[name].missing for name in unread)

    def _distance_s(self, name: str) -> float:
        """The round trip to a member; infinite before it was measured."""
        member = self.membership.member(name)
        return math.inf if member is None or member.rtt_s is None else member.rtt_s

    def _follow_omitted(self, now: float) -> list[Action]:
        """Follow the nearest omitted nodes again, as far as they fit."""
        actions: list[Action] = []
        room = max(self._room(self._followers), 0)
        fitting = {name: head for name, head in self._omitted_heads.items() if head.count <= room}
        for name in sorted(fitting, key=self._distance_s):
            if fitting[name].count <= room:
                room -= fitting[name].count
                actions += self._follow(name, fitting[name], now)
        return actions

    def missing_for_room(self) -> int:
        """Copies that a full map lacks."""
        followed = sum(follower.missing for follower in self._followers.values())
        return followed + sum(head.count for head in self._omitted_heads.values())

    def _omit(self, name: str, head: Head) -> None:
        self._unfollow(name)
        self.map.omitted.add(name)
        self._omitted_heads[name] = head

    def _unfollow(self, name: str) -> None:
        self.map.omitted.discard(name)
        self._omitted_heads.pop(name, None)
        self._snapshots.remove(name)
        if self._followers.pop(name, None) is not None:
            self._alarms.set(name, NEVER)
            self.map.drop(name)
