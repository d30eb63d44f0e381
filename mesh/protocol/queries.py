"""Queries about the cluster, for `kvmesh nodes`, `map`, `locate`, `route`, `explain`, `top` and `keys`.

An agent accepts them on its unix socket. Agents and controllers accept them on the mesh port, in a call that begins
with `CALL_PREFIX`. A query is a tagged msgpack array. `kvmesh.queries.query_handler` answers with a JSON document.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from typing import Annotated, Final, Literal, Protocol, TypeVar

import msgspec

from kvmesh.discovery.gossip.keys import Operation
from kvmesh.discovery.gossip.wire.keyring import KEY_SIZES
from kvmesh.discovery.limits import DESCRIPTION_BYTES_MAX, NAMESPACE_ID_BYTES
from kvmesh.discovery.view import ViewGap
from kvmesh.keys.namespace_set import RANKS_MAX, AttentionWindow
from kvmesh.protocol.blobs import pack_keys
from kvmesh.protocol.handover import HandoverId, PrefillEnd
from kvmesh.protocol.messages import check_fields, plain
from kvmesh.protocol.prompt_tags import TagBytes
from kvmesh.transport.errors import PeerError, ProtocolError
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX, CHUNK_BYTES_MAX, DEADLINE_MAX_S, KEY_BYTES

CALL_PREFIX = b"Q"
ORDERED_DOCUMENTS_MAX: Final = 64
PURGE_FEATURE: Final = "purge"
"""The meta key of a node that accepts a `PurgeQuery`."""
PURGE_STEP_S: Final = 7.0
RELAY_FEATURE: Final = "relay"
"""The feature of a node that accepts a `RelayQuery`."""
DRAIN_FEATURE: Final = "drain"
"""The feature of a node that accepts `AdoptQuery`."""
HANDOVER_FEATURE: Final = "handover"
"""The feature of a node that accepts `AwaitQuery`."""
SIGNALS_FEATURE: Final = "signals"
"""The feature of a node that accepts `EndHandoverQuery` and `SignalsQuery`."""
LABELS_FEATURE: Final = "labels"
"""The feature of a node that accepts `LabelsQuery` and `RosterQuery`."""
PROMPTS_FEATURE: Final = "prompts"
"""The feature of a node that accepts `PromptListQuery`, `PromptKeysQuery`, `PromptBreakQuery` and `CopyPromptQuery`."""
DISKS_META: Final = "disks"
"""In the meta of an agent with `LABELS_FEATURE`: its number of disks."""
CACHE_META: Final = "cache"
"""In the meta of a cache node, which alone accepts a `SpillQuery`: the bytes of its memory and disks."""
QUOTAS_META: Final = "quotas"
"""In the meta of an agent with ``--quota``: a digest of the shares."""
AWAIT_S_MAX: Final = 2.0
ADOPTED_CHUNKS_MAX: Final = 256

AnswerT = TypeVar("AnswerT")


class Call(Protocol):
    """`Transport.call`: sends a request to the node at an address, and returns its response."""

    def __call__(self, address: str, request: bytes, *, timeout_s: float) -> Awaitable[bytes]: ...


class _Query(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class NodesQuery(_Query, frozen=True, tag="nodes"):
    """The members of the mesh."""


class ModelsQuery(_Query, frozen=True, tag="models"):
    """The models of all agents. Only for a node whose *nodes* document has ``engines``."""


class MapQuery(_Query, frozen=True, tag="map"):
    """The totals of all chunks, by namespace and by node."""


class LocateQuery(_Query, frozen=True, tag="locate"):
    """The nodes that hold a prefix of a chain. Keys as one blob."""

    keys: bytes


class RouteQuery(_Query, frozen=True, tag="route"):
    """The node with the lowest expected TTFT for a prompt. Keys as one blob."""

    keys: bytes
    tokens: Annotated[int, msgspec.Meta(ge=1, lt=1 << 40)]
    chunk_tokens: Annotated[int, msgspec.Meta(ge=1, lt=1 << 40)]
    chunk_bytes: Annotated[int, msgspec.Meta(ge=1, le=CHUNK_BYTES_MAX)]
    nodes: list[str] = []
    """The candidates; empty: all agents."""
    will_send: bool = False
    """The prompt will be sent to the chosen node, so later routing counts it as load."""


class ExplainQuery(_Query, frozen=True, tag="explain"):
    """What a get of a chain would do now, and why it would miss. Keys as one blob."""

    keys: bytes
    space_id: Annotated[bytes, msgspec.Meta(min_length=NAMESPACE_ID_BYTES, max_length=NAMESPACE_ID_BYTES)]
    description: Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)]
    """The namespace's fields, as in a journal."""
    chunk_tokens: Annotated[int, msgspec.Meta(ge=1, lt=1 << 40)]
    chunk_bytes: Annotated[int, msgspec.Meta(ge=1, le=CHUNK_BYTES_MAX)]
    deadline_s: Annotated[float, msgspec.Meta(ge=0, le=DEADLINE_MAX_S)]
    prefill_tokens_per_s: Annotated[float, msgspec.Meta(gt=0)] | None = None


