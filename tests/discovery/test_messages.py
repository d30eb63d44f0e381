"""Discovery messages: valid ones round-trip, and malformed input from a peer raises `ProtocolError`."""

from __future__ import annotations

import contextlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.head import HEAD_BYTES, Head, node_id
from kvmesh.discovery.limits import PEERS_TOLD_MAX
from kvmesh.discovery.messages import (
    Busy,
    Descriptions,
    DescriptionsRequest,
    Entries,
    EntriesRequest,
    Fingerprints,
    FingerprintsRequest,
    Identity,
    Leave,
    LeaveAck,
    MeshPing,
    MeshPong,
    SnapshotPage,
    SnapshotRequest,
    Stale,
    decode_answer,
    decode_request,
)
from kvmesh.discovery.packing import (
    ADMIT,
    DESCRIBE,
    EVICT,
    HELD,
    NO_ENTRIES,
    NO_KEY,
    NO_NAMESPACE,
    EntryHeader,
    PackedEntries,
    pack,
    unpack,
)
from kvmesh.transport.codec import encode
from kvmesh.transport.limits import CHUNK_BYTES_MAX, MESH_PROTOCOL_VERSION
from tests.discovery.support import SIZE, SPACE, key

HEAD = Head(node_id("a"), 2**64 - 1, 7, 3, 2**63 + 1)
IDENTITY = Identity("a", "agent", 5, "127.0.0.1:7950", meta={"zone": "1"})
PACKED = pack([(EntryHeader(ADMIT, 2, SPACE, SIZE), key(1))])

REQUESTS = [
    MeshPing(IDENTITY, HEAD.to_bytes()),
    MeshPing(IDENTITY, b""),
    Leave("a", 5),
    EntriesRequest("b", 5, 2**64 - 1, 100),
    FingerprintsRequest("b", 5),
    DescriptionsRequest("b", 5, b"n" * 16),
    SnapshotRequest("b", 5, bytes(range(256)), key(1)),
]
ANSWERS = [
    MeshPong(IDENTITY, HEAD.to_bytes(), ["h:1", "[::1]:2"]),
    LeaveAck(),
    Entries(HEAD.to_bytes(), 8, PACKED, []),
    Stale(HEAD.to_bytes()),
    Busy(HEAD.to_bytes(), 500),
    Fingerprints(HEAD.to_bytes(), bytes(2048), 2**64 - 1),
    Descriptions(HEAD.to_bytes(), b"", SPACE, [b"{}"]),
    SnapshotPage(HEAD.to_bytes(), key(1), PACKED),
]


def test_journal_head_round_trips_in_48_bytes() -> None:
    assert HEAD_BYTES == 48
    assert Head.from_bytes(HEAD.to_bytes()) == HEAD
    for length in (0, 47, 49):
        with pytest.raises(ProtocolError):
            Head.from_bytes(bytes(length))


@pytest.mark.parametrize("message", REQUESTS, ids=lambda message: type(message).__name__)
def test_request_round_trips(message: MeshPing) -> None:
    assert decode_request(encode(message)) == message
    with pytest.raises(ProtocolError):
        decode_answer(encode(message))


@pytest.mark.parametrize("message", ANSWERS, ids=lambda message: type(message).__name__)
def test_response_round_trips(message: LeaveAck) -> None:
    assert decode_answer(encode(message)) == message
    with pytest.raises(ProtocolError):
        decode_request(encode(message))


def raw(*fields: object) -> bytes:
    return bytes([MESH_PROTOCOL_VERSION]) + msgspec.msgpack.encode(list(fields))


IDENTITY_FIELDS = ["a", "agent", 5, "h:1", 1, {}]


