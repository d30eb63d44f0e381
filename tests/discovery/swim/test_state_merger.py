"""How alive, suspect and dead messages and push/pull state are merged into the local node table."""

from __future__ import annotations

import pytest

from kvmesh.discovery.gossip.swim.context import GOSSIP_NODES_MAX, NodeChange
from kvmesh.discovery.gossip.swim.events import AnswerPushPull
from kvmesh.discovery.gossip.swim.profile import KVMESH_LAN, LAN, Profile
from kvmesh.discovery.gossip.wire.messages import VERSIONS, Ack, Alive, Dead, Message, NodeState, Ping, Suspect
from kvmesh.discovery.limits import INCARNATION_MAX
from tests.discovery.swim.support import (
    ME,
    WRONG_VERSIONS,
    SwimDriver,
    accusation,
    alive,
    at,
    death,
    departure,
    of,
    only,
    pushed,
    sent,
)

ALIVE, SUSPECT, DEAD, LEFT = NodeState
SAYINGS = {"ALIVE": alive, "SUSPECT": accusation, "DEAD": death, "LEFT": departure}
"""The builder of the message that announces each state."""


def said(state: str, incarnation: int) -> Message:
    return SAYINGS[state]("n3", incarnation)


def knowing(state: str, incarnation: int = 5) -> SwimDriver:
    """Return a driver whose node table has n3 in `state` at `incarnation`."""
    driver = SwimDriver(others=4)
    driver.hear(alive("n3", incarnation))
    if state != "ALIVE":
        driver.hear(said(state, incarnation))
    assert driver.view("n3") == (incarnation, state)
    driver.drain_gossip()
    driver.app.changes.clear()
    return driver


# --- precedence ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("told", SAYINGS)
@pytest.mark.parametrize("incarnation", [4, 5, 6])
@pytest.mark.parametrize("believed", SAYINGS)
def test_update_precedence_is_by_incarnation_then_by_state(believed: str, told: str, incarnation: int):
    driver = knowing(believed)
    driver.hear(said(told, incarnation))
    order = list(SAYINGS)
    was, is_told = (5, order.index(believed)), (incarnation, order.index(told))
    number, state = max(was, is_told)
    assert driver.view("n3") == (number, order[state])
    is_news = is_told > was
    assert driver.swim.rumours == is_news, "news is passed on, and nothing else is"
    changes = [change for name, change in driver.app.changes if name == "n3"]
    assert changes == (expected_changes(believed, told) if is_news else [])


def expected_changes(believed: str, told: str) -> list[NodeChange]:
    gone = believed in ("DEAD", "LEFT")
    match told:
        case "ALIVE":
            return [NodeChange.JOINED] if gone else [NodeChange.TRUSTED] if believed == "SUSPECT" else []
        case "SUSPECT":
            return (
                [NodeChange.JOINED, NodeChange.SUSPECTED]
                if gone
                else [NodeChange.SUSPECTED]
                if believed == "ALIVE"
                else []
            )
        case "DEAD":
            return [NodeChange.FAILED] if believed != "DEAD" else []
        case _:
            return [NodeChange.LEFT] if believed != "LEFT" else []


@pytest.mark.parametrize("message", [accusation("n9"), death("n9"), departure("n9")])
def test_unknown_node_is_added_only_by_alive_message(message: Message):
    driver = SwimDriver(others=2)
    assert driver.hear(message) == []
    assert driver.view("n9") is None
    driver.pull(pushed("n9", 1, SUSPECT), pushed("n8", 1, DEAD), pushed("n7", 1, LEFT))
    assert len(driver.swim.table) == 3


def test_new_node_joins_and_is_gossiped():
    driver = SwimDriver(others=2)
    driver.app.changes.clear()
    driver.hear(alive("n9", 7))
    assert driver.view("n9") == (7, "ALIVE")
    assert driver.app.changes == [("n9", NodeChange.JOINED)]
    told = sent(driver.run(1.0), Alive)
    assert {message for _, message in told} == {alive("n9", 7)}


def test_changed_metadata_is_reported_as_update():
    driver = SwimDriver(others=2)
    driver.app.changes.clear()
    driver.hear(alive("n2", 2, meta=b"later"))
    assert driver.app.changes == [("n2", NodeChange.UPDATED)]
    assert driver.node("n2").meta == b"later"
    driver.hear(accusation("n2", 2), alive("n2", 3, meta=b"last"))
    assert driver.app.changes[1:] == [("n2", NodeChange.SUSPECTED), ("n2", NodeChange.UPDATED)]


