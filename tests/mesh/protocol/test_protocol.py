"""The client-agent wire protocol: valid messages round-trip, and malformed ones are rejected."""

import contextlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.base.errors import CallerError, ChunkTooLargeError, KVMeshError, NamespaceError, ProtocolError
from kvmesh.base.limits import AGENT_PROTOCOL_VERSION, RENEWALS_PER_MESSAGE_MAX
from kvmesh.keys import descriptions as spaces
from kvmesh.keys.namespace import Namespace, TensorSpec
from kvmesh.protocol import messages as p
from kvmesh.protocol.blobs import pack_checksums, pack_keys, unpack_checksums, unpack_keys
from kvmesh.protocol.frames import AGENT_FRAME_BYTES_MAX, LENGTH, FrameReader
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

REQUESTS: list[p.Message] = [
    p.Hello(0, 1, 42),
    p.OpenSpaceRequest(1, b"{}"),
    p.ReserveRequest(2, b"s" * 16, b"k" * 32, b"p" * 32, True, 1.5),
    p.CommitRequest(3, b"k" * 32, b"c" * 8),
    p.AbandonRequest(0, b""),
    p.GetRequest(4, b"s" * 16, b"k" * 64, 0.5, 30.0),
    p.GetRequest(4, b"s" * 16, b"k" * 64, 0.5, 30.0, 1000.0, (0, 8, 16, 2)),
    p.WatchRequest(0, 4),
    p.StopGetRequest(0, 4, 1),
    p.ReleaseLeasesRequest(0, 4, [1, 2]),
    p.RenewLeasesRequest(9, [(0, 4)]),
    p.SuspectRequest(0, b"k" * 32),
    p.PrefetchRequest(5, b"s" * 16, b"", 1.0),
    p.LookupRequest(5, b"s" * 16, b"k" * 32, 1.0, 5.0, (0, 8, 16, 2), True),
    p.PinRequest(6, b"", True),
    p.DeleteRequest(7, b""),
    p.LoadReport(0, 100, 5.0),
    p.QueryRequest(8, b"x"),
]
REPLIES: list[p.Message] = [
    p.Welcome(0, 1, "n", 9, 4096, 3),
    p.OpenSpaceReply(1, ["note"]),
    p.ReserveReply(2, [0, -1]),
    p.CountReply(3, 4),
    p.LookupReply(3, 1, 4, [0.5, float("inf")]),
    p.GetProgress(4, [1], b"c" * 8, True, 1, 2, [("absent", 3)]),
    p.GetProgress(4, [1], b"c" * 8, False, wholes=[1]),
    p.RenewReply(9, [True, False]),
    p.QueryReply(5, b"{}"),
    p.FailureReply(6, "CallerError", "no"),
]


@pytest.mark.parametrize("message", REQUESTS)
def test_requests_round_trip(message: p.Message) -> None:
    (body,) = FrameReader().feed(p.frame(message))
    assert p.decode_request(body) == message


@pytest.mark.parametrize("message", REPLIES)
def test_replies_round_trip(message: p.Message) -> None:
    (body,) = FrameReader().feed(p.frame(message))
    assert p.decode_reply(body) == message


@given(st.lists(st.integers(1, 40), min_size=1, max_size=30))
def test_frames_are_reassembled_from_any_split_of_the_stream(cuts: list[int]) -> None:
    stream = b"".join(p.frame(message) for message in REQUESTS)
    reader, bodies, at = FrameReader(), [], 0
    for cut in [*cuts, len(stream)]:
        bodies += reader.feed(stream[at : at + cut])
        at += cut
    assert [p.decode_request(body) for body in bodies] == REQUESTS


def test_oversized_frame_is_rejected_before_its_body_is_read() -> None:
    length = AGENT_FRAME_BYTES_MAX + 1
    for body in (b"", bytes(length)):  # the header alone, and then with its whole body
        with pytest.raises(ProtocolError, match="exceeds the limit"):
            list(FrameReader().feed(LENGTH.pack(length) + body))
    with pytest.raises(CallerError, match="fewer chunks"):
        p.frame(p.OpenSpaceRequest(1, bytes(AGENT_FRAME_BYTES_MAX)))


