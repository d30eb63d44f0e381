"""Gossip membership: coexistence with Serf agents in the same cluster, and cluster key operations."""

from __future__ import annotations

import pytest

from kvmesh.discovery.events import (
    KeyOperationRequested,
    Stopping,
)
from kvmesh.discovery.gossip.keys import PAYLOAD_PREFIX, KeyOperationFinished, KeysResult, NodeKeys
from kvmesh.discovery.gossip.serf import JOIN, LEAVE, Intent, decode_intent, encode_intent
from kvmesh.discovery.gossip.swim.events import (
    SendPacket,
    SendUserMessage,
    StreamFailed,
    UserMessageReceived,
)
from kvmesh.discovery.gossip.wire.keyring import key_fingerprint
from kvmesh.discovery.gossip.wire.messages import Dead, Endpoint, UserMessage
from kvmesh.discovery.limits import KEYS_ROUND_S
from tests.discovery.gossip_driver import (
    ELSEWHERE,
    HERE,
    KEY,
    OTHER_KEY,
    SERF_META,
    THERE,
    GossipDriver,
    alive,
    events,
    meta,
)
from tests.discovery.swim.support import of, only, sent

# --- Serf ------------------------------------------------------------------------------------------------------------


def intents_gossiped(driver: GossipDriver, seconds: float = 3.0) -> list[Intent | None]:
    payloads = sorted({word.payload for _, word in sent(driver.run(seconds), UserMessage)})
    return [decode_intent(payload) for payload in payloads if payload[0] <= 1]


def test_first_serf_member_triggers_a_single_join_intent():
    driver = GossipDriver()
    driver.hear(alive())
    assert intents_gossiped(driver) == []
    driver.hear(alive("s", endpoint=ELSEWHERE, raw_meta=SERF_META))
    assert intents_gossiped(driver) == [Intent(JOIN, 1, "a")]
    driver.hear(alive("t", endpoint=Endpoint(ELSEWHERE.ip, 1), raw_meta=SERF_META))
    assert intents_gossiped(driver) == [], "once"


def test_serf_intent_is_rebroadcast_once():
    driver = GossipDriver()
    driver.hear(alive("s", raw_meta=SERF_META))
    intents_gossiped(driver)
    word = UserMessage(encode_intent(Intent(LEAVE, 7, "s")))
    driver.hear(word)
    assert intents_gossiped(driver) == [Intent(LEAVE, 7, "s")]
    driver.hear(word)
    driver.hear(UserMessage(encode_intent(Intent(LEAVE, 6, "s"))))
    assert intents_gossiped(driver) == []
    driver.hear(UserMessage(b"\x01 no msgpack"))
    assert driver.membership.counters.malformed == 1


def test_false_leave_intent_about_self_is_refuted():
    driver = GossipDriver()
    driver.hear(alive("s", raw_meta=SERF_META))
    intents_gossiped(driver)
    driver.hear(UserMessage(encode_intent(Intent(LEAVE, 7, "a"))))
    assert intents_gossiped(driver) == [Intent(JOIN, 8, "a")]


def test_push_pull_listing_self_as_left_triggers_join_intent():
    driver = GossipDriver()
    driver.hear(alive())
    intents_gossiped(driver)
    left = b"\x02\x82\xa5LTime\x09\xabLeftMembers\x91\xa1a"
    driver.pull(left)
    assert intents_gossiped(driver) == [Intent(JOIN, 9, "a")]


@pytest.mark.parametrize("is_foreign", [True, False])
def test_shutdown_sends_leave_intent_only_if_cluster_has_serf_members(is_foreign: bool):
    driver = GossipDriver()
    driver.hear(alive("s", raw_meta=SERF_META if is_foreign else meta()))
    driver.run(3.0)
    packet = next(action for action in of(driver.feed(Stopping()), SendPacket) if isinstance(action.messages[-1], Dead))
    words = [decode_intent(word.payload) for word in packet.messages[:-1] if isinstance(word, UserMessage)]
    assert words == ([Intent(LEAVE, 2, "a")] if is_foreign else [])
    assert packet.messages[-1] == Dead(5000, "a", "a")


