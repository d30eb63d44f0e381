"""Push/pull (full state sync) for joining, anti-entropy and reconnecting, and the member list saved for restarts."""

from __future__ import annotations

import itertools
from dataclasses import replace

import msgspec
import pytest

from kvmesh.discovery.gossip.network.members_file import read_members_file, write_members_file
from kvmesh.discovery.gossip.swim.events import (
    AnswerPushPull,
    NamedEndpoint,
    RefusePushPull,
    ResolveSeed,
    SaveMembers,
    SeedResolved,
    SendPacket,
    SendStreamPing,
    StartPushPull,
    StreamFailed,
    StreamPingAnswered,
)
from kvmesh.discovery.gossip.swim.profile import KVMESH_LAN, LAN
from kvmesh.discovery.gossip.swim.push_pull import JOIN_DIALS_MAX, JOIN_RETRY_S_MAX, JoinFailed
from kvmesh.discovery.gossip.wire.messages import NodeState, Ping
from kvmesh.discovery.limits import MEMBERS_REMEMBERED_MAX, SEED_RETRY_S
from tests.discovery.swim.support import (
    ME,
    WRONG_VERSIONS,
    SwimDriver,
    alive,
    at,
    death,
    departure,
    notices,
    of,
    only,
    pushed,
)

SUSPECT, DEAD = NodeState.SUSPECT, NodeState.DEAD


def exchanges(driver: SwimDriver) -> list[StartPushPull]:
    return of([action for _, action in driver.done], StartPushPull)


# --- joining ---------------------------------------------------------------------------------------------------------


def test_join_resolves_every_seed_and_dials_its_addresses():
    driver = SwimDriver(seeds=["a:1", "b:2"])
    assert of([action for _, action in driver.done], ResolveSeed) == [ResolveSeed("a:1"), ResolveSeed("b:2")]
    found = of(driver.feed(SeedResolved("a:1", (at(2), ME))), StartPushPull)
    assert [exchange.target for exchange in found] == [at(2)], "and not this node itself"
    exchange = only(found)
    assert exchange.state.join
    assert [node.name for node in exchange.state.nodes] == ["n1"]
    assert exchange.timeout_s == LAN.stream_timeout_s
    driver.exchanged(exchange, pushed("n2"), pushed("n3"), state=b"heads")
    assert (driver.view("n2"), driver.view("n3")) == ((1, "ALIVE"), (1, "ALIVE"))
    assert driver.app.states == [b"heads"]
    assert driver.swim.counters.exchanges == 1


def test_join_dials_bounded_number_of_seed_addresses():
    driver = SwimDriver(seeds=["service:1"])
    driver.feed(SeedResolved("service:1", tuple(at(number) for number in range(2, 300))))
    targets = [exchange.target for exchange in exchanges(driver)]
    assert len(set(targets)) == len(targets) == JOIN_DIALS_MAX


def test_join_skips_seed_that_resolves_to_live_member():
    driver = SwimDriver(seeds=["service:1"], others=2)
    driver.done.clear()
    driver.feed(SeedResolved("service:1", (at(3), at(50))))
    assert exchanges(driver) == []
    driver.hear(death("n3"))
    driver.feed(SeedResolved("service:1", (at(3), at(50))))
    assert {exchange.target for exchange in exchanges(driver)} == {at(3), at(50)}


def test_failed_join_resolves_seeds_again_with_backoff():
    driver = SwimDriver(seeds=["a:1"])
    times = []
    for _ in range(12):
        driver.feed(SeedResolved("a:1", (), "no such name"))
        driver.run_until(
            lambda: bool(of([action for _, action in driver.done if action], ResolveSeed)[len(times) + 1 :])
        )
        times.append(driver.now)
    waits = [later - earlier for earlier, later in zip([100.0, *times], times, strict=False)]
    for number, wait_s in enumerate(waits):
        expected_s = min(2.0**number, JOIN_RETRY_S_MAX)
        assert 0.75 * expected_s <= wait_s <= 1.25 * expected_s
    told = [event for event in notices([action for _, action in driver.done]) if isinstance(event, JoinFailed)]
    assert len(told) == driver.swim.counters.joins_failed == 12
    assert told[0] == JoinFailed(("a:1: no such name",), 2.0)
    assert told[-1] == JoinFailed(("a:1: no such name",), JOIN_RETRY_S_MAX)