def test_higher_incarnation_alone_is_not_reported_as_change():
    driver = SwimDriver(others=2)
    driver.app.changes.clear()
    driver.hear(alive("n2", 2))
    assert driver.app.changes == []
    assert driver.view("n2") == (2, "ALIVE")


def test_node_table_is_bounded():
    driver = SwimDriver()
    for first in range(2, GOSSIP_NODES_MAX + 10, 100):
        driver.hear(*(alive(f"n{number}") for number in range(first, first + 100)))
    assert len(driver.swim.table) == GOSSIP_NODES_MAX
    assert driver.swim.counters.refused > 0


# --- suspicion -------------------------------------------------------------------------------------------------------


def test_confirmations_shorten_suspicion_and_are_rebroadcast():
    driver = SwimDriver(others=9)  # ten nodes: a timeout of 4 to 24 s, and two confirmations expected
    driver.hear(accusation("n3", 1, "n2"))
    driver.drain_gossip()
    began_at = driver.node("n3").changed_at
    driver.hear(accusation("n3", 1, "n2"))
    assert driver.swim.rumours == 0, "the same accuser again"
    driver.hear(accusation("n3", 1, "n4"))
    assert driver.swim.rumours == 1
    driver.drain_gossip()
    driver.hear(accusation("n3", 1, "n5"))
    driver.drain_gossip()
    driver.hear(accusation("n3", 1, "n6"))
    assert driver.swim.rumours == 0, "two are enough"
    driver.run(began_at + 3.99 - driver.now, silent=[])
    assert driver.view("n3") == (1, "SUSPECT")
    driver.run(0.02, silent=[])
    assert driver.view("n3") == (1, "DEAD")
    told = sent(driver.run(1.0), Dead)
    assert {message for _, message in told} == {Dead(1, "n3", "n1")}


def test_unconfirmed_suspicion_lasts_maximum_time():
    driver = SwimDriver(others=9)
    driver.hear(accusation("n3"))
    driver.run(23.99, silent=[])
    assert driver.view("n3") == (1, "SUSPECT")
    driver.run(0.02, silent=[])
    assert driver.view("n3") == (1, "DEAD")


def test_confirmations_after_minimum_timeout_mark_suspect_dead_at_once():
    driver = SwimDriver(others=9)
    driver.hear(accusation("n3"))
    driver.run(10.0, silent=[])
    driver.hear(accusation("n3", 1, "n4"), accusation("n3", 1, "n5"))
    driver.run(0.0, silent=[])
    assert driver.view("n3") == (1, "DEAD")
    assert driver.swim.counters.pauses == 0, "a deadline in the past is no sign that this process did not run"


def test_refuted_suspicion_does_not_mark_node_dead():
    driver = SwimDriver(others=9)
    driver.hear(accusation("n3"), alive("n3", 2))
    driver.run(10.0, silent=[])
    driver.hear(accusation("n3", 2))
    driver.run(20.0, silent=[])
    assert driver.view("n3") == (2, "SUSPECT"), "the second one lasts its own time"
    driver.run(4.1, silent=[])
    assert driver.view("n3") == (2, "DEAD")


def test_suspicion_restarts_at_higher_incarnation():
    """The suspect has refuted the previous suspicion, but the local node missed the refutation."""
    driver = SwimDriver(others=9)
    driver.hear(accusation("n3"))
    driver.app.changes.clear()
    driver.run(20.0, silent=[])
    driver.hear(accusation("n3", 2))
    assert driver.app.changes == []
    driver.run(20.0, silent=[])
    assert driver.view("n3") == (2, "SUSPECT")


# --- claims about the local node -------------------------------------------------------------------------------------


@pytest.mark.parametrize("message", [accusation("n1"), death("n1"), departure("n1")])
@pytest.mark.parametrize("incarnation", [1, 5])
def test_node_refutes_accusation_with_higher_incarnation(message: Suspect | Dead, incarnation: int):
    driver = SwimDriver(others=3)
    driver.hear(type(message)(incarnation, message.node, message.accuser))
    assert driver.view("n1") == (incarnation + 1, "ALIVE")
    assert driver.swim.counters.refutations == 1
    told = sent(driver.run(2.0), Alive)
    assert {target for target, _ in told} == {at(2), at(3), at(4)}
    assert {word for _, word in told} == {alive("n1", incarnation + 1)}
    driver.hear(message)
    assert driver.swim.counters.refutations == 1, "an old accusation is refuted already"


