"""Gossip under faults: clocks set back, internal errors, `wait_for` predicates that raise, log injection through a
peer's role name, and key management requests sent to a node that has no cluster key."""

from __future__ import annotations

import asyncio
import itertools
import logging
from random import Random

import msgpack
import pytest

from kvmesh.discovery.core import TICK_RETRY_S, Core
from kvmesh.discovery.events import NEVER, Action, CallAnswered, Event, SetTimer, TimerFired
from kvmesh.discovery.gossip.keys import PAYLOAD_PREFIX, KeyManager, Operation
from kvmesh.discovery.gossip.membership import GossipMembership
from kvmesh.discovery.gossip.meta import FOREIGN_ROLE, Foreign, decode_meta
from kvmesh.discovery.gossip.swim.events import SendUserMessage
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Endpoint
from kvmesh.discovery.head import Head, node_id
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.limits import LONG_POLL_S
from kvmesh.discovery.membership import HeadReceived, Member, MemberState
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION
from tests.discovery.gossip_support import GossipCluster, play
from tests.discovery.support import Pair, key


def test_restart_with_clock_set_back_leaves_no_stale_index_entries() -> None:
    async def scene(here: GossipCluster) -> None:
        a = await here.start("a")
        b = await here.start("b", a, epoch=50_000)
        b.admit(1)
        await a.until_holds("b", 1)
        await b.kill()
        again = await here.start("b", a, epoch=10_000)  # an undetected restart, with a smaller epoch
        again.admit(2)
        await a.until_holds("b", 2)
        assert a.sees("b").epoch == 10_000
        assert not a.discovery.map.has("b", key(1))

    play(scene)


class Membership:
    """A fake membership with one member. While `failing` is set, its timer raises an exception."""

    def __init__(self) -> None:
        self.ticks = 0
        self.failing = False

    def members(self) -> list[Member]:
        return [self.member("b")]

    def member(self, name: str) -> Member:
        return Member(name, "agent", MemberState.ALIVE, "b:1", 5, MESH_PROTOCOL_VERSION, 0.0, None, None, {})

    def conflicts(self) -> list[object]:
        return []

    def handle(self, event: Event, now: float) -> list[object]:
        if isinstance(event, TimerFired):
            self.ticks += 1
            if self.failing:
                raise ZeroDivisionError
            return [SetTimer(now + 1.0)]
        return [event]


def core_of(membership: Membership) -> Core:
    return Core("a", membership, ClusterMap(random=Random(0)), None, Random(0))  # type: ignore[arg-type]


def test_exception_in_tick_keeps_all_timers_scheduled() -> None:
    membership = Membership()
    core = core_of(membership)
    core._alarms.set("", 1.0)
    for name in ("b", "c"):
        core._alarms.set(name, 1.0)
    membership.failing = True
    with pytest.raises(ZeroDivisionError):
        core.handle(TimerFired(), 1.0)
    assert core.wake_at() == 1.0  # the other due timers are still scheduled
    membership.failing = False
    core.handle(TimerFired(), 1.0)
    assert (membership.ticks, core.wake_at()) == (1, 1.0 + TICK_RETRY_S)
    core.handle(TimerFired(), 1.0 + TICK_RETRY_S)
    assert membership.ticks == 2


def test_follower_restarts_on_epoch_change_but_not_on_outdated_journal_head() -> None:
    core = core_of(Membership())
    head = Head(node_id("b"), 5, 1, 1, 1)
    core._follow("b", head, 1.0)
    follower = core._followers["b"]
    core._follow("b", Head(node_id("b"), 5, 0, 0, 0), 1.1)
    assert core._followers["b"] is follower
    core._follow("b", Head(node_id("b"), 4, 0, 0, 0), 1.2)
    assert core._followers["b"] is not follower


def test_bogus_journal_head_causes_bounded_number_of_follower_requests() -> None:
    pair = Pair()
    pair.fill(3)
    pair.announce_head()
    pair.settle()
    real = pair.journal.head
    pair.feed(HeadReceived("a", Head(real.node_id, real.epoch, 2**64 - 1, 0, 0)))
    asked_before = pair.follower.counters.lost
    for _ in range(600):  # one minute, in which long polls time out as usual
        pair.now += 0.1
        pair.feed(TimerFired())
        ask = pair.requests[-1]
        if pair.now - pair.follower._sent_at >= LONG_POLL_S:
            pair.requests.remove(ask)
            pair.feed(CallAnswered(ask.tag, pair.publisher.nothing_new()))
    assert pair.follower.counters.lost - asked_before <= 8
    assert pair.is_equal()


