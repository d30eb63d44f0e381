"""Queries about the cluster, for `kvmesh nodes`, `map`, `locate`, `route`, `explain`, `top` and `keys`.

An agent accepts them on its unix socket. Agents and controllers accept them on the mesh port, in a call that begins
with `CALL_PREFIX`. A query is a tagged msgpack array. `kvmesh.queries.query_handler` answers with a JSON document.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from typing import Annotated, Final, Literal, Protocol, Self, TypeVar

import msgspec

from kvmesh.discovery.gossip.keys import Operation
from kvmesh.discovery.gossip.wire.keyring import KEY_SIZES
from kvmesh.discovery.limits import DESCRIPTION_BYTES_MAX, NAMESPACE_ID_BYTES
from kvmesh.discovery.view import ViewGap
from kvmesh.keys.descriptions import describe, namespace_to_json
from kvmesh.keys.namespace import Namespace, token_bytes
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
"""The metadata key by which a node advertises that it accepts `PurgeQuery`."""
PURGE_STEP_S: Final = 7.0
RELAY_FEATURE: Final = "relay"
"""Feature flag: the node accepts `RelayQuery`."""
DRAIN_FEATURE: Final = "drain"
"""Feature flag: the node accepts `AdoptQuery`."""
HANDOVER_FEATURE: Final = "handover"
"""Feature flag: the node accepts `AwaitQuery`."""
SIGNALS_FEATURE: Final = "signals"
"""Feature flag: the node accepts `EndHandoverQuery` and `SignalsQuery`."""
LABELS_FEATURE: Final = "labels"
"""Feature flag: the node accepts `LabelsQuery` and `RosterQuery`."""
ROSTER_FEATURE: Final = "roster"
"""Feature flag: the node keeps a roster whatever its role, and accepts `FullRosterQuery`."""
PROMPTS_FEATURE: Final = "prompts"
"""Feature flag: the node accepts `PromptListQuery`, `PromptKeysQuery`, `PromptBreakQuery` and `CopyPromptQuery`."""
PROBE_FEATURE: Final = "probe"
"""Feature flag: the node accepts `ProbeQuery`."""
ROOM_FEATURE: Final = "room"
"""Feature flag: the node accepts `BoundedAdoptQuery`."""
EXPLAIN_FEATURE: Final = "explain"
"""Feature flag: the node accepts `ExplainLoadQuery`."""
EXPLAINED_TOKENS_MAX: Final = 1_040_000
"""The token ids of a longer prompt do not fit a message to the agent."""
PROBLEMS_FEATURE: Final = "problems"
"""Feature flag: the node accepts `ProblemsQuery`."""
PROBE_BYTES_MAX: Final = 32 << 20
PROBE_CHUNKS_MAX: Final = 256
DISKS_META: Final = "disks"
"""The metadata key under which an agent with `LABELS_FEATURE` advertises its number of disks."""
CACHE_META: Final = "cache"
"""The metadata key for a cache node's capacity in bytes (memory plus disks). Only cache nodes accept `SpillQuery`."""
QUOTAS_META: Final = "quotas"
"""The metadata key under which an agent with ``--quota`` advertises a digest of its tenant quotas."""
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
    """List the models of all agents. Only nodes whose response to `NodesQuery` has ``engines`` fields support it."""


class MapQuery(_Query, frozen=True, tag="map"):
    """The totals of all chunks, by namespace and by node."""


class LocateQuery(_Query, frozen=True, tag="locate"):
    """Find the nodes that hold a prefix of a chain. `keys` is the chain's keys, concatenated."""

    keys: bytes


class RouteQuery(_Query, frozen=True, tag="route"):
    """Find the node with the lowest expected TTFT for a prompt. `keys` is the prompt's chunk keys, concatenated."""

    keys: bytes
    tokens: Annotated[int, msgspec.Meta(ge=1, lt=1 << 40)]
    chunk_tokens: Annotated[int, msgspec.Meta(ge=1, lt=1 << 40)]
    chunk_bytes: Annotated[int, msgspec.Meta(ge=1, le=CHUNK_BYTES_MAX)]
    nodes: list[str] = []
    """The candidates; empty: all agents."""
    will_send: bool = False
    """The prompt will be sent to the chosen node, so later routing counts it as load."""


