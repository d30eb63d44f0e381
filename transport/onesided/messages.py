"""The calls by which a reader asks for offers and leases chunks, to copy them itself.

A call is ``T`` and one of the types below (codec.py). A response is encoded in the same way, without the ``T``. They
are ordinary calls between two transports, which handle them themselves.

| call | response | meaning |
|---|---|---|
| `OfferRequest` | `Offers` | report the holder's instance id, and the backends that can read its arena |
| `LeaseRequest` | `LeaseReply` | lease these chunks, listed as in `frames.ReadRequest`, and say where they are |
| `RenewRequest` | `Acknowledgement` | extend the lease until `lease_s` from now |
| `ReleaseRequest` | `Acknowledgement` | end these leases; some of their chunks arrived with a wrong checksum |

The reader chooses its own name and the numbers of its leases. So it can release a lease even if the response never
arrived. Its name is random, and only the holder knows it. The decoder checks lengths and counts. All functions are
pure and thread-safe.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from kvmesh.base.errors import ProtocolError
from kvmesh.base.units import KIB
from kvmesh.transport.codec import Decoder, WireMessage, encode
from kvmesh.transport.frames import HELD, OUTCOMES, FrameError, ReadRequest, WantedList, decode_at_holder, encode_read
from kvmesh.transport.interface import Want
from kvmesh.transport.limits import (
    HEADER_BYTES_MAX,
    INSTANCE_BYTES,
    LEASE_CHUNKS_MAX,
    LEASE_S_MAX,
    LEASES_PER_READER_MAX,
    READ_WINDOW_BYTES_MIN,
)

OFFER_BYTES_MAX: Final = 64 * KIB
"""The maximum size of one backend's offer (its connection details). NIXL's metadata takes a few KiB."""
OFFERS_PER_PEER_MAX: Final = 8


CALL_PREFIX: Final = b"T"
ITEM: Final = struct.Struct("<BQQ")

type Instance = Annotated[bytes, msgspec.Meta(min_length=INSTANCE_BYTES, max_length=INSTANCE_BYTES)]
Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
type Lease = Annotated[float, msgspec.Meta(gt=0, le=LEASE_S_MAX)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=16)]
type Offer = Annotated[bytes, msgspec.Meta(max_length=OFFER_BYTES_MAX)]


class OfferRequest(WireMessage, frozen=True, tag=1):
    """Asks a holder which backends can read its arena, and for their connection details (its offers)."""


class LeaseRequest(WireMessage, frozen=True, tag=2):
    """Lease chunks. `header` and `wanted` are the header and payload of a `frames.ReadRequest`, whose id is the lease's
    number."""

    instance: Instance
    """The instance id of the holder that the request is for."""
    reader: Instance
    header: Annotated[bytes, msgspec.Meta(max_length=HEADER_BYTES_MAX)]
    wanted: bytes


class RenewRequest(WireMessage, frozen=True, tag=3):
    """Renew a lease."""

    reader: Instance
    lease: Number
    lease_s: Lease


class ReleasedLease(WireMessage, frozen=True):
    """A lease that is not needed any more."""

    lease: Number
    corrupt: Annotated[list[Number], msgspec.Meta(max_length=LEASE_CHUNKS_MAX)]
    """The chunks that do not match their checksum, by their index in the `LeaseRequest`."""


class ReleaseRequest(WireMessage, frozen=True, tag=4):
    """End some leases."""

    reader: Instance
    leases: Annotated[list[ReleasedLease], msgspec.Meta(min_length=1, max_length=LEASES_PER_READER_MAX)]


class Offers(WireMessage, frozen=True, tag=5):
    """The response to `OfferRequest`."""

    instance: Instance
    arena_bytes: Number
    by_backend: Annotated[dict[Name, Offer], msgspec.Meta(max_length=OFFERS_PER_PEER_MAX)]


class LeaseReply(WireMessage, frozen=True, tag=6):
    """The response to `LeaseRequest`, with one packed `LeasedChunk` for each requested chunk."""

    items: Annotated[bytes, msgspec.Meta(max_length=ITEM.size * LEASE_CHUNKS_MAX)]


class Acknowledgement(WireMessage, frozen=True, tag=7):
    """The response to `RenewRequest` and `ReleaseRequest`. `known` is false if a lease had ended already."""

    known: bool


class LeasedChunk(NamedTuple):
    """The location of one wanted chunk, or the reason why it is not leased."""

    state: int
    checksum: int
    """The checksum of the chunk, or of the wanted part."""
    offset: int
    """The offset of the whole chunk in the arena."""


class Batch(NamedTuple):
    """A decoded `LeaseRequest`."""

    lease: int
    lease_s: float
    wanted: WantedList


Request = OfferRequest | LeaseRequest | RenewRequest | ReleaseRequest
Answer = Offers | LeaseReply | Acknowledgement
_requests = Decoder[Request](Request, "lease")
_answers = Decoder[Answer](Answer, "lease")


def encode_request(request: Request) -> bytes:
    """Serialize a request as an RPC payload, prefixed with `CALL_PREFIX`."""
    return CALL_PREFIX + encode(request)


def decode_request(data: bytes) -> Request:
    """Decode an RPC payload that begins with `CALL_PREFIX`. Raises `ProtocolError`."""
    return _requests.decode(memoryview(data)[len(CALL_PREFIX) :])


def decode_answer[A: (Offers, LeaseReply, Acknowledgement)](kind: type[A], data: bytes) -> A:
    """Decode a response, which must be of type `kind`. Raises `ProtocolError`."""
    answer = _answers.decode(data)
    if not isinstance(answer, kind):
        raise ProtocolError(f"{type(answer).__name__} is not a valid response to a lease request")
    return answer


def lease_request(instance: bytes, reader: bytes, lease: int, lease_s: float, wants: Sequence[Want]) -> LeaseRequest:
    """Build the `LeaseRequest` for the chunks, or parts of chunks, in `wants`."""
    return LeaseRequest(instance, reader, *encode_read(lease, READ_WINDOW_BYTES_MIN, lease_s, wants))


def batch_of(message: LeaseRequest) -> Batch:
    """Decode the lease number, duration and chunk list of a `LeaseRequest`. Raises `ProtocolError`."""
    try:
        read, payload = decode_at_holder([message.header, message.wanted])
    except FrameError as error:
        raise ProtocolError(f"the chunk list of a lease request is malformed: {error}") from None
    if not isinstance(read, ReadRequest) or read.id >= 1 << 63 or read.lease_s > LEASE_S_MAX:
        raise ProtocolError("the chunk list of a lease request is malformed")

    wanted = WantedList(read, payload)
    if wanted.count > LEASE_CHUNKS_MAX:
        raise ProtocolError(f"a lease request has {wanted.count} chunks: the limit is {LEASE_CHUNKS_MAX}")
    return Batch(read.id, read.lease_s, wanted)


def pack_items(items: Iterable[LeasedChunk]) -> bytes:
    """The items of a `LeaseReply` as bytes."""
    return b"".join(ITEM.pack(*item) for item in items)


def unpack_items(packed: bytes, wants: Sequence[Want], arena_bytes: int) -> list[LeasedChunk]:
    """Decode the items of a `LeaseReply`. Raises `ProtocolError` unless there is one valid item for each of `wants`,
    and every leased chunk lies inside the holder's arena."""
    if len(packed) != ITEM.size * len(wants):
        raise ProtocolError(f"a lease response of {len(packed)} bytes does not match {len(wants)} leased chunks")

    items = [LeasedChunk(*fields) for fields in ITEM.iter_unpack(packed)]
    for item, want in zip(items, wants, strict=True):
        if item.state >= len(OUTCOMES):
            raise ProtocolError(f"a leased chunk has the unknown state {item.state}")
        if item.state == HELD and item.offset > arena_bytes - want.whole_bytes:
            raise ProtocolError("a leased chunk is outside the peer's cache memory")
    return items
