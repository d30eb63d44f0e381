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
    kinds,
    meta,
    told,
)
from tests.discovery.swim.support import of, only, sent

# --- members ---------------------------------------------------------------------------------------------------------


def test_member_fields_come_from_node_metadata():
    side = GossipDriver()
    joined = only(
        [one for one in side.hear(alive(said=meta(facts={"host": "h", "gpus": "2"}))) if type(one) is MemberJoined]
    )
    assert isinstance(joined, MemberJoined)
    member = joined.member
    assert (member.name, member.role, member.state) == ("b", "agent", MemberState.ALIVE)
    assert (member.address, member.gossip_address) == ("10.0.0.2:7000", "10.0.0.2:7946")
    assert (member.epoch, member.incarnation, member.public_key) == (5, 1, b"k" * 32)
    assert member.meta == {"host": "h", "gpus": "2"}
    assert (member.last_seen, member.rtt_s) == (side.now, None)
    assert side.membership.member("b") == member
    assert side.membership.members() == [member]


def test_membership_excludes_own_node():
    side = GossipDriver()
    assert side.membership.members() == []
    for name in ("a", "nobody"):
        assert side.membership.member(name) is None
        assert side.membership.reach(name) is None


def test_own_meta_encodes_role_port_and_epoch():
    side = GossipDriver()
    assert side.membership.swim.own.meta == NodeMeta("agent", 7000, 5_000_000).encode()


def test_initial_incarnation_is_derived_from_the_process_start_time():
    """Epochs are milliseconds; what a name's earlier starts had to refute made their incarnations a little larger."""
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
    side = GossipDriver()
    side.hear(alive(place=Endpoint(ip, 7946)))
    member = side.membership.member("b")
    assert member is not None
    assert (member.address, member.gossip_address) == (address, gossip_address)


def test_member_state_changes_emit_membership_events():
    side = GossipDriver()
    lives = [
        (alive(), [MemberJoined, HeadReceived], MemberState.ALIVE),
        (Suspect(1, "b", "c"), [MemberChanged], MemberState.SUSPECT),
        (alive(incarnation=2), [MemberChanged], MemberState.ALIVE),
        (alive(incarnation=3, said=meta(facts={"host": "h"})), [MemberChanged, HeadReceived], MemberState.ALIVE),
        (Dead(3, "b", "c"), [MemberFailed], MemberState.FAILED),
        (alive(incarnation=4), [MemberJoined, HeadReceived], MemberState.ALIVE),
        (Dead(4, "b", "b"), [MemberLeft], MemberState.LEFT),
        (alive(incarnation=5, epoch=6), [MemberJoined, HeadReceived], MemberState.ALIVE),
        (alive(incarnation=1, epoch=7, place=ELSEWHERE), [MemberChanged, HeadReceived], MemberState.ALIVE),
    ]
    for message, expected, state in lives:
        found = side.hear(message)
        assert kinds(found) == expected
        member = side.membership.member("b")
        assert member is not None
        assert member.state == state
        reached = (member.address, None) if state is MemberState.ALIVE else None
        assert side.membership.reach("b") == reached
        assert isinstance(found[0], MemberJoined | MemberChanged | MemberFailed | MemberLeft)
        assert found[0].member == member


def test_controller_member_has_no_journal_head():
    side = GossipDriver()
    assert kinds(side.hear(alive(said=meta("controller")))) == [MemberJoined]
    assert kinds(side.hear(told(head()))) == [HeadReceived], "but what it tells is passed on"
    member = side.membership.member("b")
    assert member is not None
    assert (member.role, member.head) == ("controller", None)


def test_member_seen_event_updates_last_seen_for_matching_epoch():
    side = GossipDriver()
    side.hear(alive())
    side.now += 10.0
    assert side.feed(MemberSeen("b", 4)) == side.feed(MemberSeen("nobody", 5)) == []
    assert side.membership.members()[0].last_seen == 100.0, "that was another start"
    side.feed(MemberSeen("b", 5))
    assert side.membership.members()[0].last_seen == 110.0