def test_join_failure_lists_every_attempt():
    driver = SwimDriver(seeds=["a:1", "b:2", "c:3"], known=[at(9)])
    driver.feed(StreamFailed(only(exchanges(driver)).number, "10.0.0.9:7946: no route"))
    driver.feed(SeedResolved("a:1", (), "no such name"))
    driver.feed(SeedResolved("b:2", (at(2),)))
    driver.feed(StreamFailed(exchanges(driver)[-1].number, "10.0.0.2:7946: refused"))
    driver.feed(SeedResolved("c:3", (at(3),)))
    driver.exchanged(exchanges(driver)[-1], pushed("n3", versions=WRONG_VERSIONS))
    failed = only(notices(driver.run(1.3)))
    assert isinstance(failed, JoinFailed)
    assert failed.reasons[:3] == ("10.0.0.9:7946: no route", "a:1: no such name", "b:2: 10.0.0.2:7946: refused")
    assert "n3 speaks the protocol versions 01 05 05 02 04 04" in failed.reasons[3]
    assert driver.swim.counters.exchanges_failed == 2
    assert driver.swim.counters.incompatible == 1


def test_join_failure_reports_only_errors_of_the_latest_attempt():
    driver = SwimDriver(seeds=["a:1"])
    for reason in ("no such name", "the name service is away"):
        driver.feed(SeedResolved("a:1", (), reason))
        failed = [event for event in notices(driver.run(1.3)) if isinstance(event, JoinFailed)]
        driver.run(1.3)
        driver.feed(StreamFailed(1, "of something else"))
        if failed:
            assert only(failed).reasons == (f"a:1: {reason}",)


def test_join_failure_reasons_are_bounded():
    driver = SwimDriver(seeds=[f"seed{number}:1" for number in range(200)])
    for number in range(200):
        driver.feed(SeedResolved(f"seed{number}:1", (), "no such name"))
    failed = only(notices(driver.run(1.3)))
    assert isinstance(failed, JoinFailed)
    assert len(failed.reasons) == 4 * JOIN_DIALS_MAX


def test_seed_with_pending_lookup_is_not_resolved_again():
    driver = SwimDriver(seeds=["a:1"])
    driver.run(20.0)
    assert len(of([action for _, action in driver.done], ResolveSeed)) == 1


def test_saved_members_are_dialled_while_node_is_alone():
    driver = SwimDriver(known=[at(2), ME, at(3)])
    first = exchanges(driver)
    assert {exchange.target for exchange in first} == {at(2), at(3)}
    for exchange in first:
        driver.feed(StreamFailed(exchange.number, "refused"))
    driver.run(2.0)
    again = exchanges(driver)[2:]
    assert {exchange.target for exchange in again} == {at(2), at(3)}
    driver.exchanged(again[0], pushed("n2"), pushed("n3"))
    driver.feed(StreamFailed(again[1].number, "refused"))
    driver.done.clear()
    driver.run(3 * SEED_RETRY_S, silent=())
    assert not any(exchange.state.join for exchange in exchanges(driver))


def test_node_without_seeds_dials_nobody():
    driver = SwimDriver()
    driver.run(100.0)
    assert (exchanges(driver), notices([action for _, action in driver.done])) == ([], [])


def test_non_member_seeds_are_retried_periodically():
    """The retries merge two clusters that were started separately."""
    driver = SwimDriver(seeds=["a:1", "b:2"])
    driver.feed(SeedResolved("a:1", (at(2),)))
    driver.exchanged(exchanges(driver)[-1], pushed("n2"))
    driver.feed(SeedResolved("b:2", (), "no such name"))
    driver.run(2.0, silent=())  # the next join round finds that the node has a peer
    for seed, endpoints in (("a:1", (at(2),)), ("b:2", ())):
        driver.feed(SeedResolved(seed, endpoints))
    driver.done.clear()
    driver.run(SEED_RETRY_S - 2, silent=())
    assert not of([action for _, action in driver.done], ResolveSeed)
    driver.run(3.0, silent=())
    assert of([action for _, action in driver.done], ResolveSeed) == [ResolveSeed("a:1"), ResolveSeed("b:2")]
    driver.feed(SeedResolved("a:1", (at(2),)))
    driver.feed(SeedResolved("b:2", (at(50),)))
    assert [exchange.target for exchange in exchanges(driver) if exchange.state.join] == [at(50)]
    assert not any(isinstance(event, JoinFailed) for event in notices([action for _, action in driver.done]))


