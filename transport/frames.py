"""The wire format of the `zmq` transport, and the validation of received messages.

A message is ``[header]`` or ``[header, payload]``. The payload of a `Bulk` may come in several parts. A header is the
msgpack of one of the types below: an array of a tag, the protocol's version, the request's id, and the other fields.
The payload is not msgpack:

| message | to | payload | meaning |
|---|---|---|---|
| `Call` | holder | the request | run the handler; `Answer` or `Refusal` with the same id follows |
| `ReadRequest` | holder | the wanted chunks, see below | send them; `window_bytes` is the first credit |
| `CreditGrant` | holder | none | more flow-control credit |
| `Cancel` | holder | none | the call or the read is abandoned |
| `CorruptChunkReport` | holder | a key | the chunk arrived with a wrong checksum: verify it |
| `Answer` | reader | the response | |
| `Refusal` | reader | none | the call failed, or the read has ended; `text` has the reason |
| `Bulk` | reader | the items' bytes, one after the other | each item is a piece of a chunk, or why there is none |

The payload of a `ReadRequest` has 40 bytes for each wanted chunk: its key, and the expected size of the whole chunk. If
only parts of some chunks are wanted, a table of the distinct slices follows, with `ReadRequest.slices` entries of 32
bytes. Then come two bytes for each wanted chunk: 0 for the whole chunk, or the number of its slice, counted from 1. So
whole chunks cost nothing extra, and a slice that 16 Ki chunks share costs little.

The parts of a payload need not line up with the items: only their concatenation matters. A message has at most one
piece of each chunk.

Tag, version and id come first in every version of the protocol. So a message of another version can be told from a
malformed one, and its refusal names both versions (`ForeignVersionError`). `Call` and `Answer` never change, because
static membership uses them across versions.

A message consumes `cost(items)` bytes of flow-control credit, which both ends compute in the same way.

Everything is checked here before it is used: lengths before anything is parsed, types and ranges by msgspec's strict
decoder, which refuses extension types, and skips a later release's trailing fields. Only a read's state can tell
whether an index is wanted and a piece is the next one; that is not checked here. All functions are pure and
thread-safe.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec
import numpy as np

from kvmesh.base.units import KIB
from kvmesh.transport.interface import Outcome, Slice, Want
from kvmesh.transport.limits import (
    CHAIN_CHUNKS_MAX,
    CHUNK_BYTES_MAX,
    DEADLINE_MAX_S,
    HEADER_BYTES_MAX,
    ITEM_COST_BYTES,
    ITEMS_PER_MESSAGE_MAX,
    KEY_BYTES,
    MESH_PROTOCOL_VERSION,
    MESSAGE_BYTES_MAX,
    READ_WINDOW_BYTES_MAX,
    READ_WINDOW_BYTES_MIN,
    REFUSAL_CHARS_MAX,
    SLICE_RUNS_MAX,
    SLICES_PER_READ_MAX,
)

SERVED_READ_LEASE_S_MAX: Final = DEADLINE_MAX_S + 1.0
"""The longest time that a reader may ask a holder to keep a read open: the longest deadline, plus a second."""
SMALL_READ_BYTES_MAX: Final = 256 * KIB
"""Reads up to this size run on the event loop, which receives and verifies them in about 50 us."""
SMALL_READ_CHUNKS_MAX: Final = 16
"""A read of more chunks than this runs on a bulk thread instead of the event loop."""

type Count = Annotated[int, msgspec.Meta(ge=0)]
Size = Annotated[int, msgspec.Meta(ge=0, le=CHUNK_BYTES_MAX)]
type Window = Annotated[int, msgspec.Meta(ge=READ_WINDOW_BYTES_MIN, le=READ_WINDOW_BYTES_MAX)]
type Credit = Annotated[int, msgspec.Meta(ge=1, le=READ_WINDOW_BYTES_MAX)]
type Index = Annotated[int, msgspec.Meta(ge=0, lt=CHAIN_CHUNKS_MAX)]
type Lease = Annotated[float, msgspec.Meta(gt=0, le=SERVED_READ_LEASE_S_MAX)]
type Slices = Annotated[int, msgspec.Meta(ge=0, le=SLICES_PER_READ_MAX)]
type State = Annotated[int, msgspec.Meta(ge=0, le=3)]

HELD: Final = 0
NOT_HELD: Final = 1
WRONG_SIZE: Final = 2
CORRUPT_AT_HOLDER: Final = 3
"""The holder's own copy does not match the checksum that was computed when the chunk was stored."""
OUTCOMES: Final = (Outcome.LANDED, Outcome.NOT_HELD, Outcome.WRONG_SIZE, Outcome.CORRUPT)
"""The outcome for each item state. `HELD` becomes `LANDED` only if the bytes arrive with the right checksum."""