class OrderQuery(_Query, frozen=True, tag="order"):
    """The order of documents after `front` that gives the longest cached prefix. Tokens as uint32 blobs."""

    space: bytes
    """The namespace as JSON."""
    front: bytes
    documents: Annotated[list[bytes], msgspec.Meta(max_length=ORDERED_DOCUMENTS_MAX)]
    keep_last: Annotated[int, msgspec.Meta(ge=0)] = 0


class InspectQuery(_Query, frozen=True, tag="inspect"):
    """What this node knows of the chunks of a chain, or of a label."""

    keys: bytes
    label: str = ""


class LastGetsQuery(_Query, frozen=True, tag="gets"):
    """The last gets of this node's engines."""

    count: Annotated[int, msgspec.Meta(ge=1)]


class UsageQuery(_Query, frozen=True, tag="usage"):
    """This node's hits, misses and saved prefill time."""


class TopQuery(_Query, frozen=True, tag="top"):
    """The hits, misses and saved prefill time of all nodes."""


class LoadQuery(_Query, frozen=True, tag="load"):
    """How busy the engines of this node are."""


class EngineQuery(_Query, frozen=True, tag="engine"):
    """The namespaces of the engine at this URL (`EngineLoads.served_at`). Only a client sends it, to its agent."""

    url: str
    is_loopback: bool


class PeersRateQuery(_Query, frozen=True, tag="peers_rate"):
    """The prefill throughput of peers that hold chunks of this namespace. Only a client sends it, to its agent."""

    space_id: bytes


class PrefetchQuery(_Query, frozen=True, tag="prefetch"):
    """An engine of this node will soon get a chain: start to fetch what peers hold of it. The namespace as JSON."""

    space: bytes
    keys: bytes
    prefill_tokens_per_s: Annotated[float, msgspec.Meta(gt=0)] | None = None


class PrefetchSetQuery(_Query, frozen=True, tag="prefetch_set"):
    """A prefetch in all namespaces of the engine, each with its keys. Only for agents with `SETS_FEATURE`."""

    chains: Annotated[list[tuple[bytes, bytes, AttentionWindow]], msgspec.Meta(min_length=1, max_length=RANKS_MAX)]
    prefill_tokens_per_s: Annotated[float, msgspec.Meta(gt=0)] | None = None


class ModelSpacesQuery(_Query, frozen=True, tag="model_spaces"):
    """The layouts and shards in which the cluster holds chunks of a model. Only a client sends it, to its agent."""

    model: str
    revision: str


class StatsQuery(_Query, frozen=True, tag="stats"):
    """The counters of this process."""


class ChangesQuery(_Query, frozen=True, tag="changes"):
    """Which of these keys this node holds, and what it has evicted since the entry `seq` of its journal."""

    keys: bytes
    epoch: int
    seq: int


class KeysQuery(_Query, frozen=True, tag="keys"):
    """List the gossip keys of all nodes, or change them on all nodes. The key is empty for a list."""

    operation: Operation
    key: Annotated[bytes, msgspec.Meta(max_length=max(KEY_SIZES))] = b""