def test_incarnation_is_capped_at_wire_maximum():
    driver = SwimDriver(others=3)
    driver.hear(accusation("n1", INCARNATION_MAX))
    assert driver.view("n1") == (INCARNATION_MAX, "ALIVE")
    driver.run(1.0)  # gossiping the capped incarnation must not fail


def test_echo_of_own_alive_message_is_ignored():
    driver = SwimDriver(others=3)
    driver.hear(alive("n1"))
    driver.pull(pushed("n1"))
    assert (driver.swim.counters.refutations, driver.swim.rumours) == (0, 0)


@pytest.mark.parametrize(
    ("word", "incarnation"),
    [
        (alive("n1", 1, meta=b"0"), 2),  # an earlier start with the same incarnation
        (alive("n1", 1, versions=b""), 2),
        (alive("n1", 7, meta=b"0"), 8),
        (alive("n1", 7), 8),
        (alive("n1", 7, place=at(50), meta=b"0"), 8),  # an earlier start at another address
    ],
)
def test_node_refutes_wrong_alive_message_about_itself(word: Alive, incarnation: int):
    driver = SwimDriver(others=3)
    driver.hear(word)
    assert driver.view("n1") == (incarnation, "ALIVE")
    assert driver.swim.own.alive() == alive("n1", incarnation)
    assert driver.app.conflicts == []


def test_stale_alive_messages_from_before_own_restart_are_ignored():
    driver = SwimDriver(others=3)
    driver.hear(alive("n1", 0, meta=b"0"), alive("n1", 0, place=at(50), meta=b"0"))
    assert (driver.swim.counters.refutations, driver.swim.rumours, driver.app.conflicts) == (0, 0, [])


# --- one name, two processes -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("meta", [b"1", b"2", b"of another application"])
def test_another_process_with_this_nodes_name_is_a_conflict(meta: bytes):
    driver = SwimDriver(others=3)
    driver.hear(alive("n1", 9, place=at(50), meta=meta))
    assert driver.app.conflicts == [("n1", ME, at(50))]
    assert driver.swim.counters.conflicts == 1
    assert (driver.view("n1"), driver.swim.own.endpoint, driver.swim.rumours) == ((1, "ALIVE"), ME, 0)


def test_newer_process_pings_older_one_with_same_name():
    """A claim about an earlier start may be stale gossip. Only an ack from that address proves a conflict."""
    driver = SwimDriver(others=3)
    earlier = alive("n1", 9, place=at(50), meta=b"0")
    pings = [ping for place, ping in sent(driver.hear(earlier, earlier), Ping) if place == at(50)]
    assert [ping.node for ping in pings] == ["n1"]
    assert driver.app.conflicts == []
    driver.hear(Ack(pings[0].seq), source=at(50))
    assert driver.app.conflicts == [("n1", ME, at(50))]


def test_node_answering_own_ping_at_its_old_address_is_not_a_name_conflict():
    driver = SwimDriver(others=3)
    pings = sent(driver.hear(alive("n1", 9, place=at(50), meta=b"0")), Ping)
    asked = next(ping for place, ping in pings if place == at(50))
    driver.hear(asked, source=ME)
    driver.hear(Ack(asked.seq), source=at(50))
    assert driver.app.conflicts == []


def test_unresponsive_former_own_address_is_pinged_again_when_reannounced():
    driver = SwimDriver(others=3)
    for _ in range(2):
        asked = sent(driver.hear(alive("n1", 9, place=at(50), meta=b"0")), Ping)
        assert at(50) in [place for place, _ in asked]
        driver.run(driver.profile.stream_timeout_s + 1, silent=())
    assert driver.app.conflicts == []


@pytest.mark.parametrize("meta", [b"1", b"of another application"])
def test_another_process_with_a_known_name_is_a_conflict(meta: bytes):
    driver = SwimDriver(others=3)
    driver.hear(alive("n3", 9, place=at(50), meta=meta))
    assert driver.app.conflicts == [("n3", at(3), at(50))]
    assert (driver.view("n3"), driver.node("n3").endpoint, driver.swim.rumours) == ((1, "ALIVE"), at(3), 0)