@pytest.mark.parametrize("message", [MeshPing(IDENTITY, None), Leave("b", 5)], ids=lambda one: type(one).__name__)
def test_gossip_node_rejects_static_membership_request_with_advice(message: MeshPing | Leave):
    refusal = only(GossipDriver().feed(RequestReceived(7, message)))
    assert isinstance(refusal, Refuse)
    assert refusal.token == 7
    assert "join with a gossip address" in refusal.reason


def test_a_member_that_moved_is_reached_at_its_new_address():
    side = GossipDriver()
    side.hear(alive())
    assert kinds(side.hear(alive(place=ELSEWHERE, said=meta(moves=1)))) == [MemberChanged, HeadReceived]
    assert side.membership.reach("b") == ("10.0.0.3:7000", None)
    assert side.hear(alive()) == [], "that was said before"
    assert side.membership.reach("b") == ("10.0.0.3:7000", None)


def test_address_change_does_not_cancel_leave():
    side = GossipDriver()
    side.hear(alive())
    side.feed(Stopping())
    done = side.feed(AddressChanged(ELSEWHERE.ip)) + side.run(1.0)
    assert side.membership.swim.own.name not in {word.node for _, word in sent(done, Alive)}


def test_address_change_is_broadcast_and_triggers_push_pull():
    side = GossipDriver()
    side.hear(alive())
    side.run(1.0)
    before = side.membership.swim.own.alive()
    done = side.feed(AddressChanged(ELSEWHERE.ip)) + side.run(1.0)
    word = side.membership.swim.own.alive()
    assert (word.endpoint, word.incarnation) == (Endpoint(ELSEWHERE.ip, 7946), before.incarnation + 1)
    assert decode_meta(word.meta) == replace(decode_meta(before.meta), moves=1)
    assert (THERE, word) in sent(done, Alive)
    assert [exchange.target for exchange in of(done, StartPushPull)] == [THERE]
    assert side.hear(before) == [], "its own old address is no conflict"


def test_name_conflict_is_reported_once_with_both_addresses():
    side = GossipDriver()
    side.hear(alive())
    conflict = Conflict("b", "10.0.0.2:7946", "10.0.0.3:7946")
    assert side.hear(alive(incarnation=9, place=ELSEWHERE)) == [conflict]
    assert side.hear(alive(incarnation=9, place=ELSEWHERE)) == []
    assert side.membership.conflicts() == [conflict]
    own = Conflict("a", "10.0.0.1:7946", "10.0.0.3:7946")
    assert side.hear(alive("a", 1 << 20, ELSEWHERE, epoch=6_000_000)) == [own]
    assert side.membership.conflicts() == [conflict, own]
    side.hear(Dead(9, "b", "b"))
    assert side.membership.conflicts() == [own], "one of the two has ended"


def test_conflict_table_is_bounded_and_evicts_oldest():
    side = GossipDriver()
    side.hear(alive())
    for port in range(1, CONFLICTS_MAX + 11):
        side.hear(alive(incarnation=9, place=Endpoint(ELSEWHERE.ip, port)))
    found = side.membership.conflicts()
    assert len(found) == CONFLICTS_MAX
    assert found[0].other_address == "10.0.0.3:11"
    assert side.membership.swim.counters.conflicts == CONFLICTS_MAX + 10


# --- metas of others -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("said", "role", "tags"),
    [
        (SERF_META, "web", {"role": "web", "dc": "east"}),
        (b"\xff\x81\xa4role\xa5agent", "serf", {"role": "agent"}),
        (b"", "serf", {}),
        (b"consul", "consul", {"role": "consul"}),
        (b"\xff\xc1 no msgpack", "serf", {}),
    ],
)
def test_non_kvmesh_member_is_listed_but_has_no_journal_to_replicate(said: bytes, role: str, tags: dict[str, str]):
    side = GossipDriver()
    assert kinds(side.hear(alive(said=said))) == [MemberJoined]
    member = only(side.membership.members())
    assert (member.role, member.epoch, member.protocol_version, member.head) == (role, 0, 0, None)
    assert member.address == member.gossip_address == "10.0.0.2:7946"
    assert member.meta == tags
    assert side.membership.reach("b") is None
    assert side.membership.counters.malformed == 0