class PurgeQuery(_Query, frozen=True, tag="purge"):
    """One step of a purge (`kvmesh.client.purge`) on the agent `node`, to which any other node passes it on. It goes
    only to agents that advertise `PURGE_FEATURE`."""

    by: Literal["model", "tenant", "salt", "label", "all"]
    value: str
    unattributed: bool = False
    """Chunks that cannot be attributed count as matches."""
    node: str = ""
    step: Literal["find", "count", "delete", "erase", "wait", "forget"] = "count"
    served: list[tuple[str, str, str]] = []
    """The served name, model and revision of each model that any node's engines have served."""
    keys: bytes = b""
    """Chunks to which any node has given the label. With an empty label: those whose labels are lost."""
    offset: Annotated[int, msgspec.Meta(ge=0, lt=1 << 40)] = 0


class PurgeAnswer(msgspec.Struct):
    """The result of one step of a purge on one node."""

    chunks: int = 0
    size_bytes: int = 0
    unattributed: int = 0
    is_busy: bool = False
    """The node has more to delete or to erase."""
    away: list[str] = []
    """Disks and files that the node could not reach."""
    epoch: int = 0
    keys: bytes = b""
    served: list[tuple[str, str, str]] = []
    models: list[str] = []
    """The models of the node's namespaces."""
    shared: int = 0
    """How many of `chunks` have so many labels that any may match."""
    similar: list[str] = []
    """After a count without matches: similar names that the node knows in plain text."""


class LabelsQuery(_Query, frozen=True, tag="labels"):
    """The labels of these chunks, for a peer that fetches them. With `added` (`pack_labels`): add those labels to
    them."""

    keys: bytes
    added: bytes = b""


class LabelsAnswer(msgspec.Struct):
    """Each distinct set of labels (`pack_labels`), with the indexes of its keys. Unknown chunks are left out."""

    sets: list[tuple[bytes, list[int]]] = []


class KnownAgent(msgspec.Struct, frozen=True, tag="agent"):
    """One run of an agent, which may have ended."""

    name: Annotated[str, msgspec.Meta(max_length=256)]
    epoch: int
    has_disks: bool
    is_gone: bool = False
    """The agent cannot come back with chunks."""

    @classmethod
    def of_member(cls, name: str, epoch: int, state: str, meta: Mapping[str, str]) -> KnownAgent:
        """The record of a member. An older release does not advertise its disks, so it is assumed to have some."""
        has_disks = meta.get(DISKS_META) != "0"
        return cls(name, epoch, has_disks, is_gone=state == "left" and not has_disks)

    def supersedes(self, other: KnownAgent | None) -> bool:
        """Whether this record is newer than `other`, which has the same name."""
        return other is None or (self.epoch, self.is_gone) > (other.epoch, other.is_gone)


class RosterQuery(_Query, frozen=True, tag="roster"):
    """The agents that the agent `node` knows of, present or not. Other nodes forward the query. `gone`: agents that
    `node` is to record as gone."""

    node: str
    gone: list[KnownAgent] = []


class RosterAnswer(msgspec.Struct):
    """The response to a `RosterQuery`."""

    agents: list[KnownAgent] = []
    """The agents in the node's saved roster."""
    members: list[KnownAgent] = []
    """The other agents in the node's membership."""
    is_joining: bool = False
    """The node's view of the cluster is incomplete. Clients of release 0.3 and before read this instead of
    `view_gap`."""
    view_gap: ViewGap | None = None


class RelayQuery(_Query, frozen=True, tag="relay"):
    """The agent `node` begins to fetch these chunks from this one. Is another reader ahead of it?"""

    node: Annotated[str, msgspec.Meta(max_length=256)]
    keys: bytes


class Referral(msgspec.Struct):
    """The response to a `RelayQuery`. The counts are lengths of prefixes of the query's keys."""

    held: int = 0
    """Chunks that the holder has. Only for these may it refer others to the reader."""
    node: str = ""
    """The relay; empty: none."""
    chunks: int = 0
    depth: Annotated[int, msgspec.Meta(ge=0, lt=1 << 20)] = 0
    """How many readers the chunks pass on their way."""


SECONDS_MAX: Final = 1e12
Seconds = Annotated[float, msgspec.Meta(ge=0, le=SECONDS_MAX)]


