"""Serf's Lamport clock and join/leave intents. The byte fixtures were sent or accepted by a real Serf agent (0.8.2)."""

from __future__ import annotations

import contextlib
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.gossip.serf import (
    JOIN,
    LAMPORT_TIME_MAX,
    LEAVE,
    SERF_STATE_BYTES_MAX,
    Intent,
    SerfIntents,
    SerfMessage,
    State,
    decode_intent,
    decode_state,
    encode_intent,
    encode_state,
    is_serf,
)

JOIN_OF_SERF = b"\x01\x82\xa5LTime\x04\xa4Node\xa4ours"
LEAVE_OF_SERF = b"\x00\x83\xa5LTime\x05\xa4Node\xa4ours\xa5Prune\xc2"


def state_of_serf(lamport: int, left: tuple[str, ...] = ()) -> bytes:
    fields = {
        "LTime": lamport, "StatusLTimes": {"s1": 1}, "LeftMembers": list(left), "EventLTime": 2, "QueryLTime": 1,
        "Events": [None, {"LTime": 1, "Events": [{"Name": "deploy", "Payload": b"\xff\xfe"}]}],
    }  # fmt: skip
    return b"\x02" + msgpack.packb(fields, use_bin_type=False)


def time_of(intents: SerfIntents) -> int:
    """Return the Lamport time that the next intent will have."""
    return decode_state(intents.state(b"")).lamport


def test_intents_match_serf_encoding():
    assert decode_intent(JOIN_OF_SERF) == Intent(JOIN, 4, "ours")
    assert decode_intent(LEAVE_OF_SERF) == Intent(LEAVE, 5, "ours")
    assert encode_intent(Intent(JOIN, 4, "ours")) == JOIN_OF_SERF
    assert encode_intent(Intent(LEAVE, 5, "ours")) == LEAVE_OF_SERF


def test_kvmesh_state_is_embedded_in_serf_state():
    assert decode_state(encode_state(7, b"\xff\0heads")) == State(7, (), b"\xff\0heads")
    fields = msgpack.unpackb(encode_state(7, b"heads")[1:])
    assert list(fields) == ["LTime", "StatusLTimes", "LeftMembers", "EventLTime", "Events", "QueryLTime", "Kvmesh"]
    assert decode_state(state_of_serf(7, ("a", "b"))) == State(7, ("a", "b"), b"")
    assert decode_state(b"") == State(0, (), b"")


def test_large_state_uses_old_msgpack_spec():
    own = bytes(48 * 4096)
    assert decode_state(encode_state(1, own)).own == own
    assert encode_state(1, own).endswith(b"\xdb" + len(own).to_bytes(4, "big") + own)


def test_leave_intent_has_newer_lamport_time_than_any_seen():
    intents = SerfIntents("ours")
    assert decode_intent(intents.join().payload) == Intent(JOIN, 1, "ours")
    intents.merge(state_of_serf(40))
    assert time_of(intents) == 40
    intents.on_message(encode_intent(Intent(JOIN, 50, "s1")))
    leave = intents.leave()
    assert leave.node == "ours"
    assert decode_intent(leave.payload) == Intent(LEAVE, 51, "ours")
    assert time_of(intents) == 52


def test_intent_is_rebroadcast_once():
    intents = SerfIntents("ours")
    leave = encode_intent(Intent(LEAVE, 9, "s1"))
    assert intents.on_message(leave) == [SerfMessage("s1", leave)]
    assert intents.on_message(leave) == []
    assert intents.on_message(encode_intent(Intent(JOIN, 8, "s1"))) == []
    back = encode_intent(Intent(JOIN, 10, "s1"))
    assert intents.on_message(back) == [SerfMessage("s1", back)]


def test_leave_intent_about_self_is_refuted_unless_leaving():
    intents = SerfIntents("ours")
    intents.join()
    (word,) = intents.on_message(LEAVE_OF_SERF)
    assert decode_intent(word.payload) == Intent(JOIN, 6, "ours")
    own, (word,) = intents.merge(state_of_serf(3, ("ours",)))
    assert (own, decode_intent(word.payload)) == (b"", Intent(JOIN, 7, "ours"))
    leave = intents.leave()
    assert intents.on_message(leave.payload) == []
    assert intents.merge(state_of_serf(3, ("ours",))) == (b"", [])