@pytest.mark.parametrize("state", SAYINGS)
@pytest.mark.parametrize("incarnation", [1, 5, 9])
def test_restart_at_new_address_is_accepted_at_once(state: str, incarnation: int):
    """A restarted process does not know its previous incarnation, so any incarnation is accepted."""
    driver = knowing(state)
    driver.hear(alive("n3", incarnation, place=at(50), meta=b"2"))
    assert driver.view("n3") == (max(incarnation, 5), "ALIVE")
    assert (driver.node("n3").endpoint, driver.node("n3").meta) == (at(50), b"2")
    change = NodeChange.JOINED if state in ("DEAD", "LEFT") else NodeChange.UPDATED
    assert driver.app.changes == [("n3", change)]
    assert driver.app.conflicts == []
    assert (at(2), alive("n3", incarnation, place=at(50), meta=b"2")) in sent(driver.run(2.0), Alive)


def test_superseded_process_is_ignored_and_is_a_name_conflict_if_still_active():
    driver = knowing("ALIVE")
    driver.hear(alive("n3", 1, place=at(50), meta=b"2"))
    driver.drain_gossip()
    for incarnation in (4, 5):
        driver.hear(alive("n3", incarnation, meta=b"1"))
        assert (driver.swim.counters.stale, driver.app.conflicts) == (incarnation - 3, [])
    driver.hear(alive("n3", 6, meta=b"1"))
    assert driver.app.conflicts == [("n3", at(50), at(3))]
    assert driver.node("n3").endpoint == at(50)
    assert driver.swim.rumours == 0


@pytest.mark.parametrize(("state", "back"), [("LEFT", True), ("DEAD", True), ("ALIVE", False), ("SUSPECT", False)])
def test_process_with_older_epoch_is_accepted_once_the_newer_one_is_gone(state: str, back: bool):
    """This happens if a clock was set back before a restart, or if the newer of two same-named processes exits."""
    driver = knowing(state)
    driver.hear(alive("n3", 5, place=at(50), meta=b"0"))
    assert driver.node("n3").endpoint == at(3), "but not by what was said before"
    driver.hear(alive("n3", 6, place=at(50), meta=b"0"))
    assert (driver.node("n3").endpoint == at(50)) is back
    assert (driver.view("n3") == (6, "ALIVE")) is back


@pytest.mark.parametrize("state", ["LEFT", "DEAD"])
@pytest.mark.parametrize("incarnation", [1, 5, 9])
def test_dead_or_left_node_is_not_revived_at_new_address_with_same_epoch(state: str, incarnation: int):
    driver = knowing(state)
    driver.hear(alive("n3", incarnation, place=at(50)))
    assert driver.view("n3") == (5, state)
    assert (driver.app.conflicts, driver.swim.rumours) == ([], 0)


RECLAIM = Profile("reclaim", dead_reclaim_s=10.0)


@pytest.mark.parametrize(
    ("profile", "state", "after_s", "taken"),
    [
        (LAN, "LEFT", 0.0, True),
        (LAN, "DEAD", 1000.0, False),
        (RECLAIM, "LEFT", 0.0, True),
        (RECLAIM, "DEAD", 9.9, False),
        (RECLAIM, "DEAD", 10.1, True),
        (RECLAIM, "SUSPECT", 10.1, False),
        (RECLAIM, "ALIVE", 1000.0, False),
    ],
)
def test_name_of_non_kvmesh_node_is_reclaimed_by_memberlist_rules(
    profile: Profile, state: str, after_s: float, taken: bool
):
    """The name of a node that left is free at once. A dead node's is free after the reclaim time, if one is set."""
    driver = SwimDriver(profile, others=1)
    driver.hear(alive("n3", 5, meta=b"serf"))
    if state != "ALIVE":
        driver.hear(said(state, 5))
    driver.now += after_s
    driver.hear(alive("n3", 1, place=at(50), meta=b"serf"))
    assert (driver.node("n3").endpoint == at(50)) is taken
    assert (driver.app.conflicts == []) is (taken or state == "DEAD")


def test_restart_at_same_address_needs_higher_incarnation():
    """The restarted node learns its previous incarnation from its first push/pull."""
    driver = knowing("LEFT")
    driver.hear(alive("n3", 5, meta=b"2"))
    assert driver.view("n3") == (5, "LEFT")
    driver.hear(alive("n3", 6, meta=b"2"))
    assert driver.view("n3") == (6, "ALIVE")