def test_join_backoff_resets_when_node_is_alone_again():
    driver = SwimDriver(seeds=["a:1"])
    for _ in range(5):
        driver.feed(SeedResolved("a:1", (), "no such name"))
        driver.run(40.0)
    driver.feed(SeedResolved("a:1", (at(2),)))
    driver.exchanged(exchanges(driver)[-1], pushed("n2"))
    driver.run(41.0, silent=())  # the next join round finds that the node has a peer
    driver.feed(SeedResolved("a:1", (at(2),)))
    driver.hear(departure("n2"))
    driver.run(SEED_RETRY_S + 1)
    driver.done.clear()
    driver.feed(SeedResolved("a:1", (), "no such name"))
    driver.run(1.3)
    assert only(notices([action for _, action in driver.done])) == JoinFailed(("a:1: no such name",), 2.0)


def test_a_leaving_node_does_not_join():
    driver = SwimDriver(seeds=["a:1"])
    driver.feed(SeedResolved("a:1", (), "no such name"))
    driver.stop()
    driver.done.clear()
    assert [action for action in driver.run(100.0) if not isinstance(action, SaveMembers)] == []
    driver.feed(SeedResolved("a:1", (at(2),)))
    assert exchanges(driver) == []


# --- state exchange --------------------------------------------------------------------------------------------------


def test_node_accused_in_push_pull_refutes_to_peer_directly():
    driver = SwimDriver(known=[at(2)])
    exchange = only(exchanges(driver))
    packet = only(of(driver.exchanged(exchange, pushed("n2"), pushed("n1", 4, DEAD)), SendPacket))
    assert packet == SendPacket(at(2), (alive("n1", 5),))
    quiet = SwimDriver(known=[at(2)])
    assert not of(quiet.exchanged(only(exchanges(quiet)), pushed("n2"), pushed("n1")), SendPacket)


def test_unsolicited_push_pull_response_is_ignored():
    driver = SwimDriver(known=[at(2)])
    exchange = only(exchanges(driver))
    driver.exchanged(msgspec.structs.replace(exchange, number=exchange.number + 1), pushed("n5"))
    assert len(driver.swim.table) == 1
    driver.exchanged(exchange, pushed("n2"))
    driver.exchanged(exchange, pushed("n3"))
    assert driver.view("n3") is None, "once"
    driver.feed(StreamFailed(exchange.number, "late"))
    assert driver.swim.counters.exchanges_failed == 0


def test_at_most_one_push_pull_is_in_flight_per_peer():
    driver = SwimDriver(known=[at(2)], seeds=["a:1"])
    driver.feed(SeedResolved("a:1", (at(2),)))
    assert len(exchanges(driver)) == 1
    driver.feed(StreamFailed(exchanges(driver)[0].number, "refused"))
    driver.feed(SeedResolved("a:1", (at(2),)))
    assert len(exchanges(driver)) == 2


def test_unanswered_push_pull_is_retried_after_timeout():
    driver = SwimDriver(known=[at(2)])
    driver.run(2 * LAN.stream_timeout_s - 0.1)
    assert len(exchanges(driver)) == 1
    driver.run(2 * JOIN_RETRY_S_MAX)
    assert len(exchanges(driver)) >= 2


def test_push_pull_with_incompatible_versions_is_rejected_in_both_directions():
    driver = SwimDriver(known=[at(2)])
    driver.exchanged(only(exchanges(driver)), pushed("n2"), pushed("n3", versions=WRONG_VERSIONS), state=b"heads")
    refusal = only(of(driver.pull(pushed("n2"), pushed("n3", versions=WRONG_VERSIONS), token=9), RefusePushPull))
    assert refusal.token == 9
    assert refusal.reason == "node n3 speaks the protocol versions 01 05 05 02 04 04, which this one does not"
    assert (len(driver.swim.table), driver.app.states, driver.swim.counters.incompatible) == (1, [], 2)
    assert driver.swim.counters.exchanges == 0


# --- repair and reconnect --------------------------------------------------------------------------------------------


def repairs(driver: SwimDriver, seconds: float) -> list[tuple[float, StartPushPull]]:
    """Run for `seconds`, and return the push/pulls started, with their times. Only pings get responses."""
    driver.done.clear()
    driver.run(seconds, silent=())
    return [(when, action) for when, action in driver.done if isinstance(action, StartPushPull)]


