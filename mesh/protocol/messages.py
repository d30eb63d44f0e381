"""The messages between a client and its agent, over a unix socket on one host.

    client                                agent
    Hello(version, …)                 →
                                      ←   Welcome(node, epoch, arena size, …) with the arena's fd, or a FailureReply
    OpenSpaceRequest, GetRequest, …   →
                                      ←   one reply each; to a GetRequest several GetProgress, the last one final
    AbandonRequest, SuspectRequest, … →   (no reply)

A frame (`kvmesh.protocol.frames`) holds one msgpack array: the type's tag, then its fields in order. The bytes of
chunks are never sent: messages name an extent of the arena by its offset. Keys and checksums are sent as blobs
(`kvmesh.protocol.blobs`).

All leases and reservations of a client belong to its connection. When the connection closes, for whatever reason, the
agent takes them back. The leases of a get also expire, unless they are renewed; any connection may renew them. An
unknown tag, an extension type, or a wrong field is a `ProtocolError`. This module does no I/O.

A connection speaks the lower version of its two ends. So a new version only appends fields that have defaults, and
sends a new tag or `Reason` only if that version has it. Unknown fields are skipped, except by version 11.
"""

from __future__ import annotations

from numbers import Integral
from typing import Annotated, Any, Final

import msgspec

from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.limits import AGENT_PROTOCOL_VERSION, RENEWALS_PER_MESSAGE_MAX, SESSION_SPACES_MAX
from kvmesh.protocol.engine_report import REPORT_BYTES_MAX
from kvmesh.protocol.frames import LENGTH, framed
from kvmesh.protocol.handover import Role
from kvmesh.protocol.prompt_tags import TagBytes
from kvmesh.protocol.reasons import Reason
from kvmesh.transport.errors import (
    AgentUnavailableError,
    CallerError,
    ChunkTooLargeError,
    KVMeshError,
    NamespaceError,
    ProtocolError,
)
from kvmesh.transport.limits import DEADLINE_MAX_S, KEY_BYTES

LABELS_VERSION: Final = 12
"""The version that added the `label` of `ReserveRequest` and `RequestReport`."""
SIGNALS_VERSION: Final = 12
"""The version that added the queries `EndHandoverQuery` and `SignalsQuery`."""
SETS_VERSION: Final = 13
"""The version that added `Hello.process`, `LookupRequest.shards`, the last two fields of `LoadReport`, and
`ModelSpacesQuery`."""
PROMPTS_VERSION: Final = 14
"""The version that added `PromptReport`."""
STREAMS_VERSION: Final = 15
"""The version that added `stall_s` to gets and prefetches, the last two fields of `GetRequest`, and
`RequestReport.is_continued`."""
REGISTERED_VERSION: Final = 16
"""The version that added `RegisteredReport`."""
URL_LENGTH_MAX: Final = 2048
LABEL_CHARS_MAX: Final = 100
ERROR_CHARS_MAX: Final = 500
KEEP_S_MAX: Final = 366 * 86_400.0
SERVED_MODELS_MAX: Final = 64
"""The most models and LoRA adapters that one engine reports."""


Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
StallSeconds = Annotated[float, msgspec.Meta(gt=0, le=DEADLINE_MAX_S)]
Label = Annotated[str, msgspec.Meta(max_length=LABEL_CHARS_MAX)]


class Message(msgspec.Struct, frozen=True, array_like=True):
    """One message. A reply has the `id` of its request."""

    id: int


# --- from the client -------------------------------------------------------------------------------------------------
class Hello(Message, frozen=True, tag="hello"):
    """The first frame. The position of its first two fields never changes, so that any two versions can refuse each
    other."""

    version: int
    pid: int
    process: Annotated[str, msgspec.Meta(max_length=64)] = ""
    """A random id of the client's process. Processes in different containers often have the same `pid`."""