# --- versions --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("versions", "speaks"),
    [
        (VERSIONS, True),
        (b"", True),  # versions unknown
        (bytes([1, 5, 2, 2, 5, 4]), True),  # Serf's default for compatibility
        (bytes([5, 7, 5, 5, 9, 5]), True),
        (bytes([0, 5, 5, 2, 5, 5]), False),
        (bytes([1, 4, 4, 2, 5, 5]), False),
        (bytes([6, 7, 6, 2, 5, 5]), False),
        (bytes([1, 7, 6, 2, 5, 5]), False),
        (bytes([1, 5, 0, 2, 5, 5]), False),
        (bytes([1, 5, 5, 2, 4, 4]), False),
        (bytes([1, 5, 5, 6, 7, 6]), False),
        (bytes([1, 5, 5, 2, 7, 6]), False),
        (bytes([1, 5, 5, 1, 5, 1]), False),
    ],
)
def test_node_with_incompatible_versions_is_rejected(versions: bytes, speaks: bool):
    driver = SwimDriver(others=2)
    driver.hear(alive("n9", versions=versions))
    assert (driver.view("n9") is not None) is speaks
    assert driver.swim.counters.incompatible == (not speaks)
    driver.hear(alive("n2", 2, versions=versions))
    assert (driver.view("n2") == (2, "ALIVE")) is speaks


# --- push/pull -------------------------------------------------------------------------------------------------------


def test_push_pull_merges_peer_state():
    driver = SwimDriver(others=4)
    driver.drain_gossip()
    driver.pull(pushed("n2", 3), pushed("n3", 1, SUSPECT), pushed("n4", 1, LEFT), pushed("n9"), state=b"heads")
    assert [driver.view(name) for name in ("n2", "n3", "n4", "n5", "n9")] == [
        (3, "ALIVE"), (1, "SUSPECT"), (1, "LEFT"), (1, "ALIVE"), (1, "ALIVE"),
    ]  # fmt: skip
    assert driver.app.states == [b"heads"]
    assert driver.swim.rumours == 4


def test_dead_node_in_push_pull_becomes_suspect_and_can_refute():
    driver = SwimDriver(others=4)
    driver.pull(pushed("n3", 1, DEAD))
    assert driver.view("n3") == (1, "SUSPECT")
    driver.hear(alive("n3", 2))
    assert driver.view("n3") == (2, "ALIVE")


@pytest.mark.parametrize("state", ["DEAD", "LEFT"])
def test_dead_entry_in_push_pull_updates_incarnation_of_dead_or_left_node(state: str):
    driver = knowing(state)
    driver.pull(pushed("n3", 5, DEAD))
    assert driver.view("n3") == (5, state)
    driver.pull(pushed("n3", 6, DEAD))
    assert driver.view("n3") == (6, "DEAD")


def test_push_pull_with_already_known_state_queues_no_broadcasts():
    driver = SwimDriver(others=4)
    driver.drain_gossip()
    driver.pull(*(pushed(f"n{number}") for number in range(2, 6)), pushed("n2", 0), pushed("n1"))
    assert (driver.swim.rumours, driver.swim.counters.refutations) == (0, 0)


def test_empty_user_state_is_not_passed_to_application():
    driver = SwimDriver()
    driver.pull()
    assert driver.app.states == []


def test_push_pull_response_refutes_suspicion_contained_in_request():
    driver = SwimDriver(others=2)
    driver.hear(accusation("n3"))
    answer = only(of(driver.pull(pushed("n1", 4, SUSPECT), pushed("n9"), token=12, join=True), AnswerPushPull))
    assert answer.token == 12
    assert answer.state.join
    assert answer.state.user_state == b"of n1"
    told = {node.name: (node.incarnation, node.state) for node in answer.state.nodes}
    assert told == {"n1": (5, ALIVE), "n2": (1, ALIVE), "n3": (1, SUSPECT), "n9": (1, ALIVE)}


def test_incompatible_versions_of_departed_node_do_not_fail_push_pull():
    driver = SwimDriver(others=2)
    assert of(driver.pull(pushed("n9", 1, LEFT, versions=WRONG_VERSIONS)), AnswerPushPull)


def test_kvmesh_profile_has_minimum_suspicion_timeout_in_small_cluster():
    driver = SwimDriver(KVMESH_LAN, others=2)
    driver.hear(accusation("n3", 1, "n2"), accusation("n3", 1, "n1"))
    suspicion = driver.node("n3").suspicion
    assert suspicion is not None
    assert suspicion.deadline - driver.now == pytest.approx(KVMESH_LAN.suspicion_min_s) == pytest.approx(3.0)