def test_periodic_push_pull_targets_live_members():
    driver = SwimDriver(others=6)
    driver.hear(death("n3"), departure("n4"))
    found = repairs(driver, 600.0)
    assert 18 <= len(found) <= 40
    assert {exchange.target for _, exchange in found if exchange.target != at(3)} == {at(2), at(5), at(6), at(7)}
    assert not any(exchange.state.join for _, exchange in found)
    others = [when for when, exchange in found if exchange.target != at(3)]
    assert all(later - earlier == pytest.approx(30.0) for earlier, later in itertools.pairwise(others))
    assert found[0][0] < 131, "the first comes at a random time"


def test_push_pull_interval_grows_with_cluster_size():
    driver = SwimDriver(others=70)
    times = [when for when, _ in repairs(driver, 400.0)]
    assert all(later - earlier == pytest.approx(90.0) for earlier, later in itertools.pairwise(times))
    driver = SwimDriver(KVMESH_LAN, others=127)
    times = [when for when, _ in repairs(driver, 200.0)]
    assert all(later - earlier == pytest.approx(60.0) for earlier, later in itertools.pairwise(times))
    assert len(times) >= 2


def test_periodic_push_pull_skips_suspects():
    driver = SwimDriver(others=2)
    driver.pull(pushed("n2", 1, SUSPECT), pushed("n3", 1, SUSPECT))
    assert repairs(driver, 20.0) == []


def name_checks(driver):
    return of([action for _, action in driver.done], SendStreamPing)


def test_saved_member_identity_is_verified_by_ping_before_joining_it(tmp_path):
    write_members_file(tmp_path / "file", [NamedEndpoint.of(at(2), "n 2\n"), at(3)])
    driver = SwimDriver(known=read_members_file(tmp_path / "file"))
    assert [(check.target, check.ping.node) for check in name_checks(driver)] == [(at(2), "n 2\n")]
    assert [action.target for action in exchanges(driver)] == [at(3)], "older releases saved no names"


def test_reconnect_to_failed_member_verifies_its_name_before_push_pull():
    driver = SwimDriver(replace(LAN, push_pull_interval_s=1e9), others=1)
    driver.hear(death("n2", 1, "n3"))
    assert repairs(driver, 200.0) == [], "whoever has its address now gets no state"
    assert {(check.target, check.ping.node) for check in name_checks(driver)} == {(at(2), "n2")}
    before = len(name_checks(driver))
    assert before >= 5
    driver.run_until(lambda: len(name_checks(driver)) > before, within_s=300.0)
    driver.feed(StreamPingAnswered(name_checks(driver)[-1].number))
    driver.exchanged(exchanges(driver)[-1], pushed("n2", 2))
    assert driver.view("n2") == (2, "ALIVE")


def test_reconnect_rate_per_node_is_low_in_large_cluster():
    """The whole cluster makes about one attempt per reconnect interval."""
    driver = SwimDriver(replace(LAN, push_pull_interval_s=1e9), others=40)
    driver.hear(death("n3"))
    driver.done.clear()
    repairs(driver, 30.0 * 100)
    assert 1 <= len(name_checks(driver)) <= 8


def test_departed_member_is_not_redialled():
    driver = SwimDriver(replace(LAN, push_pull_interval_s=1e9), others=1)
    driver.hear(departure("n2"))
    assert repairs(driver, 300.0) == []


def test_leaving_node_starts_no_push_pull():
    driver = SwimDriver(others=3)
    driver.hear(death("n3"))
    driver.stop()
    assert repairs(driver, 300.0) == []
    assert of(driver.pull(pushed("n2")), AnswerPushPull), "but it answers"


# --- members saved for a restart -------------------------------------------------------------------------------------


def test_member_endpoints_are_saved_soon_after_change():
    driver = SwimDriver()
    driver.hear(alive("n2"), alive("n3"))
    assert not of([action for _, action in driver.done], SaveMembers), "members seldom change alone"
    assert [set(save.endpoints) for save in of(driver.run(5.0, silent=()), SaveMembers)] == [{at(2), at(3)}]
    assert not of(driver.run(50.0, silent=()), SaveMembers)
    driver.hear(departure("n2"), death("n3"))
    assert [set(save.endpoints) for save in of(driver.run(5.0, silent=()), SaveMembers)] == [{at(3)}], "the failed, too"