class OpenSpaceRequest(Message, frozen=True, tag="open"):
    """Make a namespace known to the agent: its fields as JSON."""

    space: bytes


class ReserveRequest(Message, frozen=True, tag="reserve"):
    """Reserve extents for the chunks `keys`; answered by `ReserveReply`."""

    space_id: bytes
    keys: bytes
    parents: bytes
    """For each key the key before it in its chain."""
    pinned: bool
    ttl_s: float | None
    label: Label = ""
    """`pinned`, `ttl_s` and `label` also apply to chunks that are held already."""
    places: list[int] = []
    """`Chunk.place` for each position of the prompt, up to that of the last key."""


class CommitRequest(Message, frozen=True, tag="commit"):
    """The reserved chunks `keys` are written, with these checksums; answered by `CountReply`."""

    keys: bytes
    checksums: bytes


class AbandonRequest(Message, frozen=True, tag="abandon"):
    """Return reservations. No reply."""

    keys: bytes


class ScratchRequest(Message, frozen=True, tag="scratch"):
    """Reserve an extent that can never be committed, in place of this connection's last one; answered by
    `ReserveReply`. With 0 bytes it only returns the last one, and has no reply."""

    size_bytes: Count


class FallbackReport(Message, frozen=True, tag="fallback"):
    """The client's process has fallen back to pageable GPU copies, because of this error. No reply."""

    error: Annotated[str, msgspec.Meta(max_length=ERROR_CHARS_MAX)]


class RegisteredReport(Message, frozen=True, tag="registered"):
    """The share of the arena that the client's process has registered with CUDA. No reply."""

    share: Annotated[float, msgspec.Meta(ge=0, le=1)]
    has_ended: bool


class GetRequest(Message, frozen=True, tag="get"):
    """Lease the cached prefix of a chain, fetching what peers hold; answered by `GetProgress`, the last one
    final."""

    space_id: bytes
    keys: bytes
    deadline_s: float
    lease_s: float
    """How long the leases last unless they are renewed."""
    prefill_tokens_per_s: float | None = None
    """The engine's prefill throughput. Chunks that would take longer to fetch than to compute are not fetched."""
    part: tuple[Count, Count, Count, Count] | None = None
    """Only this slice of each chunk: offset, run, stride (bytes), number of runs."""
    is_reported: bool = False
    """A `RequestReport` follows, which is listed and counted in its place."""
    stall_s: StallSeconds | None = None
    """End the get after this long without progress. Until then there is a report at least this often, if only an empty
    one."""
    parent: Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES)] = b""
    is_transient: bool = False
    """See `Mesh.get`."""


class WatchRequest(Message, frozen=True, tag="watch"):
    """The client waits for the next chunk of the get `get`. So report each chunk that arrives, and not only the first
    chunks and the end. No reply of its own."""

    get: int


class StopGetRequest(Message, frozen=True, tag="stop_get"):
    """End the get `get` early. The client keeps the leases of the first `known` chunks, and knows of no
    others. No reply."""

    get: int
    known: Count


class ReleaseLeasesRequest(Message, frozen=True, tag="release"):
    """Return leases of the get `get`, by the offsets in its `GetProgress`. Without offsets: all. No reply."""

    get: int
    offsets: list[int]


class RenewLeasesRequest(Message, frozen=True, tag="renew"):
    """Renew the leases of gets, (session, get) each; answered by `RenewReply`."""

    gets: Annotated[list[tuple[int, int]], msgspec.Meta(max_length=RENEWALS_PER_MESSAGE_MAX)]


class SuspectRequest(Message, frozen=True, tag="suspect"):
    """A chunk's bytes in the arena do not match its checksum. No reply."""

    key: bytes


class PrefetchRequest(Message, frozen=True, tag="prefetch"):
    """Start to fetch what peers hold of a chain. Leases nothing. `CountReply` answers at once with the number of chunks
    on their way."""

    space_id: bytes
    keys: bytes
    deadline_s: float
    prefill_tokens_per_s: float | None = None
    stall_s: StallSeconds | None = None