WANTED: Final = struct.Struct(f"<{KEY_BYTES}sQ")
SLICE: Final = struct.Struct("<QQQQ")
SLICE_NUMBER: Final = struct.Struct("<H")


class FrameError(ValueError):
    """The message does not follow the protocol: count it and drop it."""


class ForeignVersionError(FrameError):
    """The message is of another version of the protocol: refuse it, and name both versions."""

    def __init__(self, tag: int, version: int, request_id: int) -> None:
        ours = MESH_PROTOCOL_VERSION
        older = min(version, ours)
        super().__init__(
            f"one side speaks mesh protocol {version} and the other {ours}: upgrade kvmesh where it is {older}"
        )
        self.tag = tag
        self.version = version
        self.request_id = request_id


class Message(msgspec.Struct, frozen=True, array_like=True):
    """The fields of every message, after its tag."""

    version: Count
    id: Count


class Call(Message, frozen=True, array_like=True, tag=1):
    """An RPC request: asks the receiver to run its call handler on the payload."""


class ReadRequest(Message, frozen=True, array_like=True, tag=2):
    """Asks the holder to send the chunks, or parts of chunks, that the payload lists."""

    window_bytes: Window
    lease_s: Lease
    """The holder drops this read if it has not finished after this many seconds."""
    slices: Slices
    """The number of entries in the payload's table of slices."""


class CreditGrant(Message, frozen=True, array_like=True, tag=3):
    """Grants the holder more flow-control credit for a read."""

    credit_bytes: Credit


class Cancel(Message, frozen=True, array_like=True, tag=4):
    """The sender has abandoned this call or read."""


class Answer(Message, frozen=True, array_like=True, tag=5):
    """The response to a call. The payload is what the handler returned."""


class Refusal(Message, frozen=True, array_like=True, tag=6):
    """A call failed, or a read has ended before its last chunk."""

    text: Annotated[str, msgspec.Meta(max_length=REFUSAL_CHARS_MAX)]


class CorruptChunkReport(Message, frozen=True, array_like=True, tag=9):
    """The payload is the key of a chunk that came from the holder with a wrong checksum."""