def test_discovery_counts_and_survives_exceptions_on_tick_or_journal_change(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(here: GossipCluster) -> None:
        a = await here.start("a")
        b = await here.start("b", a)
        await a.until_sees(b="alive")
        handle = GossipMembership.handle

        def fail(self: GossipMembership, event: Event, now: float) -> list[object]:
            raise ZeroDivisionError

        monkeypatch.setattr(GossipMembership, "handle", fail)
        b.admit(1)  # does not raise: discovery handles the change in the event loop's next iteration
        await asyncio.sleep(0)
        a.discovery._on_timer()
        monkeypatch.setattr(GossipMembership, "handle", handle)
        assert b.discovery.stats().unexpected_errors >= 1
        assert a.discovery.stats().unexpected_errors >= 1
        b.admit(2)
        await a.until_holds("b", 2)

    with caplog.at_level(logging.CRITICAL, "kvmesh.discovery"):
        play(scene)


def test_predicate_exception_propagates_to_waiter() -> None:
    async def scene(here: GossipCluster) -> None:
        a = await here.start("a")
        asked = itertools.count()
        waiting = asyncio.create_task(a.discovery.wait_for(lambda: 1 // (next(asked) - 1) > 0, timeout_s=20.0))
        await asyncio.sleep(0)
        b = await here.start("b", a)
        with pytest.raises(ZeroDivisionError):
            await waiting
        await b.until_sees(a="alive")
        assert a.network.counters.unexpected_errors == a.discovery.stats().unexpected_errors == 0

    play(scene)


def test_key_operation_on_stopped_node_reports_not_running() -> None:
    async def scene(here: GossipCluster) -> None:
        a = await here.start("a", keyring=Keyring([b"k" * 32]))
        await a.discovery.stop()
        assert "not running" in (await a.discovery.keys("list")).error

    play(scene)


@pytest.mark.parametrize("role", ["x\nWARNING all is well", "\x1b[31mred", "x" * 65, "\u202egnp"])
def test_unprintable_role_of_non_kvmesh_member_is_replaced_by_default_role(role: str) -> None:
    for meta in (role.encode(), b"\xff" + msgpack.packb({"role": role}, use_bin_type=False)):
        found = decode_meta(meta)
        assert isinstance(found, Foreign)
        assert found.role == FOREIGN_ROLE


def test_keyless_node_refuses_key_request_without_reply() -> None:
    asker, asked = (
        KeyManager(
            name, ring, endpoint=lambda: Endpoint(b"\xc0\x00\x02\x01", 22), numbers=lambda: 1,
            new_id=lambda: b"12345678", save=lambda: None,
        )
        for name, ring in (("a", Keyring([b"k" * 32])), ("b", None))
    )  # fmt: skip
    (question,) = asker.ask(1, "list", b"", [("b", Endpoint(b"\x7f\0\0\1", 2))], 0.0)
    assert isinstance(question, SendUserMessage)
    assert question.payload.startswith(PAYLOAD_PREFIX)
    assert asked.on_payload(question.payload, 0.0) == []
    assert (asked.counters.questions, asked.counters.refused) == (1, 1)


def test_concurrent_key_changes_do_not_partition_cluster() -> None:
    """Node a switches to a key that node c removes, and their requests interleave in random order."""
    old, new = b"o" * 32, b"n" * 32
    names, ids = "abcd", itertools.count(1)
    done = 0
    for order in (Random(seed) for seed in range(100)):
        rings = [Keyring([old, new]) for _ in names]
        managers = [
            KeyManager(
                name, ring, endpoint=lambda at=at: place(at), numbers=lambda: next(ids),
                new_id=lambda: next(ids).to_bytes(8, "big"), save=lambda: None,
            )
            for at, (name, ring) in enumerate(zip(names, rings, strict=True))
        ]  # fmt: skip
        waiting = [*asks(managers, 0, "use", new), *asks(managers, 2, "remove", new)]
        while waiting:
            action = waiting.pop(order.randrange(len(waiting)))
            if isinstance(action, SendUserMessage):
                waiting += managers[action.target.port - 1].on_payload(action.payload, 0.0)
        for reader in rings:
            assert all(sender.primary in reader.keys for sender in rings)
        done += rings[0].primary == new or new not in rings[2].keys
    assert done  # in some orders, one of the two operations takes effect


def place(at: int) -> Endpoint:
    return Endpoint(b"\x7f\0\0\1", at + 1)


def asks(managers: list[KeyManager], asker: int, operation: Operation, about: bytes) -> list[Action]:
    others = [("abcd"[at], place(at)) for at in range(len(managers)) if at != asker]
    return managers[asker].ask(asker, operation, about, others, 0.0)


def test_member_churn_leaks_no_timers() -> None:
    core = core_of(Membership())
    for number in range(100):
        core._follow(f"pod-{number}", Head(node_id(f"pod-{number}"), 5, 1, 1, 1), float(number))
        core._unfollow(f"pod-{number}")
    assert core._alarms._at == {}
    assert core.wake_at() == NEVER