class LookupRequest(Message, frozen=True, tag="lookup"):
    """Estimate what a `GetRequest` of this chain would give. Leases and moves nothing; answered by `LookupReply`."""

    space_id: bytes
    keys: bytes
    deadline_s: float
    prefill_tokens_per_s: float | None = None
    part: tuple[Count, Count, Count, Count] | None = None
    decides: bool = False
    """The client will get only the chunks that this lookup finds, so the missing chunks count as missed."""
    each: bool = False
    """Reply for each chunk separately, too."""
    node: str = ""
    """The node that will get the chunks, if it is another one."""
    shards: Count = 0
    """See `Mesh.lookup`."""


class PinRequest(Message, frozen=True, tag="pin"):
    """Pin chunks against eviction, or unpin them; answered by `CountReply`."""

    keys: bytes
    pinned: bool


class KeepRequest(Message, frozen=True, tag="keep"):
    """Set a retention hint or a label on a chain; answered by `CountReply`."""

    keys: bytes
    keep_s: Annotated[float, msgspec.Meta(ge=0, le=KEEP_S_MAX)] | None
    """0: the chain will not be requested again, so it is evicted first. None: no change."""
    until_used: bool = False
    """The next get of a chunk also ends that chunk's retention."""
    label: Label = ""


class DeleteRequest(Message, frozen=True, tag="delete"):
    """Remove this node's copies; answered by `CountReply` when the disks have recorded it."""

    keys: bytes


class LoadReport(Message, frozen=True, tag="load"):
    """The sending engine's load: the tokens that it has yet to prefill, in running and waiting requests. No reply."""

    queue_tokens: Count
    prefill_tokens_per_s: Annotated[float, msgspec.Meta(gt=0)] | None = None
    serves: Annotated[dict[str, bytes], msgspec.Meta(max_length=SERVED_MODELS_MAX)] = {}
    """The namespaces of the models that the engine serves, as JSON, by the models' names in requests."""
    url: Annotated[str, msgspec.Meta(max_length=URL_LENGTH_MAX)] = ""
    """The engine's URL. Empty: the agent's ``--engine`` gives it."""
    open_requests: Count = 0
    serves_all: bool = False
    role: Role = "both"
    namespaces: NamespaceSet | None = None
    report: Annotated[bytes, msgspec.Meta(max_length=REPORT_BYTES_MAX)] = b""
    """An `EngineReport` as JSON. Older agents read only the fields above."""


class RequestReport(Message, frozen=True, tag="request"):
    """The prefill of a request begins: see `Mesh.report_request`. Answered by `CountReply`."""

    space_id: bytes
    """Empty if the engine does not know its namespace yet."""
    chains: list[bytes]
    part: tuple[Count, Count, Count, Count] | None
    prompt_tokens: Count
    engine_tokens: Count
    loaded_tokens: Count
    load_s: Annotated[float, msgspec.Meta(ge=0, le=DEADLINE_MAX_S)]
    reason: Reason | None
    is_warm_up: bool
    prefill_tokens_per_s: float | None
    is_handover: bool = False
    label: Label = ""
    is_continued: bool = False
    """This message only carries further chains, which did not fit into the request's first report."""


class PromptReport(Message, frozen=True, tag="prompt"):
    """The chunk keys of a request that a router has tagged (`prompt_tags`). No reply."""

    tag: TagBytes
    previous: TagBytes
    tokens: Count
    chains: Annotated[list[tuple[bytes, bytes]], msgspec.Meta(min_length=1)]
    """The id of each of the engine's namespaces, with the keys there. The first is the one of its `LoadReport`."""
    is_prefill: bool
    """Another engine will decode the request."""


class QueryRequest(Message, frozen=True, tag="query"):
    """A query about the cluster (`kvmesh.queries.query_handler`); answered by `QueryReply`."""

    body: bytes