class Item(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A piece of the chunk or slice requested at `index`. If `state` is not `HELD`, it says why no bytes follow."""

    index: Index
    state: State
    checksum: Count
    """XXH3-64 of the whole requested chunk or slice; 0 if there is none."""
    offset: Size
    """The piece's offset in the requested chunk or slice."""
    bytes: Size


class Bulk(Message, frozen=True, array_like=True, tag=7):
    """The header of a data message. `items` describes the pieces of chunks in the payload."""

    items: Annotated[list[Item], msgspec.Meta(min_length=1, max_length=ITEMS_PER_MESSAGE_MAX)]


ToHolder = Call | ReadRequest | CreditGrant | Cancel | CorruptChunkReport
ToCaller = Answer | Refusal
ToReader = Bulk | Refusal


class _Envelope(msgspec.Struct, frozen=True, array_like=True):
    """The leading header fields, which are the same in every protocol version. Later fields are ignored."""

    tag: Count
    version: Count
    id: Count


_encoder = msgspec.msgpack.Encoder()
_envelope = msgspec.msgpack.Decoder(_Envelope)
_to_holder = msgspec.msgpack.Decoder(ToHolder)
_to_caller = msgspec.msgpack.Decoder(ToCaller)
_to_reader = msgspec.msgpack.Decoder(ToReader)
_PAYLOAD_BYTES_MAX: Final[dict[type[Message], int]] = {
    Call: MESSAGE_BYTES_MAX,
    Answer: MESSAGE_BYTES_MAX,
    ReadRequest: CHAIN_CHUNKS_MAX * (WANTED.size + SLICE_NUMBER.size) + SLICES_PER_READ_MAX * SLICE.size,
    CorruptChunkReport: KEY_BYTES,
}


def encode(message: Message) -> bytes:
    """Encode the header of a message."""
    return _encoder.encode(message)


def decode_at_holder(parts: Sequence[bytes]) -> tuple[ToHolder, bytes]:
    """Decode the header and payload that a reader sent. Raises `FrameError`."""
    message = _decode(_to_holder, parts)
    payload = _payload(message, parts)
    if isinstance(message, ReadRequest):
        _check_wanted(message, payload)
    elif isinstance(message, CorruptChunkReport) and len(payload) != KEY_BYTES:
        raise FrameError(f"a key must have {KEY_BYTES} bytes, not {len(payload)}")
    return message, payload


def decode_at_caller(parts: Sequence[bytes]) -> tuple[ToCaller, bytes]:
    """Decode the header and payload that a holder sent on a connection for calls. Raises `FrameError`."""
    message = _decode(_to_caller, parts)
    return message, _payload(message, parts)


def decode_at_reader(header: bytes) -> ToReader:
    """Decode a header on a bulk connection. The payload follows, and is checked against the items as it arrives
    (zmq/reads.py). Raises `FrameError`."""
    message: ToReader = _decode(_to_reader, [header])
    return message


def encode_read(read_id: int, window_bytes: int, lease_s: float, wants: Sequence[Want]) -> list[bytes]:
    """The header and payload of a `ReadRequest`. `lease_s` is capped at its limit."""
    numbers: dict[Slice, int] = {}
    listed = b"".join(WANTED.pack(want.key, want.whole_bytes) for want in wants)
    numbered = [0 if want.part is None else numbers.setdefault(want.part, len(numbers) + 1) for want in wants]
    header = encode(
        ReadRequest(MESH_PROTOCOL_VERSION, read_id, window_bytes, min(lease_s, SERVED_READ_LEASE_S_MAX), len(numbers))
    )

    if not numbers:
        return [header, listed]
    table = b"".join(SLICE.pack(s.offset_bytes, s.run_bytes, s.stride_bytes, s.count) for s in numbers)
    return [header, listed + table + np.array(numbered, "<u2").tobytes()]


class WantedList:
    """The chunks that a `ReadRequest` asks for. Entries are parsed lazily, since there may be 16 Ki of them."""

    __slots__ = ("_numbers_at", "_payload", "_slices", "count")

    def __init__(self, message: ReadRequest, payload: bytes) -> None:
        """`message` and `payload` are from `decode_at_holder`."""
        self._payload = payload
        self.count = wanted_count(message.slices, len(payload))

        self._slices: list[Slice | None] = [None]
        self._numbers_at = -1
        if message.slices:
            start = self.count * WANTED.size
            self._numbers_at = start + message.slices * SLICE.size
            self._slices += [Slice(*fields) for fields in SLICE.iter_unpack(payload[start : self._numbers_at])]

    def __getitem__(self, index: int) -> tuple[bytes, int, Slice | None]:
        """Return (key, expected size of the whole chunk, requested slice or None for the whole chunk)."""
        key, chunk_bytes = WANTED.unpack_from(self._payload, index * WANTED.size)
        if self._numbers_at < 0:
            return key, chunk_bytes, None
        (number,) = SLICE_NUMBER.unpack_from(self._payload, self._numbers_at + index * SLICE_NUMBER.size)
        return key, chunk_bytes, self._slices[number]


def is_small(chunks: int, size_bytes: int) -> bool:
    """Whether a read of this size runs on the event loop instead of a bulk thread."""
    return chunks <= SMALL_READ_CHUNKS_MAX and size_bytes <= SMALL_READ_BYTES_MAX


def wanted_count(slices: int, payload_bytes: int) -> int:
    """The number of requested chunks in a `ReadRequest` whose payload has this size."""
    entry_bytes = WANTED.size + (SLICE_NUMBER.size if slices else 0)
    count, rest = divmod(payload_bytes - slices * SLICE.size, entry_bytes)
    if count < 1 or rest or count > CHAIN_CHUNKS_MAX:
        raise FrameError(f"a read request must list 1 to {CHAIN_CHUNKS_MAX} chunks, with no truncated entry")
    return count


def cost(items: Sequence[Item]) -> int:
    """The flow-control credit, in bytes, that a message with these items consumes."""
    total = ITEM_COST_BYTES * len(items)
    for item in items:
        total += item.bytes
    return total


def _decode(decoder: msgspec.msgpack.Decoder[Any], parts: Sequence[bytes]) -> Any:
    if not parts or len(parts[0]) > HEADER_BYTES_MAX:
        raise FrameError("the header is missing or too long")

    try:
        message: Message = decoder.decode(parts[0])
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        _refuse_other_version(parts[0])
        raise FrameError(f"malformed mesh protocol message: {error}") from None

    if message.version != MESH_PROTOCOL_VERSION:
        _refuse_other_version(parts[0])
    return message


def _refuse_other_version(header: bytes) -> None:
    try:
        envelope = _envelope.decode(header)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
        return
    if envelope.version != MESH_PROTOCOL_VERSION:
        raise ForeignVersionError(envelope.tag, envelope.version, envelope.id)


def _payload(message: Message, parts: Sequence[bytes]) -> bytes:
    bytes_max = _PAYLOAD_BYTES_MAX.get(type(message))
    expected_parts = 1 if bytes_max is None else 2
    if len(parts) != expected_parts:
        raise FrameError(f"a {type(message).__name__} cannot have {len(parts)} parts")

    if bytes_max is None:
        return b""
    if len(parts[1]) > bytes_max:
        raise FrameError(f"a {type(message).__name__} has {len(parts[1])} bytes: the limit is {bytes_max}")
    return parts[1]


def _check_wanted(message: ReadRequest, payload: bytes) -> None:
    """Raise `FrameError` unless every chunk size and every slice in the payload is valid."""
    count = wanted_count(message.slices, len(payload))
    listed_bytes = count * WANTED.size
    if not message.slices and count <= SMALL_READ_CHUNKS_MAX:  # faster than numpy
        for _, size in WANTED.iter_unpack(payload):
            if not 1 <= size <= CHUNK_BYTES_MAX:
                raise FrameError(f"a requested chunk must have 1 to {CHUNK_BYTES_MAX} bytes")
        return

    sizes = np.frombuffer(payload, "<u8", listed_bytes // 8).reshape(-1, WANTED.size // 8)[:, -1]
    if sizes.min() < 1 or sizes.max() > CHUNK_BYTES_MAX:
        raise FrameError(f"a requested chunk must have 1 to {CHUNK_BYTES_MAX} bytes")
    if not message.slices:
        return

    table = np.frombuffer(payload, "<u8", message.slices * SLICE.size // 8, listed_bytes).reshape(-1, SLICE.size // 8)
    offsets, runs, strides, counts = table.T
    if table.max() > CHUNK_BYTES_MAX or runs.min() < 1 or counts.min() < 1 or counts.max() > SLICE_RUNS_MAX:
        raise FrameError(f"a slice must have 1 to {SLICE_RUNS_MAX} non-empty runs inside a chunk")
    if ((strides < runs) & (counts > 1)).any():
        raise FrameError("the runs of a slice must not overlap")

    ends = np.concatenate([np.zeros(1, np.uint64), offsets + strides * (counts - 1) + runs])  # below 2^47: no overflow
    numbers = np.frombuffer(payload, "<u2", offset=listed_bytes + table.nbytes)
    if numbers.max() > message.slices or (ends[numbers] > sizes).any():
        raise FrameError("a slice is not in the table, or ends beyond its chunk")