class OfferedChunk(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A chunk of a node that drains, with its retention. Times are durations, since clocks differ."""

    key: Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    idle_s: Seconds
    """The time since its last use. 0 for a pinned or retained chunk and those before it."""
    pinned: bool = False
    ttl_s: Seconds | None = None
    keep: tuple[Seconds, bool, str] | None = None
    """See `Keep`."""


class AdoptQuery(_Query, frozen=True, tag="adopt"):
    """The agent `node` drains: fetch these chunks from it, which follow `parent` in a chain. Without chunks it asks
    for the free space."""

    node: Annotated[str, msgspec.Meta(max_length=256)]
    facts: list[bytes] = []
    """Names, and what else a purge must know (`Provenance.learn`)."""
    chunks: Annotated[list[OfferedChunk], msgspec.Meta(max_length=ADOPTED_CHUNKS_MAX)] = []
    parent: Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES)] = b""
    space_id: Annotated[bytes, msgspec.Meta(min_length=NAMESPACE_ID_BYTES, max_length=NAMESPACE_ID_BYTES)] = bytes(
        NAMESPACE_ID_BYTES
    )
    description: Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)] = b""
    chunk_bytes: Annotated[int, msgspec.Meta(ge=1, le=CHUNK_BYTES_MAX)] = 1
    within_s: Annotated[float, msgspec.Meta(ge=0, le=DEADLINE_MAX_S)] = 0.0


class SpillQuery(AdoptQuery, frozen=True, tag="spill"):
    """The agent `node` is about to evict these chunks: make room, and fetch them. They have no retention."""


class SecondCopyQuery(SpillQuery, frozen=True, tag="second_copy"):
    """The agent `node` keeps these chunks: fetch them if that costs nothing of value. Needs `SETS_FEATURE`."""


class CopySessionQuery(_Query, frozen=True, tag="copy_session"):
    """From a router of release 0.3: offer second copies of these chains to the agent `target`."""

    target: str
    chains: Annotated[list[bytes], msgspec.Meta(max_length=RANKS_MAX)]


class CopyPromptQuery(_Query, frozen=True, tag="copy_prompt"):
    """From a router: offer a second copy of the prompt with this tag to the agent `target`."""

    target: str
    tag: TagBytes


class PromptBreakQuery(_Query, frozen=True, tag="prompt_break"):
    """From a router, for ``explain --last``: the prompt with this tag has lost tokens of its previous turn."""

    tag: TagBytes
    cause: Annotated[str, msgspec.Meta(pattern=r"^[a-z_]{1,40}\Z")]
    lost_tokens: Annotated[int, msgspec.Meta(ge=0, lt=1 << 40)]


class PromptListQuery(_Query, frozen=True, tag="prompt_list"):
    """The prompts that this agent's engines have reported after the one with the number `seq`: a `PromptList`."""

    seq: Annotated[int, msgspec.Meta(ge=0)]


class PromptKeysQuery(_Query, frozen=True, tag="prompt_keys"):
    """The `PromptKeys` of a tag, or null. A chain that has `last_known_key` at the end of its first `known_chunks` is
    sent from there on."""

    tag: TagBytes
    known_chunks: Annotated[int, msgspec.Meta(ge=0, le=CHAIN_CHUNKS_MAX)] = 0
    last_known_key: bytes = b""
    all_chains: bool = False
    """Also send the chains of the other shards and layer types, for a prefetch."""


def cache_bytes_of(meta: Mapping[str, str]) -> int:
    """The size of a cache node, from its meta; 0 for other nodes."""
    size = meta.get(CACHE_META, "")
    return int(size) if size.isdecimal() else 0


class AdoptAnswer(msgspec.Struct):
    """The response to an `AdoptQuery`."""

    is_stopping: bool = False
    chunks: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The length of the prefix of the offered chunks that the node holds afterwards."""
    is_full: bool = False
    """The next chunk would evict a hotter one."""
    free_bytes: int = 0


class DrainQuery(_Query, frozen=True, tag="drain"):
    """Begin to drain this agent, unless it has begun, and report the progress. Only a client sends it, to its agent."""

    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=1e9)]


class AwaitQuery(_Query, frozen=True, tag="await"):
    """Which of these chunks the agent `node` holds, as soon as they are more than `known`, or after `wait_s`. A
    client's own agent passes it on, and then fetches from that node without waiting for the cluster index."""

    node: Annotated[str, msgspec.Meta(max_length=256)]
    keys: bytes
    known: Annotated[int, msgspec.Meta(ge=0)] = 0
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=AWAIT_S_MAX)] = 0.0