# --- from the agent --------------------------------------------------------------------------------------------------
class Welcome(Message, frozen=True, tag="welcome"):
    """The connection is open. The arena's file descriptor comes with this frame."""

    version: int
    """The protocol version that the connection speaks."""
    node: str
    epoch: int
    arena_bytes: int
    session: int
    """The number of this connection, for `RenewLeasesRequest`."""


class OpenSpaceReply(Message, frozen=True, tag="opened"):
    """The namespace is open. `notes` say why its chunks will not be found, such as another dtype on a peer."""

    notes: list[str]


class ReserveReply(Message, frozen=True, tag="reserved"):
    """For each key an offset in the arena, or a `kvmesh.store.chunk.ReserveRefusal` (negative)."""

    offsets: list[int]


class CountReply(Message, frozen=True, tag="counted"):
    """The number of chunks to which a request applied."""

    chunks: int
    disks_away: list[str] = []
    """After a delete: the disks that may still have them."""


class LookupReply(Message, frozen=True, tag="found"):
    """The length in chunks of a chain's prefix on this node, and of the prefix that a get would probably return."""

    local: int
    chunks: int
    fetch_s: list[float] = []
    """For each chunk, the time that it adds to a fetch; infinite if no node has it. Only if the request says `each`."""


class GetProgress(Message, frozen=True, tag="progress"):
    """The next chunks of a chain are leased. `offsets` follow those of the `GetProgress` before."""

    offsets: list[int]
    checksums: bytes
    """XXH3-64 of the bytes at each offset."""
    final: bool
    fetched: int = 0
    """How many of all chunks so far came from peers for this request. In the final message only."""
    bytes_moved: int = 0
    misses: list[tuple[str, int]] = []
    """The reasons of all missing chunks (`kvmesh.protocol.reasons`), each with the number of consecutive chunks that
    have it. In the final message only."""
    wholes: list[int] = []
    """If a part was wanted: those of `offsets` where the whole chunk is stored."""


class RenewReply(Message, frozen=True, tag="renewed"):
    """For each get of a `RenewLeasesRequest`: whether its leases continue. False: they have expired, and the chunks may
    be gone."""

    lasting: list[bool]


class QueryReply(Message, frozen=True, tag="answer"):
    """A JSON document."""

    body: bytes


class FailureReply(Message, frozen=True, tag="failed"):
    """The request failed: the name of an error of `kvmesh.transport.errors`, and its message."""

    error: str
    message: str


Request = (
    Hello
    | OpenSpaceRequest
    | ReserveRequest
    | CommitRequest
    | AbandonRequest
    | ScratchRequest
    | FallbackReport
    | RegisteredReport
    | GetRequest
    | WatchRequest
    | StopGetRequest
    | ReleaseLeasesRequest
    | RenewLeasesRequest
    | SuspectRequest
    | PrefetchRequest
    | LookupRequest
    | PinRequest
    | KeepRequest
    | DeleteRequest
    | LoadReport
    | RequestReport
    | PromptReport
    | QueryRequest
)
Reply = (
    Welcome
    | OpenSpaceReply
    | ReserveReply
    | CountReply
    | LookupReply
    | GetProgress
    | RenewReply
    | QueryReply
    | FailureReply
)


def plain(value: object) -> bytes | float | int:
    """Encode a `Key`, which is a subclass of bytes, and numpy's numbers."""
    if isinstance(value, bytes):
        return bytes(value)
    if isinstance(value, float):
        return float(value)
    if isinstance(value, Integral):
        return int(value)
    raise TypeError(f"a message cannot contain a {type(value).__name__}")


_encoder = msgspec.msgpack.Encoder(enc_hook=plain)
_requests: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
_replies: msgspec.msgpack.Decoder[Reply] = msgspec.msgpack.Decoder(Reply)
_anything = msgspec.msgpack.Decoder(list[Any])