def test_saved_members_are_bounded():
    driver = SwimDriver()
    driver.hear(*(alive(f"n{number}") for number in range(2, 202)))
    endpoints = only(of(driver.run(5.0), SaveMembers)).endpoints
    assert len(set(endpoints)) == len(endpoints) == MEMBERS_REMEMBERED_MAX


def test_node_that_is_its_only_seed_backs_off_without_reporting_failure():
    driver = SwimDriver(seeds=["a:1"])
    times = []
    for _ in range(6):
        driver.feed(SeedResolved("a:1", (ME,)))
        before = len(of([action for _, action in driver.done], ResolveSeed))
        driver.run_until(lambda before=before: len(of([action for _, action in driver.done], ResolveSeed)) > before)
        times.append(driver.now)
    waits = [later - earlier for earlier, later in itertools.pairwise(times)]
    assert all(later > earlier for earlier, later in itertools.pairwise(waits[:4]))
    assert not [event for event in notices([action for _, action in driver.done]) if isinstance(event, JoinFailed)]


# --- pings from unknown nodes -----------------------------------------------------------------------------------------


def test_node_without_peers_joins_an_unknown_node_that_pings_it():
    driver = SwimDriver()
    driver.hear(Ping(1, "n1", *at(5), "n5"), source=at(5))
    exchange = only(exchanges(driver))
    assert (exchange.target, exchange.state.join) == (at(5), True)
    driver.hear(Ping(2, "n1", *at(5), "n5"), source=at(5))
    assert len(exchanges(driver)) == 1, "one exchange at a time"


def test_node_with_peers_acks_ping_from_unknown_node_without_joining_it():
    driver = SwimDriver(others=2)
    before = len(exchanges(driver))
    actions = driver.hear(Ping(1, "n1", *at(5), "n5"), source=at(5))
    assert len(of(actions, SendPacket)) == 1
    assert len(exchanges(driver)) == before


def test_node_without_peers_does_not_join_on_misaddressed_or_anonymous_ping():
    driver = SwimDriver()
    for ping in (Ping(1, "n7", *at(2), "n2"), Ping(1, "n1"), Ping(1, "n1", *ME, "n1")):
        assert not of(driver.hear(ping, source=at(2)), StartPushPull)
    assert not of(driver.hear(Ping(1, "n1", *at(2), "n2"), source=ME), StartPushPull), "nor itself"
    driver.stop()
    assert not of(driver.hear(Ping(1, "n1", *at(2), "n2"), source=at(2)), StartPushPull)


def test_forged_pings_cause_bounded_number_of_dials():
    driver = SwimDriver()
    for number in range(2, 1000):
        driver.hear(Ping(1, "n1", *at(number), f"n{number}"), source=at(number))
    assert len(exchanges(driver)) == 2 * JOIN_DIALS_MAX


def test_conflict_over_own_name_triggers_early_push_pull():
    driver = SwimDriver(KVMESH_LAN, others=2)
    driver.run(1.0, silent=())
    driver.done.clear()
    driver.hear(alive("n1", 9, at(50), b"2"))  # the local name at another address, with a later start
    driver.hear(alive("n1", 9, at(50), b"2"))
    driver.run(KVMESH_LAN.reconnect_interval_s + 0.1, silent=())
    exchange = exchanges(driver)[-1]
    assert exchange.target in (at(2), at(3))
    driver.exchanged(exchange, pushed("n1", 9, DEAD, at(50), b"2"))
    assert driver.swim.own.incarnation == 10
    assert alive("n1", 10, ME) in [
        message for packet in of([a for _, a in driver.done], SendPacket) for message in packet.messages
    ]


@pytest.mark.parametrize("has_company", [False, True])
def test_node_rejoins_soon_after_seed_hosts_are_replaced(has_company):
    driver = SwimDriver(seeds=["a:1"])
    driver.feed(SeedResolved("a:1", (at(2),)))
    driver.exchanged(exchanges(driver)[-1], pushed("n2"), *[pushed("n3")] * has_company)
    driver.run(2.0, silent=())
    driver.feed(SeedResolved("a:1", (at(2),)))
    driver.done.clear()
    driver.hear(departure("n2"))
    driver.run(2.0, silent=())
    assert of([action for _, action in driver.done], ResolveSeed) == [ResolveSeed("a:1")]
    driver.feed(SeedResolved("a:1", (at(50),)))
    assert at(50) in [exchange.target for exchange in exchanges(driver) if exchange.state.join]