def test_member_with_invalid_kvmesh_metadata_is_counted_and_listed():
    side = GossipDriver()
    broken = meta().replace(b"mesh_port\xa47000", b"mesh_port\xa470z0")
    assert kinds(side.hear(alive(said=broken))) == [MemberJoined]
    assert side.membership.counters.malformed == 1
    side.hear(Suspect(1, "b", "c"), alive(incarnation=2, said=broken))
    assert side.membership.counters.malformed == 1, "once for each meta that is told"
    assert only(side.membership.members()).role == "serf"
    assert kinds(side.hear(alive(incarnation=3))) == [MemberChanged, HeadReceived]
    assert only(side.membership.members()).role == "agent"


# --- heads -----------------------------------------------------------------------------------------------------------


def test_member_join_emits_placeholder_head_to_start_journal_replication():
    found = GossipDriver().hear(alive())
    assert kinds(found) == [MemberJoined, HeadReceived], "first the member, then its head"
    assert found[1] == HeadReceived("b", Head(node_id("b"), 5, 0, 0, 0))


def test_newer_journal_head_is_reported_and_rebroadcast():
    side = GossipDriver()
    side.hear(alive())
    side.heads_gossiped()
    assert side.hear(told(head(seq=3))) == [HeadReceived("b", head(seq=3))]
    assert side.heads_gossiped() == {head(seq=3)}
    assert side.membership.counters.heads_taken == 1
    member = only(side.membership.members())
    assert (member.head, member.head_at) == (head(seq=3), side.now - 3.0)
    for older in (head(seq=3), head(seq=2), head(seq=9, epoch=4)):
        assert side.hear(told(older)) == []
        assert side.heads_gossiped() == set()
    assert side.hear(told(head(seq=4))) == [HeadReceived("b", head(seq=4))]


def test_journal_head_of_unknown_node_is_ignored():
    side = GossipDriver()
    side.heads_gossiped()
    assert side.hear(told(head("nobody"))) == []
    assert side.heads_gossiped() == set()
    assert side.membership.counters.heads_taken == 0


def test_gossip_cannot_override_a_nodes_own_journal_head():
    side = GossipDriver()
    side.hear(alive())
    side.heads_gossiped()
    side.hear(told(head("a", seq=99, epoch=9_000_000)))
    assert side.heads_gossiped() == set()
    assert Head(node_id("a"), 5_000_000, 0, 0, 1) in unpack_heads(decode_state(side.pull().user_state).own)


def test_journal_head_from_new_epoch_is_deferred_until_peer_restart_is_seen():
    side = GossipDriver()
    side.hear(alive())
    assert side.hear(told(head(seq=3, epoch=6))) == []
    assert only(side.membership.members()).head == Head(node_id("b"), 5, 0, 0, 0)
    found = side.hear(alive(incarnation=2, epoch=6))
    assert kinds(found) == [MemberChanged, HeadReceived]
    assert found[1] == HeadReceived("b", head(seq=3, epoch=6))


def test_journal_heads_are_accepted_after_peer_restarts_with_clock_set_back():
    side = GossipDriver()
    side.hear(alive(), told(head(seq=3)))
    assert kinds(side.hear(alive(incarnation=2, epoch=4))) == [MemberChanged, HeadReceived]
    assert side.hear(told(head(seq=1, epoch=4))) == [HeadReceived("b", head(seq=1, epoch=4))]
    assert side.hear(told(head(seq=4))) == []


def test_journal_heads_of_dead_member_are_ignored():
    side = GossipDriver()
    side.hear(alive(), told(head(seq=3)))
    side.hear(Dead(1, "b", "c"))
    assert side.hear(told(head(seq=4))) == []
    found = side.hear(alive(incarnation=2))
    assert found[1] == HeadReceived("b", Head(node_id("b"), 5, 0, 0, 0)), "whoever follows it asks anew"