def test_serf_messages_other_than_intents_are_ignored():
    intents = SerfIntents("ours")
    for kind in range(2, 10):
        assert intents.on_message(bytes([kind]) + b"\x81\xa5LTime\x63") == []
    assert time_of(intents) == 1
    assert is_serf(b"\x09x")
    assert not is_serf(b"Kx")
    assert not is_serf(b"")


def test_intent_deduplication_table_is_bounded(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("kvmesh.discovery.gossip.serf.SERF_NAMES_MAX", 2)
    intents = SerfIntents("ours")
    words = [encode_intent(Intent(JOIN, 5, name)) for name in "abc"]
    assert all(intents.on_message(word) for word in words)
    assert intents.on_message(words[2]) == intents.on_message(words[1]) == []
    assert intents.on_message(words[0])  # evicted from the table, so rebroadcast again


def test_lamport_clock_does_not_overflow():
    intents = SerfIntents("ours")
    intents.on_message(encode_intent(Intent(JOIN, LAMPORT_TIME_MAX, "s1")))
    assert time_of(intents) == LAMPORT_TIME_MAX
    with pytest.raises(ProtocolError, match="Lamport time"):
        intents.on_message(encode_intent(Intent(JOIN, LAMPORT_TIME_MAX + 1, "s1")))


def packed(fields: Any) -> bytes:
    return msgpack.packb(fields, use_bin_type=False)


@pytest.mark.parametrize(
    "payload",
    [
        b"\x00",
        b"\x01\xc1",
        b"\x01" + packed([1, 2]),
        b"\x01" + packed({"LTime": 1}),
        b"\x01" + packed({"LTime": 1, "Node": ""}),
        b"\x01" + packed({"LTime": 1, "Node": 7}),
        b"\x01" + packed({"LTime": 1, "Node": "n" * 129}),
        b"\x01" + packed({"LTime": 1, "Node": b"\xff"}),
        b"\x01" + packed({"LTime": True, "Node": "n"}),
        b"\x01" + packed({"LTime": -1, "Node": "n"}),
        b"\x01" + packed({"LTime": "1", "Node": "n"}),
        b"\x01" + packed({"Node": "n"}),
        b"\x01" + packed({"LTime": 1, "Node": "n", "More": "m" * 300}),
    ],
)
def test_malformed_serf_intent_raises_protocol_error(payload: bytes):
    with pytest.raises(ProtocolError):
        decode_intent(payload)


@pytest.mark.parametrize(
    "data",
    [
        b"\x07" + packed({"LTime": 1}),
        b"\x02",
        b"\x02" + packed({}),
        b"\x02" + packed({"LTime": 1, "Kvmesh": 7}),
        b"\x02" + packed(["LTime", 1]),
        b"\x02" + b"\x91" * 2000,
        bytes([2]) * (SERF_STATE_BYTES_MAX + 1),
    ],
)
def test_malformed_serf_state_raises_protocol_error(data: bytes):
    with pytest.raises(ProtocolError):
        decode_state(data)


def test_state_decoding_ignores_unused_fields():
    data = b"\x02" + packed(
        {"LTime": 1, "LeftMembers": [1, None, "x", "n" * 999], "Events": "no list", "New": {"a": 1}}
    )
    assert decode_state(data) == State(1, ("x",), b"")
    assert decode_state(b"\x02" + packed({"LTime": 1, "LeftMembers": 4})) == State(1, (), b"")


@given(st.binary(max_size=200).map(lambda data: bytes([data[0] % 4]) + data[1:] if data else data))
def test_arbitrary_serf_payload_decodes_or_raises_protocol_error(data: bytes):
    side = SerfIntents("ours")
    for take in (side.on_message, side.merge):
        with contextlib.suppress(ProtocolError):
            take(data)