class ExplainQuery(_Query, frozen=True, tag="explain"):
    """Dry-run a get of a chain, and explain any misses. `keys` is the chain's keys, concatenated."""

    keys: bytes
    space_id: Annotated[bytes, msgspec.Meta(min_length=NAMESPACE_ID_BYTES, max_length=NAMESPACE_ID_BYTES)]
    description: Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)]
    """The namespace's fields, as in a journal."""
    chunk_tokens: Annotated[int, msgspec.Meta(ge=1, lt=1 << 40)]
    chunk_bytes: Annotated[int, msgspec.Meta(ge=1, le=CHUNK_BYTES_MAX)]
    deadline_s: Annotated[float, msgspec.Meta(ge=0, le=DEADLINE_MAX_S)]
    prefill_tokens_per_s: Annotated[float, msgspec.Meta(gt=0)] | None = None

    @classmethod
    def of(cls, space: Namespace, chain: Sequence[bytes], deadline_s: float, tokens_per_s: float | None) -> Self:
        """The query for a chain in `space`."""
        keys = pack_keys(chain)
        description = msgspec.json.encode(describe(space))
        return cls(keys, space.id_bytes, description, space.chunk_tokens, space.chunk_bytes, deadline_s, tokens_per_s)


class ExplainLoadQuery(_Query, frozen=True, tag="explain_load"):
    """Predict how much of a prompt this node's engine would load, and explain any misses."""

    space: bytes
    """The namespace that the engine serves, as JSON."""
    tokens: bytes
    """Packed uint32 token ids. Only the node knows all namespaces in which they must be hashed."""
    salt: str = ""
    prefill_tokens_per_s: Annotated[float, msgspec.Meta(gt=0)] | None = None

    @classmethod
    def of(cls, space: Namespace, token_ids: Sequence[int], salt: str, tokens_per_s: float | None = None) -> Self:
        """The query for a prompt, or for its first `EXPLAINED_TOKENS_MAX` tokens."""
        return cls(namespace_to_json(space), bytes(token_bytes(token_ids[:EXPLAINED_TOKENS_MAX])), salt, tokens_per_s)


class OrderQuery(_Query, frozen=True, tag="order"):
    """Find the order of `documents` that gives the longest cached prefix when they follow the tokens `front`. `front`
    and each document are packed uint32 token ids."""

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
    """List the `count` most recent gets by this node's engines."""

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
    """Start fetching a chain from peers, because a local engine will soon load it. `space` is the namespace as JSON."""

    space: bytes
    keys: bytes
    prefill_tokens_per_s: Annotated[float, msgspec.Meta(gt=0)] | None = None


class PrefetchSetQuery(_Query, frozen=True, tag="prefetch_set"):
    """Like `PrefetchQuery`, but with one chain for each of the engine's namespaces. Requires `SETS_FEATURE`."""

    chains: Annotated[list[tuple[bytes, bytes, AttentionWindow]], msgspec.Meta(min_length=1, max_length=RANKS_MAX)]
    prefill_tokens_per_s: Annotated[float, msgspec.Meta(gt=0)] | None = None


class ModelSpacesQuery(_Query, frozen=True, tag="model_spaces"):
    """The layouts and shards in which the cluster holds chunks of a model. Only a client sends it, to its agent."""

    model: str
    revision: str


class ProblemsQuery(_Query, frozen=True, tag="problems"):
    """The cluster's problems."""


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
    """Also match chunks whose owner is unknown."""
    node: str = ""
    step: Literal["find", "count", "delete", "erase", "wait", "forget"] = "count"
    served: list[tuple[str, str, str]] = []
    """The served name, model and revision of each model that any node's engines have served."""
    keys: bytes = b""
    """The keys of the chunks that any node has given the label; for an empty label, of those whose labels were lost."""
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
    """How many of `chunks` have too many labels to tell apart, so that any label may match them."""
    similar: list[str] = []
    """If a "count" step matched nothing: similar names to suggest, from those that the node knows in plain text."""


class LabelsQuery(_Query, frozen=True, tag="labels"):
    """Return the labels of the chunks `keys` to a peer that is fetching them. If `added` is set (labels encoded by
    `pack_labels`), add those labels to the chunks."""

    keys: bytes
    added: bytes = b""


class LabelsAnswer(msgspec.Struct):
    """Each distinct set of labels (`pack_labels`), with the indexes of its keys. Unknown chunks are left out."""

    sets: list[tuple[bytes, list[int]]] = []


class KnownAgent(msgspec.Struct, frozen=True, tag="agent"):
    """One incarnation (name and epoch) of an agent, which may no longer be running."""

    name: Annotated[str, msgspec.Meta(max_length=256)]
    epoch: int
    has_disks: bool
    is_gone: bool = False
    """The agent is gone for good: it cannot rejoin with chunks from this incarnation."""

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
    """The other agents that the node knows of: its members, and those that it remembers for a limited time."""
    is_joining: bool = False
    """The node's view of the cluster is incomplete. Clients of release 0.3 and before read this instead of
    `view_gap`."""
    view_gap: ViewGap | None = None