@pytest.mark.parametrize(
    "data",
    [
        b"",
        bytes([MESH_PROTOCOL_VERSION]),
        raw(99),
        raw(3, "a"),  # a field too few
        raw(3, "a", -1),
        raw(3, "a", 2.0),
        raw(3, "a", True),
        raw(3, b"a", 5),
        raw(3, "../a", 5),
        raw(3, "a\n", 5),
        raw(3, "a" * 129, 5),
        raw(5, "b", 5, 0, 0),  # a limit of zero
        raw(5, "b", 5, 0, 10**9),
        raw(13, "b", 5, b"", b""),
        raw(13, "b", 5, bytes(257), b""),
        raw(1, IDENTITY_FIELDS, bytes(49)),
        raw(1, ["a", "king", 5, "h:1", 1, {}], b""),
        raw(1, ["a", "agent", 5, "h 1", 1, {}], b""),
        raw(1, ["a", "agent", 5, "h:1", 1, {str(n): "" for n in range(33)}], b""),
        raw(1, ["a", "agent", 5, "h:1", 1, {"k": 1}], b""),
        raw(1, msgspec.msgpack.Ext(1, b"x"), b""),
        bytes([MESH_PROTOCOL_VERSION]) + b"\x91" * 100_000,
        b"\x01" * (4 * 1024 * 1024 + 1),
    ],
    ids=lambda data: repr(data[:24]),
)
def test_malformed_request_raises_protocol_error(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode_request(data)


def test_version_mismatch_error_names_the_version() -> None:
    data = bytes([MESH_PROTOCOL_VERSION + 1]) + encode(LeaveAck())[1:]
    with pytest.raises(ProtocolError, match=f"version {MESH_PROTOCOL_VERSION + 1}, this node {MESH_PROTOCOL_VERSION}"):
        decode_answer(data)


def test_pong_with_too_many_addresses_is_rejected() -> None:
    with pytest.raises(ProtocolError):
        decode_answer(encode(MeshPong(IDENTITY, b"", ["h:1"] * (PEERS_TOLD_MAX + 1))))


@given(st.binary(max_size=200))
def test_random_bytes_decode_or_raise_protocol_error(data: bytes) -> None:
    for decode in (decode_request, decode_answer):
        with contextlib.suppress(ProtocolError):
            decode(bytes([MESH_PROTOCOL_VERSION]) + data)


# --- packing -----------------------------------------------------------------------------------------------------

ENTRIES = st.lists(
    st.tuples(
        st.sampled_from(
            [
                EntryHeader(ADMIT, 1, SPACE, SIZE),
                EntryHeader(EVICT, 4, NO_NAMESPACE, 0),
                EntryHeader(DESCRIBE, 0, SPACE, 0),
            ]
        ),
        st.binary(min_size=32, max_size=32),
    ),
    max_size=50,
)


@given(ENTRIES)
def test_packed_entries_round_trip(entries: list[tuple[EntryHeader, bytes]]) -> None:
    packed = pack(entries)
    headers, index, keys = unpack(packed, frozenset({ADMIT, EVICT, DESCRIBE}))
    assert [(headers[number], key) for number, key in zip(index, keys, strict=True)] == entries
    assert len(headers) == len({header for header, _ in entries})


def test_empty_entry_list_round_trips() -> None:
    assert pack([]) == NO_ENTRIES
    assert unpack(NO_ENTRIES, frozenset({ADMIT})) == ([], [], [])


def header_bytes(kind: int, tiers: int, size_bytes: int = SIZE) -> bytes:
    return pack([(EntryHeader(kind, tiers, SPACE, size_bytes), NO_KEY)]).headers


@pytest.mark.parametrize(
    "packed",
    [
        PackedEntries(PACKED.headers, PACKED.index, PACKED.keys[:-1]),
        PackedEntries(PACKED.headers[:-1], PACKED.index, PACKED.keys),
        PackedEntries(PACKED.headers, b"", PACKED.keys),
        PackedEntries(PACKED.headers, PACKED.index, b""),
        PackedEntries(PACKED.headers, b"\x01\x00", PACKED.keys),
        PackedEntries(PACKED.headers * 2, PACKED.index, PACKED.keys),
        PackedEntries(header_bytes(ADMIT, 3), PACKED.index, PACKED.keys),
        PackedEntries(header_bytes(ADMIT, 0), PACKED.index, PACKED.keys),
        PackedEntries(header_bytes(EVICT, 8), PACKED.index, PACKED.keys),
        PackedEntries(header_bytes(DESCRIBE, 1), PACKED.index, PACKED.keys),
        PackedEntries(header_bytes(HELD, 1), PACKED.index, PACKED.keys),
        PackedEntries(header_bytes(9, 1), PACKED.index, PACKED.keys),
        PackedEntries(header_bytes(ADMIT, 1, CHUNK_BYTES_MAX + 1), PACKED.index, PACKED.keys),
    ],
)
def test_malformed_packed_entries_raise_protocol_error(packed: PackedEntries) -> None:
    with pytest.raises(ProtocolError):
        unpack(packed, frozenset({ADMIT, EVICT, DESCRIBE}))


@pytest.mark.parametrize("tiers", [0, 8])
def test_snapshot_page_with_invalid_tiers_is_rejected(tiers: int) -> None:
    with pytest.raises(ProtocolError):
        unpack(PackedEntries(header_bytes(HELD, tiers), PACKED.index, PACKED.keys), frozenset({HELD}))