@given(st.binary(max_size=60))
def test_arbitrary_bytes_decode_or_raise_protocol_error(body: bytes) -> None:
    for decode in (p.decode_request, p.decode_reply):
        with contextlib.suppress(ProtocolError):
            decode(body)


@pytest.mark.parametrize(
    "body",
    [
        msgspec.msgpack.encode(["nonsense", 0]),
        msgspec.msgpack.encode(["get", 0, b"s", b"k", "soon"]),
        msgspec.msgpack.encode(["pin", 0, msgspec.msgpack.Ext(5, b"x"), True]),
        b"\x91" * 100_000,
    ],
)
def test_request_with_unknown_or_wrong_types_is_rejected(body: bytes) -> None:
    with pytest.raises(ProtocolError, match="malformed message from a client"):
        p.decode_request(body)


def test_hello_is_readable_from_any_protocol_version() -> None:
    later = msgspec.msgpack.encode(["hello", 0, AGENT_PROTOCOL_VERSION + 7, 1, "id", "http://e", {"a": "new field"}])
    assert p.decode_hello(later) == p.Hello(0, AGENT_PROTOCOL_VERSION + 7, 1, "id", "http://e")
    for body in (b"", b"\xff", msgspec.msgpack.encode(["get", 1, 2]), msgspec.msgpack.encode(["hello", 1])):
        with pytest.raises(ProtocolError, match="hello"):
            p.decode_hello(body)


def test_errors_keep_their_type_and_message_across_the_socket() -> None:
    for error in (NamespaceError("a"), ChunkTooLargeError("b"), CallerError("c"), ProtocolError("d")):
        raised = p.to_exception(p.failure(1, error))
        assert (type(raised), str(raised)) == (type(error), str(error))
    assert type(p.to_exception(p.FailureReply(1, "SystemExit", "x"))) is KVMeshError


def test_key_and_checksum_blobs_round_trip() -> None:
    keys = tuple(bytes([n]) * 32 for n in range(3))
    assert unpack_keys(pack_keys(keys)) == keys
    assert unpack_checksums(pack_checksums([0, 2**64 - 1]), 2) == [0, 2**64 - 1]
    for wrong in ([b"short"], [b"x" * 31, b"x" * 33]):
        with pytest.raises(CallerError, match="32 bytes"):
            pack_keys(wrong)
    with pytest.raises(CallerError, match="too many"):
        pack_keys([b"k" * 32] * (CHAIN_CHUNKS_MAX + 1))
    for blob in (b"x" * 33, bytes(32 * (CHAIN_CHUNKS_MAX + 1))):
        with pytest.raises(ProtocolError, match="keys of 32 bytes"):
            unpack_keys(blob)
    with pytest.raises(ProtocolError, match="checksums"):
        unpack_checksums(b"x" * 8, 2)


def test_namespace_round_trips_as_json() -> None:
    space = Namespace(
        model="m", revision="r", dtype="bfloat16", layers=2, kv_heads=1, head_dim=8, layout="opaque", chunk_tokens=32,
        shard=(1, 4), tenant="t", tensors={"b": TensorSpec("uint8", (7,)), "a": TensorSpec("float32", (2, 3))},
    )  # fmt: skip
    assert spaces.namespace_from_json(spaces.namespace_to_json(space)) == space
    assert spaces.namespace_from_json(spaces.namespace_to_json(space)).digest == space.digest


@pytest.mark.parametrize(
    ("document", "named"),
    [
        (b"{}", "model"),
        (b'{"model": 5}', "model"),
        (b'{"modle": "m"}', "modle"),
        (b"[", "invalid namespace"),
        (b'{"model":"m","revision":"","dtype":"float12","layers":1,"kv_heads":1,"head_dim":1}', "float12"),
        (b'{"model":"m","revision":"","dtype":"int8","layers":0,"kv_heads":1,"head_dim":1}', "layers"),
    ],
)
def test_invalid_namespace_error_names_the_field(document: bytes, named: str) -> None:
    with pytest.raises(NamespaceError, match=named):
        spaces.namespace_from_json(document)


def test_message_with_too_many_lease_renewals_is_rejected() -> None:
    (body,) = FrameReader().feed(p.frame(p.RenewLeasesRequest(1, [(0, 0)] * (RENEWALS_PER_MESSAGE_MAX + 1))))
    with pytest.raises(ProtocolError):
        p.decode_request(body)
