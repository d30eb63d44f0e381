"""The messages by which nodes find each other (without gossip) and follow each other's journals.

    request                response
    MeshPing               MeshPong
    Leave                  LeaveAck
    EntriesRequest         Entries | Stale
    SlowEntriesRequest     Entries | Stale
    FingerprintsRequest    Fingerprints | Stale
    DescriptionsRequest    Descriptions | Stale
    SnapshotRequest        SnapshotPage | Stale | Busy
    LinksRequest           LinkedAnswer, or the response to the wrapped request

Plain values: no I/O, no clock. `kvmesh.transport.codec` encodes them.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from kvmesh.discovery.head import HEAD_BYTES
from kvmesh.discovery.limits import (
    DESCRIPTION_BYTES_MAX,
    JOURNAL_BATCH_ENTRIES_MAX,
    JOURNAL_BUCKETS,
    LINK_BYTES,
    META_CHARS_MAX,
    META_ITEMS_MAX,
    NAME_BYTES_MAX,
    NAMESPACE_ID_BYTES,
    PEERS_TOLD_MAX,
    SNAPSHOT_PAGE_ENTRIES_MAX,
    SPACES_MAX,
)
from kvmesh.discovery.packing import PackedEntries
from kvmesh.transport.codec import Decoder, WireMessage
from kvmesh.transport.limits import KEY_BYTES, MESH_PROTOCOL_VERSION

ADDRESS_CHARS_MAX: Final = 300


Name = Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX, pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*\Z")]
Address = Annotated[str, msgspec.Meta(min_length=1, max_length=ADDRESS_CHARS_MAX, pattern=r"^[!-~]+\Z")]
Number = Annotated[int, msgspec.Meta(ge=0)]
HeadBytes = Annotated[bytes, msgspec.Meta(min_length=HEAD_BYTES, max_length=HEAD_BYTES)]
HeadBytesOrNone = Annotated[bytes, msgspec.Meta(max_length=HEAD_BYTES)]
"""An encoded head; empty for a process without a journal (a controller)."""
Description = Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)]
Role = Literal["agent", "controller", "router"]


class Identity(WireMessage, frozen=True):
    """A process, as it describes itself. `epoch` is larger at each start. `address` is that of its transport."""

    name: Name
    role: Role
    epoch: Number
    address: Address
    protocol_version: Number = MESH_PROTOCOL_VERSION
    meta: Annotated[
        dict[
            Annotated[str, msgspec.Meta(max_length=64)],
            Annotated[str, msgspec.Meta(max_length=META_CHARS_MAX)],
        ],
        msgspec.Meta(max_length=META_ITEMS_MAX),
    ] = msgspec.field(default_factory=dict)


class MeshPing(WireMessage, frozen=True, tag=1):
    """A liveness probe with the sender's identity and head. The receiver responds with its own."""

    identity: Identity
    head: HeadBytesOrNone


class MeshPong(WireMessage, frozen=True, tag=2):
    """The response to `MeshPing`: the responder's identity and head, and addresses of members that it sees alive."""

    identity: Identity
    head: HeadBytesOrNone
    known: Annotated[list[Address], msgspec.Meta(max_length=PEERS_TOLD_MAX)]


class Leave(WireMessage, frozen=True, tag=3):
    """Announces that the sender is shutting down."""

    name: Name
    epoch: Number


class LeaveAck(WireMessage, frozen=True, tag=4):
    """The response to `Leave`."""


class EntriesRequest(WireMessage, frozen=True, tag=5):
    """Requests at most `limit` entries after `seq`. A long poll: if there are none, the response may be delayed."""

    follower: Name
    epoch: Number
    seq: Number
    limit: Annotated[int, msgspec.Meta(ge=1, le=JOURNAL_BATCH_ENTRIES_MAX)]


class Entries(WireMessage, frozen=True, tag=6):
    """The entries `first_seq`, `first_seq + 1`, … There may be none. `descriptions` has one per DESCRIBE, in order."""

    head: HeadBytes
    first_seq: Number
    packed: PackedEntries
    descriptions: Annotated[list[Description], msgspec.Meta(max_length=JOURNAL_BATCH_ENTRIES_MAX)]