def test_unknown_user_messages_are_counted_as_foreign():
    driver = GossipDriver()
    driver.hear(UserMessage(b"unknown"), UserMessage(b""), UserMessage(PAYLOAD_PREFIX + b"\x01 in a packet"))
    assert driver.membership.counters.foreign == 3
    assert driver.membership.keys.counters.malformed == 0, "keys are changed over streams only"


# --- keys ------------------------------------------------------------------------------------------------------------


def with_members(keys: list[bytes] | None = None) -> GossipDriver:
    driver = GossipDriver([KEY] if keys is None else keys)
    driver.hear(
        alive(), alive("c", endpoint=ELSEWHERE), alive("s", endpoint=Endpoint(ELSEWHERE.ip, 9), raw_meta=SERF_META)
    )
    driver.hear(alive("d", endpoint=Endpoint(ELSEWHERE.ip, 8)), Dead(1, "d", "d"))
    return driver


def asked(driver: GossipDriver, operation: str = "list", key: bytes = b"") -> list[SendUserMessage]:
    return of(driver.feed(KeyOperationRequested(3, operation, key)), SendUserMessage)  # type: ignore[arg-type]


def test_key_request_goes_to_all_live_kvmesh_members():
    questions = asked(with_members())
    assert {request.target for request in questions} == {THERE, ELSEWHERE}
    assert all(request.payload.startswith(PAYLOAD_PREFIX) for request in questions)
    assert len({request.number for request in questions}) == 2


def test_key_request_is_answered_over_stream_and_result_is_reported():
    driver, peer = with_members(), GossipDriver([KEY, OTHER_KEY])
    peer.membership.keys._name = "b"
    peer.hear(alive("a", endpoint=HERE), source=HERE)
    to_b, to_c = sorted(asked(driver), key=lambda request: request.target)
    answer = only(of(peer.feed(UserMessageReceived(HERE, to_b.payload)), SendUserMessage))
    assert answer.target == HERE
    assert events(driver.feed(UserMessageReceived(THERE, answer.payload))) == []
    result = only(events(driver.feed(StreamFailed(to_c.number, "refused"))))
    assert isinstance(result, KeyOperationFinished)
    assert result.token == 3
    assert sorted(result.result.nodes, key=lambda node: node.name) == [
        NodeKeys("a", "ok", "", (key_fingerprint(KEY),)),
        NodeKeys("b", "ok", "", (key_fingerprint(KEY), key_fingerprint(OTHER_KEY))),
        NodeKeys("c", "silent", "it cannot be reached"),
    ]


def test_key_operation_times_out_and_reports_unresponsive_members():
    driver = with_members()
    asked(driver)
    assert not [event for event in events(driver.run(KEYS_ROUND_S - 0.01)) if isinstance(event, KeyOperationFinished)]
    result = only([event for event in events(driver.run(0.02)) if isinstance(event, KeyOperationFinished)])
    assert [node.status for node in result.result.nodes] == ["ok", "silent", "silent"]


def test_installed_key_is_saved():
    driver = GossipDriver([KEY])
    result = only(events(driver.feed(KeyOperationRequested(3, "install", OTHER_KEY))))
    shown = (key_fingerprint(KEY), key_fingerprint(OTHER_KEY))
    assert result == KeyOperationFinished(
        3, KeysResult("install", key_fingerprint(OTHER_KEY), (NodeKeys("a", "ok", "", shown),))
    )
    assert driver.saved == 1


def test_key_operation_without_keyring_suggests_key_file():
    result = only(events(GossipDriver().feed(KeyOperationRequested(3, "list", b""))))
    assert isinstance(result, KeyOperationFinished)
    assert "--key-file" in result.result.error


def test_unrelated_stream_failure_does_not_end_key_operation():
    driver = with_members()
    numbers = {request.number for request in asked(driver)}
    assert events(driver.feed(StreamFailed(max(numbers) + 1000, "of an exchange"))) == []