def test_malformed_journal_heads_and_push_pull_states_are_counted():
    side = GossipDriver()
    side.hear(alive(), UserMessage(HEAD_PREFIX + bytes(47)), UserMessage(HEAD_PREFIX))
    assert side.membership.counters.malformed == 2
    side.pull(encode_state(1, bytes(47)))
    side.pull(b"\x02 no msgpack")
    side.pull(b"another application's")
    assert side.membership.counters.malformed == 5


def test_own_head_is_broadcast_at_startup_and_on_journal_change():
    side = GossipDriver()
    side.hear(alive())
    assert side.heads_gossiped() == {Head(node_id("a"), 5_000_000, 0, 0, 1)}
    side.seq = 1
    side.feed(JournalChanged())
    assert side.heads_gossiped() == {Head(node_id("a"), 5_000_000, 1, 1, 1)}
    assert side.heads_gossiped(10.0) == set()
    assert side.membership.counters.heads_told == 2


def test_journal_head_broadcasts_are_throttled_and_the_final_head_is_sent():
    side = GossipDriver()
    side.hear(alive())
    for _ in range(305):
        side.seq += 1
        side.feed(JournalChanged())
        side.run(0.01)
    assert 4 <= side.membership.counters.heads_told <= 5
    assert Head(node_id("a"), 5_000_000, 305, 305, 1) in side.heads_gossiped()
    assert side.membership.counters.heads_told == 5


@pytest.mark.parametrize("now", [1.3436424411240122, 7.887233511355132, 7.705231398308006, 1.151024984279273])
def test_journal_head_broadcast_timer_fires_despite_float_rounding(now: float):
    """At these times, (now + interval) - now is a little less than the interval."""
    assert (now + HEAD_INTERVAL_S) - now < HEAD_INTERVAL_S
    side = GossipDriver(now=now)
    side.feed(JournalChanged())
    side.run(HEAD_INTERVAL_S)
    assert side.membership.counters.heads_told == 2


def test_first_journal_head_after_startup_is_broadcast_at_once():
    side = GossipDriver(journal=False)
    side.hear(alive())
    side.run(5.0)
    late = Head(node_id("a"), 5_000_000, 1, 1, 1)
    side.membership._head = lambda: late
    side.feed(JournalChanged())
    assert side.membership.counters.heads_told == 1
    side.run(0.1)
    assert late in side.heads_gossiped()


def test_node_without_journal_gossips_no_head():
    side = GossipDriver(journal=False)
    side.hear(alive())
    side.feed(JournalChanged())
    assert side.heads_gossiped() == set()
    assert decode_state(side.pull().user_state).own == b""


def test_push_pull_carries_journal_heads_of_all_live_members():
    side = GossipDriver()
    side.hear(alive(), alive("c", place=ELSEWHERE), told(head("b", 3)), told(head("c", 4)))
    own = Head(node_id("a"), 5_000_000, 0, 0, 1)
    assert set(unpack_heads(decode_state(side.pull().user_state).own)) == {head("b", 3), head("c", 4), own}
    side.hear(Dead(1, "c", "c"))
    assert set(unpack_heads(decode_state(side.pull().user_state).own)) == {head("b", 3), own}


def test_journal_heads_from_push_pull_are_stored_but_not_rebroadcast():
    side = GossipDriver()
    side.hear(alive(), alive("c", place=ELSEWHERE), told(head("c", 4)))
    side.heads_gossiped()
    state = encode_state(1, pack_heads([head("b", 3), head("c", 2), head("nobody", 5)]))
    actions = side.feed(PushPullReceived(1, THERE, PushPull(False, (), state)))
    assert events(actions) == [HeadReceived("b", head("b", 3))]
    assert side.heads_gossiped() == set()


def test_push_pull_merges_members_before_their_journal_heads():
    side = GossipDriver()
    peer = GossipDriver()
    peer.hear(alive(), told(head(seq=8)))
    actions = side.feed(PushPullReceived(1, THERE, peer.pull()))
    found = events(actions)
    assert kinds(found) == [MemberJoined, HeadReceived, HeadReceived]
    assert found[2] == HeadReceived("b", head(seq=8))