class Awaited(msgspec.Struct):
    """The indexes of the held chunks. None: the node is not a live member, does not respond, or is draining."""

    held: list[Annotated[int, msgspec.Meta(ge=0)]] | None = None


class EndHandoverQuery(_Query, frozen=True, tag="end_handover"):
    """Tell the agent `node` that a prefill has ended. A client's own agent forwards it; an empty `node` means that
    agent."""

    node: Annotated[str, msgspec.Meta(max_length=256)]
    id: HandoverId
    end: PrefillEnd


class SignalsQuery(_Query, frozen=True, tag="signals"):
    """The handovers that have ended on the agent `node` since `cursor`, as soon as there is one, or after `wait_s`. A
    client's own agent passes it on."""

    node: Annotated[str, msgspec.Meta(max_length=256)]
    cursor: Annotated[int, msgspec.Meta(ge=0)]
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=AWAIT_S_MAX)]


class Signals(msgspec.Struct):
    """The response to a `SignalsQuery`. "unsupported": an agent on the way is of an older release."""

    state: Literal["up", "draining", "lost", "unsupported"]
    cursor: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)] = 0
    """The cursor for the next query."""
    ended: dict[HandoverId, PrefillEnd] = {}


ClusterQuery = (
    NodesQuery
    | MapQuery
    | ModelsQuery
    | LocateQuery
    | RouteQuery
    | ExplainQuery
    | OrderQuery
    | InspectQuery
    | LastGetsQuery
    | UsageQuery
    | TopQuery
    | LoadQuery
    | EngineQuery
    | PeersRateQuery
    | PrefetchQuery
    | PrefetchSetQuery
    | ModelSpacesQuery
    | StatsQuery
    | ChangesQuery
    | KeysQuery
    | PurgeQuery
    | LabelsQuery
    | RosterQuery
    | RelayQuery
    | AdoptQuery
    | SpillQuery
    | SecondCopyQuery
    | CopySessionQuery
    | CopyPromptQuery
    | PromptBreakQuery
    | PromptListQuery
    | PromptKeysQuery
    | DrainQuery
    | AwaitQuery
    | EndHandoverQuery
    | SignalsQuery
)
_decoder: msgspec.msgpack.Decoder[ClusterQuery] = msgspec.msgpack.Decoder(ClusterQuery)


def encode(query: ClusterQuery) -> bytes:
    """A query as bytes."""
    return msgspec.msgpack.encode(query, enc_hook=plain)


def encode_checked(query: ClusterQuery) -> bytes:
    """Encode a query whose fields a client's caller chose. Raises `CallerError` if the receiver would reject it."""
    body = encode(query)
    check_fields(query, body, _decoder)
    return body


def decode(body: bytes) -> ClusterQuery:
    """The query in `body`. Raises `ProtocolError` if there is none."""
    try:
        return _decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"malformed query: {error}") from None


async def ask_peer(
    call: Call, address: str, query: ClusterQuery, answer: type[AnswerT], timeout_s: float
) -> AnswerT | None:
    """Query the node at `address`. None if it does not respond in time, or not with the type `answer`."""
    try:
        reply = await call(address, CALL_PREFIX + encode(query), timeout_s=timeout_s)
        return msgspec.json.decode(reply, type=answer)
    except (PeerError, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


class ChunkState(msgspec.Struct):
    """A row of the response to an `InspectQuery`. Without a `tier`, the node does not have the chunk."""

    tier: str | None = None
    pinned: bool = False
    own_pin: bool = False
    kept: bool = False


class _Inspected(msgspec.Struct):
    chunks: list[ChunkState]


async def ask_states(
    call: Call, address: str, keys: Sequence[bytes], timeout_s: float
) -> dict[bytes, ChunkState] | None:
    """The state of these chunks on the agent at `address`; None if it does not respond."""
    answer = await ask_peer(call, address, InspectQuery(pack_keys(keys)), _Inspected, timeout_s)
    return None if answer is None else dict(zip(keys, answer.chunks, strict=False))