_ADDED: Final[dict[type[Message], list[tuple[int, str]]]] = {
    ReserveRequest: [(LABELS_VERSION, "label"), (SETS_VERSION, "places")],
    RequestReport: [(LABELS_VERSION, "label"), (STREAMS_VERSION, "is_continued")],
    GetRequest: [(STREAMS_VERSION, "stall_s")],
    PrefetchRequest: [(STREAMS_VERSION, "stall_s")],
    Hello: [(SETS_VERSION, "process")],
    LookupRequest: [(SETS_VERSION, "shards")],
    LoadReport: [(SETS_VERSION, "namespaces")],
}
"""The first field that each version has appended to a request, the oldest version first."""

# The errors that an agent can raise in a client. Any other arrives as KVMeshError.
_ERRORS: dict[str, type[KVMeshError]] = {
    error.__name__: error
    for error in (AgentUnavailableError, CallerError, NamespaceError, ChunkTooLargeError, ProtocolError)
}


def frame(message: Message) -> bytes:
    """`message` as the bytes of one frame."""
    return framed(_encoder.encode(message))


def request_frame(request: Message, version: int = AGENT_PROTOCOL_VERSION) -> bytes:
    """A client's request as one frame of protocol `version`. Raises `CallerError` if the agent would reject it."""
    data = frame(request)
    check_fields(request, memoryview(data)[LENGTH.size :], _requests)

    for since, field in _ADDED.get(type(request), ()):
        if version < since:
            known = msgspec.structs.astuple(request)[: request.__struct_fields__.index(field)]
            return framed(_encoder.encode([request.__struct_config__.tag, *known]))
    return data


def check_fields(message: msgspec.Struct, body: bytes | memoryview, decoder: msgspec.msgpack.Decoder[Any]) -> None:
    """Raises `CallerError` with the field of `message` that keeps `decoder` from reading `body`.

    The other side would end the connection, and with it the leases of other calls."""
    try:
        decoder.decode(body)
    except msgspec.ValidationError as error:
        what, _, place = str(error).partition(" - at `$[")
        field = message.__struct_fields__[int(place.partition("]")[0]) - 1]
        raise CallerError(f"{field} cannot be sent: {what}") from None


class OpenSpaces(dict[bytes, Namespace]):
    """The namespaces that are open on one connection, by their `id_bytes`, the oldest first. Client and agent each keep
    this list, and by this one rule both lists are always equal."""

    def add(self, space: Namespace) -> Namespace | None:
        """Record an opened namespace. Beyond `SESSION_SPACES_MAX` the oldest one is closed, and returned."""
        self[space.id_bytes] = space
        if len(self) <= SESSION_SPACES_MAX:
            return None
        return self.pop(next(iter(self)))


def decode_request(body: bytes) -> Request:
    """Decode a frame from a client. Raises `ProtocolError`."""
    try:
        return _requests.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"malformed message from a client: {error}") from None


def decode_reply(body: bytes) -> Reply:
    """Decode a frame from an agent. Raises `ProtocolError`."""
    try:
        return _replies.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"malformed message from the agent: {error}") from None


def hello_version(body: bytes) -> int:
    """The protocol version in a client's first frame, whatever that version is. Raises `ProtocolError` if the frame is
    not a hello."""
    try:
        fields = _anything.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        fields = []
    if len(fields) < 3 or fields[0] != "hello" or not isinstance(fields[2], int):
        raise ProtocolError("the first message of a client must be its hello")
    return fields[2]


def failure(id_: int, error: Exception) -> FailureReply:
    """The reply that raises `error` in the client."""
    return FailureReply(id_, type(error).__name__, str(error))


def to_exception(failed: FailureReply) -> KVMeshError:
    """The exception for an agent's `FailureReply`."""
    return _ERRORS.get(failed.error, KVMeshError)(failed.message)