class Stale(WireMessage, frozen=True, tag=7):
    """The request has another epoch, or its entries are no longer in the ring: compare fingerprints."""

    head: HeadBytes


class Busy(WireMessage, frozen=True, tag=8):
    """Too many followers read snapshots: try again later."""

    head: HeadBytes
    retry_after_ms: Annotated[int, msgspec.Meta(ge=0, le=60_000)]


class FingerprintsRequest(WireMessage, frozen=True, tag=9):
    """Requests the fingerprints of all buckets."""

    follower: Name
    epoch: Number


class Fingerprints(WireMessage, frozen=True, tag=10):
    """The 8-byte fingerprints of the 256 buckets as of the head's seq, and one of all descriptions."""

    head: HeadBytes
    buckets: Annotated[bytes, msgspec.Meta(min_length=8 * JOURNAL_BUCKETS, max_length=8 * JOURNAL_BUCKETS)]
    descriptions: Number


class DescriptionsRequest(WireMessage, frozen=True, tag=11):
    """Requests the descriptions in the order of the namespace ids, from the first one after `after`."""

    follower: Name
    epoch: Number
    after: Annotated[bytes, msgspec.Meta(max_length=NAMESPACE_ID_BYTES)]


class Descriptions(WireMessage, frozen=True, tag=12):
    """A page of descriptions. The last page has no `resume_after`."""

    head: HeadBytes
    resume_after: Annotated[bytes, msgspec.Meta(max_length=NAMESPACE_ID_BYTES)]
    namespace_ids: Annotated[bytes, msgspec.Meta(max_length=NAMESPACE_ID_BYTES * SPACES_MAX)]
    texts: Annotated[list[Description], msgspec.Meta(max_length=SPACES_MAX)]


class SnapshotRequest(WireMessage, frozen=True, tag=13):
    """Requests the chunks in these buckets (ascending), in the order of the keys, from the first one after `after`."""

    follower: Name
    epoch: Number
    buckets: Annotated[bytes, msgspec.Meta(min_length=1, max_length=JOURNAL_BUCKETS)]
    after: Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES)]


class SnapshotPage(WireMessage, frozen=True, tag=14):
    """All chunks after `after`, up to and including the key `resume_after`, as of the head. The last page has no
    `resume_after`."""

    head: HeadBytes
    resume_after: Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES)]
    packed: PackedEntries


class SlowEntriesRequest(EntriesRequest, frozen=True, tag=15):
    """An `EntriesRequest` that stays open for `SLOW_POLL_S`. Only for nodes that have `SLOW_POLL_FEATURE`."""


class LinksRequest(WireMessage, frozen=True, tag=16):
    """Wraps the request of a follower that supports links. Only for nodes that have `SETS_FEATURE`."""

    request: EntriesRequest | SlowEntriesRequest | SnapshotRequest


class LinkedAnswer(WireMessage, frozen=True, tag=17):
    """Wraps a response, and adds the links of the salted namespaces in it (`kvmesh.discovery.journal.tally`)."""

    answer: Entries | SnapshotPage
    links: Annotated[
        dict[bytes, Annotated[bytes, msgspec.Meta(min_length=LINK_BYTES, max_length=LINK_BYTES)]],
        msgspec.Meta(max_length=SNAPSHOT_PAGE_ENTRIES_MAX),
    ]


JournalRequest = EntriesRequest | SlowEntriesRequest | FingerprintsRequest | DescriptionsRequest | SnapshotRequest
Request = MeshPing | Leave | JournalRequest | LinksRequest
Answer = MeshPong | LeaveAck | Entries | Stale | Busy | Fingerprints | Descriptions | SnapshotPage | LinkedAnswer

decode_request = Decoder[Request](Request, "discovery").decode
decode_answer = Decoder[Answer](Answer, "discovery").decode