class FullRosterQuery(RosterQuery, frozen=True, tag="full_roster"):
    """Like `RosterQuery`, for a `node` of any role and release. The receiver must advertise `ROSTER_FEATURE`."""


class FullRosterAnswer(RosterAnswer):
    """The response to a `FullRosterQuery`."""

    sightings: list[tuple[KnownAgent, float]] | None = None
    """The agents without disks, each with the seconds since it was last seen. None if the node's release lacks them."""
    routers: dict[str, int] = {}
    """The epochs of the routers and controllers that the node sees alive, by name."""


class RelayQuery(_Query, frozen=True, tag="relay"):
    """Tells a holder that the agent `node` is starting to fetch these chunks, and asks whether an earlier reader can
    relay them instead."""

    node: Annotated[str, msgspec.Meta(max_length=256)]
    keys: bytes


class Referral(msgspec.Struct):
    """The response to a `RelayQuery`. The counts are lengths of prefixes of the query's keys."""

    held: int = 0
    """How many of the chunks the holder has. It may name the querying agent as a relay only for those."""
    node: str = ""
    """The name of the node to fetch from instead; empty if there is no relay."""
    chunks: int = 0
    depth: Annotated[int, msgspec.Meta(ge=0, lt=1 << 20)] = 0
    """The number of relay hops between the holder and the querying agent."""


SECONDS_MAX: Final = 1e12
Seconds = Annotated[float, msgspec.Meta(ge=0, le=SECONDS_MAX)]


class OfferedChunk(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A chunk that a draining node offers, with its retention settings. Times are relative, since clocks differ."""

    key: Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    idle_s: Seconds
    """Seconds since the chunk was last used. 0 for a pinned or retained chunk and its ancestors."""
    pinned: bool = False
    ttl_s: Seconds | None = None
    keep: tuple[Seconds, bool, str] | None = None
    """See `Keep`."""


class AdoptQuery(_Query, frozen=True, tag="adopt"):
    """Asks the receiver to fetch `chunks` from the draining agent `node`. They follow the key `parent` in a chain. A
    query without chunks only asks for the receiver's free space."""

    node: Annotated[str, msgspec.Meta(max_length=256)]
    facts: list[bytes] = []
    """Encoded provenance records for `Provenance.learn`: display names, and the metadata that a purge needs."""
    chunks: Annotated[list[OfferedChunk], msgspec.Meta(max_length=ADOPTED_CHUNKS_MAX)] = []
    parent: Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES)] = b""
    space_id: Annotated[bytes, msgspec.Meta(min_length=NAMESPACE_ID_BYTES, max_length=NAMESPACE_ID_BYTES)] = bytes(
        NAMESPACE_ID_BYTES
    )
    description: Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)] = b""
    chunk_bytes: Annotated[int, msgspec.Meta(ge=1, le=CHUNK_BYTES_MAX)] = 1
    within_s: Annotated[float, msgspec.Meta(ge=0, le=DEADLINE_MAX_S)] = 0.0


class BoundedAdoptQuery(AdoptQuery, frozen=True, tag="bounded_adopt"):
    """An `AdoptQuery` whose sender may know of a better place. The response is a `BoundedAdoptAnswer`."""

    evicts_idle_s: Seconds = 0.0
    """Evict only chunks that have been idle this long. `SECONDS_MAX`: use only free space."""


class SpillQuery(AdoptQuery, frozen=True, tag="spill"):
    """The agent `node` is about to evict these chunks: make room, and fetch them. They have no retention."""


class SecondCopyQuery(SpillQuery, frozen=True, tag="second_copy"):
    """From an agent up to 0.5.0: offers spare copies of its chunks. The response is always "full"."""


class CopySessionQuery(_Query, frozen=True, tag="copy_session"):
    """From a router of release 0.3: asks for spare copies of these chains on `target`. It is ignored."""

    target: str
    chains: Annotated[list[bytes], msgspec.Meta(max_length=RANKS_MAX)]


class CopyPromptQuery(_Query, frozen=True, tag="copy_prompt"):
    """From a router up to 0.5.0: asks for a spare copy of the prompt with this tag on `target`. It is ignored."""

    target: str
    tag: TagBytes


class PromptBreakQuery(_Query, frozen=True, tag="prompt_break"):
    """A router's report of a prefix-cache break: the prompt with this tag cannot reuse `lost_tokens` tokens of its
    previous turn. ``explain --last`` shows it."""

    tag: TagBytes
    cause: Annotated[str, msgspec.Meta(pattern=r"^[a-z_]{1,40}\Z")]
    lost_tokens: Annotated[int, msgspec.Meta(ge=0, lt=1 << 40)]


