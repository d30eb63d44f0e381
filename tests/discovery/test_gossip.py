"""The membership layer on top of SWIM: member records, and gossiping of journal heads (digests of a node's journal)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvmesh.discovery.events import (
    JournalChanged,
    MemberSeen,
    Refuse,
    RequestReceived,
    Stopping,
)
from kvmesh.discovery.gossip.head_table import pack_heads, unpack_heads
from kvmesh.discovery.gossip.membership import HEAD_INTERVAL_S, HEAD_PREFIX
from kvmesh.discovery.gossip.meta import NodeMeta, decode_meta
from kvmesh.discovery.gossip.serf import decode_state, encode_state
from kvmesh.discovery.gossip.swim.events import AddressChanged, PushPullReceived, StartPushPull
from kvmesh.discovery.gossip.wire.messages import Alive, Dead, Endpoint, PushPull, Suspect, UserMessage
from kvmesh.discovery.head import Head, node_id
from kvmesh.discovery.membership import (
    CONFLICTS_MAX,
    Conflict,
    HeadReceived,
    MemberChanged,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberState,
)
from kvmesh.discovery.messages import Leave, MeshPing
from tests.discovery.gossip_driver import (
    ELSEWHERE,
    IDENTITY,
    SERF_META,
    THERE,
    GossipDriver,
    alive,
    events,
    head,
    head_message,
    kinds,
    meta,
)
from tests.discovery.swim.support import of, only, sent

# --- members ---------------------------------------------------------------------------------------------------------


def test_member_fields_come_from_node_metadata():
    driver = GossipDriver()
    joined = only(
        [
            event
            for event in driver.hear(alive(raw_meta=meta(facts={"host": "h", "gpus": "2"})))
            if type(event) is MemberJoined
        ]
    )
    assert isinstance(joined, MemberJoined)
    member = joined.member
    assert (member.name, member.role, member.state) == ("b", "agent", MemberState.ALIVE)
    assert (member.address, member.gossip_address) == ("10.0.0.2:7000", "10.0.0.2:7946")
    assert (member.epoch, member.incarnation, member.public_key) == (5, 1, b"k" * 32)
    assert member.meta == {"host": "h", "gpus": "2"}
    assert (member.last_seen, member.rtt_s) == (driver.now, None)
    assert driver.membership.member("b") == member
    assert driver.membership.members() == [member]


def test_membership_excludes_own_node():
    driver = GossipDriver()
    assert driver.membership.members() == []
    for name in ("a", "nobody"):
        assert driver.membership.member(name) is None
        assert driver.membership.reach(name) is None


def test_own_meta_encodes_role_port_and_epoch():
    driver = GossipDriver()
    assert driver.membership.swim.own.meta == NodeMeta("agent", 7000, 5_000_000).encode()


def test_initial_incarnation_is_derived_from_the_process_start_time():
    """The incarnation is the epoch in seconds, which normally exceeds what earlier runs reached by refutations."""
    assert GossipDriver().membership.swim.own.incarnation == 5000


@pytest.mark.parametrize(
    ("ip", "address", "gossip_address"),
    [
        (bytes([10, 0, 0, 2]), "10.0.0.2:7000", "10.0.0.2:7946"),
        (bytes(10) + b"\xff\xff" + bytes([10, 0, 0, 2]), "10.0.0.2:7000", "10.0.0.2:7946"),
        (bytes(15) + b"\x01", "[::1]:7000", "[::1]:7946"),
    ],
)
def test_member_addresses_are_formatted_as_host_and_port(ip: bytes, address: str, gossip_address: str):
    driver = GossipDriver()
    driver.hear(alive(endpoint=Endpoint(ip, 7946)))
    member = driver.membership.member("b")
    assert member is not None
    assert (member.address, member.gossip_address) == (address, gossip_address)


def test_member_state_changes_emit_membership_events():
    driver = GossipDriver()
    lives = [
        (alive(), [MemberJoined, HeadReceived], MemberState.ALIVE),
        (Suspect(1, "b", "c"), [MemberChanged], MemberState.SUSPECT),
        (alive(incarnation=2), [MemberChanged], MemberState.ALIVE),
        (alive(incarnation=3, raw_meta=meta(facts={"host": "h"})), [MemberChanged, HeadReceived], MemberState.ALIVE),
        (Dead(3, "b", "c"), [MemberFailed], MemberState.FAILED),
        (alive(incarnation=4), [MemberJoined, HeadReceived], MemberState.ALIVE),
        (Dead(4, "b", "b"), [MemberLeft], MemberState.LEFT),
        (alive(incarnation=5, epoch=6), [MemberJoined, HeadReceived], MemberState.ALIVE),
        (alive(incarnation=1, epoch=7, endpoint=ELSEWHERE), [MemberChanged, HeadReceived], MemberState.ALIVE),
    ]
    for message, expected, state in lives:
        found = driver.hear(message)
        assert kinds(found) == expected
        member = driver.membership.member("b")
        assert member is not None
        assert member.state == state
        reached = (member.address, None) if state is MemberState.ALIVE else None
        assert driver.membership.reach("b") == reached
        assert isinstance(found[0], MemberJoined | MemberChanged | MemberFailed | MemberLeft)
        assert found[0].member == member


def test_controller_member_has_no_journal_head():
    driver = GossipDriver()
    assert kinds(driver.hear(alive(raw_meta=meta("controller")))) == [MemberJoined]
    assert kinds(driver.hear(head_message(head()))) == [HeadReceived], "but what it tells is passed on"
    member = driver.membership.member("b")
    assert member is not None
    assert (member.role, member.head) == ("controller", None)


def test_member_seen_event_updates_last_seen_for_matching_epoch():
    driver = GossipDriver()
    driver.hear(alive())
    driver.now += 10.0
    assert driver.feed(MemberSeen("b", 4)) == driver.feed(MemberSeen("nobody", 5)) == []
    assert driver.membership.members()[0].last_seen == 100.0, "that was another start"
    driver.feed(MemberSeen("b", 5))
    assert driver.membership.members()[0].last_seen == 110.0


@pytest.mark.parametrize(
    "message", [MeshPing(IDENTITY, None), Leave("b", 5)], ids=lambda message: type(message).__name__
)
def test_gossip_node_rejects_static_membership_request_with_advice(message: MeshPing | Leave):
    refusal = only(GossipDriver().feed(RequestReceived(7, message)))
    assert isinstance(refusal, Refuse)
    assert refusal.token == 7
    assert "join with a gossip address" in refusal.reason


def test_a_member_that_moved_is_reached_at_its_new_address():
    driver = GossipDriver()
    driver.hear(alive())
    assert kinds(driver.hear(alive(endpoint=ELSEWHERE, raw_meta=meta(moves=1)))) == [MemberChanged, HeadReceived]
    assert driver.membership.reach("b") == ("10.0.0.3:7000", None)
    assert driver.hear(alive()) == [], "that was said before"
    assert driver.membership.reach("b") == ("10.0.0.3:7000", None)


def test_address_change_does_not_cancel_leave():
    driver = GossipDriver()
    driver.hear(alive())
    driver.feed(Stopping())
    done = driver.feed(AddressChanged(ELSEWHERE.ip)) + driver.run(1.0)
    assert driver.membership.swim.own.name not in {word.node for _, word in sent(done, Alive)}


def test_address_change_is_broadcast_and_triggers_push_pull():
    driver = GossipDriver()
    driver.hear(alive())
    driver.run(1.0)
    before = driver.membership.swim.own.alive()
    done = driver.feed(AddressChanged(ELSEWHERE.ip)) + driver.run(1.0)
    word = driver.membership.swim.own.alive()
    assert (word.endpoint, word.incarnation) == (Endpoint(ELSEWHERE.ip, 7946), before.incarnation + 1)
    assert decode_meta(word.meta) == replace(decode_meta(before.meta), moves=1)
    assert (THERE, word) in sent(done, Alive)
    assert [exchange.target for exchange in of(done, StartPushPull)] == [THERE]
    assert driver.hear(before) == [], "its own old address is no conflict"


def test_name_conflict_is_reported_once_with_both_addresses():
    driver = GossipDriver()
    driver.hear(alive())
    conflict = Conflict("b", "10.0.0.2:7946", "10.0.0.3:7946")
    assert driver.hear(alive(incarnation=9, endpoint=ELSEWHERE)) == [conflict]
    assert driver.hear(alive(incarnation=9, endpoint=ELSEWHERE)) == []
    assert driver.membership.conflicts() == [conflict]
    own = Conflict("a", "10.0.0.1:7946", "10.0.0.3:7946")
    assert driver.hear(alive("a", 1 << 20, ELSEWHERE, epoch=6_000_000)) == [own]
    assert driver.membership.conflicts() == [conflict, own]
    driver.hear(Dead(9, "b", "b"))
    assert driver.membership.conflicts() == [own], "one of the two has ended"


def test_conflict_table_is_bounded_and_evicts_oldest():
    driver = GossipDriver()
    driver.hear(alive())
    for port in range(1, CONFLICTS_MAX + 11):
        driver.hear(alive(incarnation=9, endpoint=Endpoint(ELSEWHERE.ip, port)))
    found = driver.membership.conflicts()
    assert len(found) == CONFLICTS_MAX
    assert found[0].other_address == "10.0.0.3:11"
    assert driver.membership.swim.counters.conflicts == CONFLICTS_MAX + 10


# --- foreign and invalid metadata ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("raw_meta", "role", "tags"),
    [
        (SERF_META, "web", {"role": "web", "dc": "east"}),
        (b"\xff\x81\xa4role\xa5agent", "serf", {"role": "agent"}),
        (b"", "serf", {}),
        (b"consul", "consul", {"role": "consul"}),
        (b"\xff\xc1 no msgpack", "serf", {}),
    ],
)
def test_non_kvmesh_member_is_listed_but_has_no_journal_to_replicate(raw_meta: bytes, role: str, tags: dict[str, str]):
    driver = GossipDriver()
    assert kinds(driver.hear(alive(raw_meta=raw_meta))) == [MemberJoined]
    member = only(driver.membership.members())
    assert (member.role, member.epoch, member.protocol_version, member.head) == (role, 0, 0, None)
    assert member.address == member.gossip_address == "10.0.0.2:7946"
    assert member.meta == tags
    assert driver.membership.reach("b") is None
    assert driver.membership.counters.malformed == 0


def test_member_with_invalid_kvmesh_metadata_is_counted_and_listed():
    driver = GossipDriver()
    broken = meta().replace(b"mesh_port\xa47000", b"mesh_port\xa470z0")
    assert kinds(driver.hear(alive(raw_meta=broken))) == [MemberJoined]
    assert driver.membership.counters.malformed == 1
    driver.hear(Suspect(1, "b", "c"), alive(incarnation=2, raw_meta=broken))
    assert driver.membership.counters.malformed == 1, "once for each meta that is told"
    assert only(driver.membership.members()).role == "serf"
    assert kinds(driver.hear(alive(incarnation=3))) == [MemberChanged, HeadReceived]
    assert only(driver.membership.members()).role == "agent"


# --- heads -----------------------------------------------------------------------------------------------------------


def test_member_join_emits_placeholder_head_to_start_journal_replication():
    found = GossipDriver().hear(alive())
    assert kinds(found) == [MemberJoined, HeadReceived], "first the member, then its head"
    assert found[1] == HeadReceived("b", Head(node_id("b"), 5, 0, 0, 0))


def test_newer_journal_head_is_reported_and_rebroadcast():
    driver = GossipDriver()
    driver.hear(alive())
    driver.heads_gossiped()
    assert driver.hear(head_message(head(seq=3))) == [HeadReceived("b", head(seq=3))]
    assert driver.heads_gossiped() == {head(seq=3)}
    assert driver.membership.counters.heads_taken == 1
    member = only(driver.membership.members())
    assert (member.head, member.head_at) == (head(seq=3), driver.now - 3.0)
    for older in (head(seq=3), head(seq=2), head(seq=9, epoch=4)):
        assert driver.hear(head_message(older)) == []
        assert driver.heads_gossiped() == set()
    assert driver.hear(head_message(head(seq=4))) == [HeadReceived("b", head(seq=4))]


def test_journal_head_of_unknown_node_is_ignored():
    driver = GossipDriver()
    driver.heads_gossiped()
    assert driver.hear(head_message(head("nobody"))) == []
    assert driver.heads_gossiped() == set()
    assert driver.membership.counters.heads_taken == 0


def test_gossip_cannot_override_a_nodes_own_journal_head():
    driver = GossipDriver()
    driver.hear(alive())
    driver.heads_gossiped()
    driver.hear(head_message(head("a", seq=99, epoch=9_000_000)))
    assert driver.heads_gossiped() == set()
    assert Head(node_id("a"), 5_000_000, 0, 0, 1) in unpack_heads(decode_state(driver.pull().user_state).own)


def test_journal_head_from_new_epoch_is_deferred_until_peer_restart_is_seen():
    driver = GossipDriver()
    driver.hear(alive())
    assert driver.hear(head_message(head(seq=3, epoch=6))) == []
    assert only(driver.membership.members()).head == Head(node_id("b"), 5, 0, 0, 0)
    found = driver.hear(alive(incarnation=2, epoch=6))
    assert kinds(found) == [MemberChanged, HeadReceived]
    assert found[1] == HeadReceived("b", head(seq=3, epoch=6))


def test_journal_heads_are_accepted_after_peer_restarts_with_clock_set_back():
    driver = GossipDriver()
    driver.hear(alive(), head_message(head(seq=3)))
    assert kinds(driver.hear(alive(incarnation=2, epoch=4))) == [MemberChanged, HeadReceived]
    assert driver.hear(head_message(head(seq=1, epoch=4))) == [HeadReceived("b", head(seq=1, epoch=4))]
    assert driver.hear(head_message(head(seq=4))) == []


def test_journal_heads_of_dead_member_are_ignored():
    driver = GossipDriver()
    driver.hear(alive(), head_message(head(seq=3)))
    driver.hear(Dead(1, "b", "c"))
    assert driver.hear(head_message(head(seq=4))) == []
    found = driver.hear(alive(incarnation=2))
    assert found[1] == HeadReceived("b", Head(node_id("b"), 5, 0, 0, 0)), "whoever follows it asks anew"


def test_malformed_journal_heads_and_push_pull_states_are_counted():
    driver = GossipDriver()
    driver.hear(alive(), UserMessage(HEAD_PREFIX + bytes(47)), UserMessage(HEAD_PREFIX))
    assert driver.membership.counters.malformed == 2
    driver.pull(encode_state(1, bytes(47)))
    driver.pull(b"\x02 no msgpack")
    driver.pull(b"another application's")
    assert driver.membership.counters.malformed == 5


def test_own_head_is_broadcast_at_startup_and_on_journal_change():
    driver = GossipDriver()
    driver.hear(alive())
    assert driver.heads_gossiped() == {Head(node_id("a"), 5_000_000, 0, 0, 1)}
    driver.seq = 1
    driver.feed(JournalChanged())
    assert driver.heads_gossiped() == {Head(node_id("a"), 5_000_000, 1, 1, 1)}
    assert driver.heads_gossiped(10.0) == set()
    assert driver.membership.counters.heads_told == 2


def test_journal_head_broadcasts_are_throttled_and_the_final_head_is_sent():
    driver = GossipDriver()
    driver.hear(alive())
    for _ in range(305):
        driver.seq += 1
        driver.feed(JournalChanged())
        driver.run(0.01)
    assert 4 <= driver.membership.counters.heads_told <= 5
    assert Head(node_id("a"), 5_000_000, 305, 305, 1) in driver.heads_gossiped()
    assert driver.membership.counters.heads_told == 5


@pytest.mark.parametrize("now", [1.3436424411240122, 7.887233511355132, 7.705231398308006, 1.151024984279273])
def test_journal_head_broadcast_timer_fires_despite_float_rounding(now: float):
    """At these times, (now + interval) - now is a little less than the interval."""
    assert (now + HEAD_INTERVAL_S) - now < HEAD_INTERVAL_S
    driver = GossipDriver(now=now)
    driver.feed(JournalChanged())
    driver.run(HEAD_INTERVAL_S)
    assert driver.membership.counters.heads_told == 2


def test_first_journal_head_after_startup_is_broadcast_at_once():
    driver = GossipDriver(journal=False)
    driver.hear(alive())
    driver.run(5.0)
    late = Head(node_id("a"), 5_000_000, 1, 1, 1)
    driver.membership._head = lambda: late
    driver.feed(JournalChanged())
    assert driver.membership.counters.heads_told == 1
    driver.run(0.1)
    assert late in driver.heads_gossiped()


def test_node_without_journal_gossips_no_head():
    driver = GossipDriver(journal=False)
    driver.hear(alive())
    driver.feed(JournalChanged())
    assert driver.heads_gossiped() == set()
    assert decode_state(driver.pull().user_state).own == b""


def test_push_pull_carries_journal_heads_of_all_live_members():
    driver = GossipDriver()
    driver.hear(alive(), alive("c", endpoint=ELSEWHERE), head_message(head("b", 3)), head_message(head("c", 4)))
    own = Head(node_id("a"), 5_000_000, 0, 0, 1)
    assert set(unpack_heads(decode_state(driver.pull().user_state).own)) == {head("b", 3), head("c", 4), own}
    driver.hear(Dead(1, "c", "c"))
    assert set(unpack_heads(decode_state(driver.pull().user_state).own)) == {head("b", 3), own}


def test_journal_heads_from_push_pull_are_stored_but_not_rebroadcast():
    driver = GossipDriver()
    driver.hear(alive(), alive("c", endpoint=ELSEWHERE), head_message(head("c", 4)))
    driver.heads_gossiped()
    state = encode_state(1, pack_heads([head("b", 3), head("c", 2), head("nobody", 5)]))
    actions = driver.feed(PushPullReceived(1, THERE, PushPull(False, (), state)))
    assert events(actions) == [HeadReceived("b", head("b", 3))]
    assert driver.heads_gossiped() == set()


def test_push_pull_merges_members_before_their_journal_heads():
    driver = GossipDriver()
    peer = GossipDriver()
    peer.hear(alive(), head_message(head(seq=8)))
    actions = driver.feed(PushPullReceived(1, THERE, peer.pull()))
    found = events(actions)
    assert kinds(found) == [MemberJoined, HeadReceived, HeadReceived]
    assert found[2] == HeadReceived("b", head(seq=8))