class ProbeQuery(_Query, frozen=True, tag="probe"):
    """Name chunks in memory that the sender may read to measure the link: at most `size_bytes`, or else one chunk."""

    size_bytes: Annotated[int, msgspec.Meta(gt=0, le=PROBE_BYTES_MAX)]


class ProbeAnswer(msgspec.Struct):
    """The response to a `ProbeQuery`: the key and the size of each chunk."""

    chunks: Annotated[
        list[
            tuple[
                Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)],
                Annotated[int, msgspec.Meta(gt=0)],
            ]
        ],
        msgspec.Meta(max_length=PROBE_CHUNKS_MAX),
    ]


class PromptListQuery(_Query, frozen=True, tag="prompt_list"):
    """List the prompts that this agent's engines have reported since sequence number `seq`. Returns a `PromptList`."""

    seq: Annotated[int, msgspec.Meta(ge=0)]


class PromptKeysQuery(_Query, frozen=True, tag="prompt_keys"):
    """Return the `PromptKeys` of a tag, or null if the tag is unknown. If a chain's first `known_chunks` keys end with
    `last_known_key`, the caller already has them, and only the rest is sent."""

    tag: TagBytes
    known_chunks: Annotated[int, msgspec.Meta(ge=0, le=CHAIN_CHUNKS_MAX)] = 0
    last_known_key: bytes = b""
    all_chains: bool = False
    """Also send the chains of the other shards and layer types, for a prefetch."""


def cache_bytes_of(meta: Mapping[str, str]) -> int:
    """A cache node's capacity in bytes, read from its metadata; 0 for other nodes."""
    size = meta.get(CACHE_META, "")
    return int(size) if size.isdecimal() else 0


class AdoptAnswer(msgspec.Struct):
    """The response to an `AdoptQuery`."""

    is_stopping: bool = False
    chunks: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The length of the prefix of the offered chunks that the node holds afterwards."""
    is_full: bool = False
    """The node stopped because taking the next offered chunk would evict a hotter one."""
    free_bytes: int = 0


class EvictedChunk(msgspec.Struct, frozen=True, array_like=True):
    """A chunk that a node has evicted from all its tiers."""

    key: Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    size_bytes: Annotated[int, msgspec.Meta(ge=0)]


class BoundedAdoptAnswer(AdoptAnswer):
    """The response to a `BoundedAdoptQuery`. A node with a disk reports the room of its disks."""

    coldest_idle_s: Seconds = 0.0
    """The idle time of the chunk that the node would evict next."""
    is_persistent: bool = False
    """The node writes drained chunks to a disk that outlives its host."""
    is_at_bound: bool = False
    """The node stopped because of `evicts_idle_s`."""
    has_failed: bool = False
    """The node stopped for a reason that may pass, such as a failed fetch or a disk that is still opening."""
    evicted: list[EvictedChunk] = []
    """The chunks that the node has evicted to make room."""


class DrainQuery(_Query, frozen=True, tag="drain"):
    """Begin to drain this agent, unless it has begun, and report the progress. Only a client sends it, to its agent."""

    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=1e9)]


class AwaitQuery(_Query, frozen=True, tag="await"):
    """Long-poll for which of these chunks the agent `node` holds. The reply comes once it holds more than `known` of
    them, or after `wait_s`.

    A client's local agent forwards the query, and then fetches from that node without waiting for the cluster index."""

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
    """Long-poll for the handovers that have ended on the agent `node` since `cursor`. The reply comes as soon as there
    is one, or after `wait_s`. A client's local agent forwards the query."""

    node: Annotated[str, msgspec.Meta(max_length=256)]
    cursor: Annotated[int, msgspec.Meta(ge=0)]
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=AWAIT_S_MAX)]


class Signals(msgspec.Struct):
    """The response to a `SignalsQuery`. The state is "unsupported" if the forwarding or the queried agent runs an older
    release."""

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
    | ExplainLoadQuery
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
    | ProblemsQuery
    | StatsQuery
    | ChangesQuery
    | KeysQuery
    | PurgeQuery
    | LabelsQuery
    | RosterQuery
    | FullRosterQuery
    | RelayQuery
    | AdoptQuery
    | BoundedAdoptQuery
    | SpillQuery
    | SecondCopyQuery
    | CopySessionQuery
    | CopyPromptQuery
    | PromptBreakQuery
    | ProbeQuery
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
    """Decode a query. Raises `ProtocolError` if `body` is malformed."""
    try:
        return _decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"malformed query: {error}") from None


async def ask_peer(
    call: Call, address: str, query: ClusterQuery, answer: type[AnswerT], timeout_s: float
) -> AnswerT | None:
    """Query the node at `address`. Returns None if the call fails or times out, or the reply is not an `answer`."""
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
