"""What the scheduler side and the worker side of the connector exchange: plain values that can be pickled.

vLLM carries them: a `StepPlan` to all workers with each step, and a `StepReport` back from each worker. The reports of
several workers arrive as one, added up.

With tensor parallelism, every worker unpickles the slices of all ranks in each step, in vLLM's own thread. So a
`HeadSlice` defines a cheap ``__reduce__``, and the classes around it have no slots, which are slow to unpickle.
"""

from __future__ import annotations

import pickle
import uuid
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from kvmesh.cost.load_pace import LoadPace
from kvmesh.discovery.limits import SPACES_MAX
from kvmesh.engines.vllm.purging.fence import Followed
from kvmesh.keys.namespace import Namespace, parent_of
from kvmesh.keys.namespace_set import AttentionWindow
from kvmesh.keys.parts import Part

type CacheId = tuple[int, int]
"""Identifies one worker's cache for one set of layers: (form, worker rank). A form is a set of layers of one kind with
the same block format (see `worker.forms`). Most models have only form 0."""

type BlockIds = Sequence[Sequence[int]]
"""The blocks of a request: a list for each of vLLM's KV cache groups."""

type AdapterLoads = set[tuple[int, str]]
"""LoRA adapters in workers: (vLLM's id, the fingerprint of the files that it was loaded from)."""

UNKNOWN_ADAPTER = "unknown"
"""The start of a random fingerprint, for weights that have not come from known files."""

BESIDE_CHUNKS = 64
"""How many chunk keys before a save's own chunks `SaveJob.beside` includes. The agent finds earlier ones itself."""

NULL_BLOCK_ID = 0
"""vLLM's null block: the placeholder in a request's list of block ids where no block is allocated."""


def saved_blocks(chunk_tokens: int, block_tokens: int, reach: int | None) -> int:
    """How many blocks at the end of a chunk are saved: those that are needed by a hit that ends with this chunk."""
    whole = chunk_tokens // block_tokens
    return whole if reach is None else min(whole, -(-reach // block_tokens))


@dataclass(frozen=True, slots=True)
class WorkerCacheSpec:
    """Describes one worker's paged KV cache for a set of like layers: everything that determines a chunk's layout."""

    rank: int
    """The worker's rank, counted over the whole engine."""
    shard: tuple[int, int]
    """(rank, size) of tensor parallelism. Workers with the same heads count as one."""
    stage: tuple[int, int]
    """(rank, size) of pipeline parallelism."""
    layers: int
    heads: int
    """KV heads of each layer in this worker."""
    head_dim: int
    head_bytes: int
    """The size of one block of one head in one layer, keys and values."""
    block_tokens: int
    dtype: str
    layout: str
    """Engine, backend, block format, and whatever else the order of the bytes depends on."""
    sliceable: bool = True
    """A block's heads are separable, so an engine of another tensor-parallel size can load some of them."""
    kind: int = 0
    """The index of this set of layers (see `worker.forms`). It refers to the same `groups` in every worker."""
    groups: tuple[int, ...] = (0,)
    """vLLM's KV cache groups of these layers: indexes in a request's lists of block ids."""
    reach: int | None = None
    """How many preceding tokens a token attends to at most; None: all. See `kinds`."""
    is_state: bool = False
    """The layers are recurrent. vLLM reports which block holds a state."""
    restarts: bool = False
    """Chunked attention: the window restarts instead of sliding. See `kinds`."""
    shards_max: int | None = None
    """The tensor-parallel size beyond which KV heads are replicated instead of split further. None if unknown."""

    @property
    def id(self) -> CacheId:
        """Identifies the cache within the engine."""
        return self.kind, self.rank

    def block_indexes(self, chunks: range, chunk_tokens: int) -> list[int]:
        """The indexes of these chunks' blocks in a request's list of block ids.

        Blocks are left out if a hit that ends with their chunk does not need them.
        """
        whole = chunk_tokens // self.block_tokens
        kept = saved_blocks(chunk_tokens, self.block_tokens, self.reach)
        return [index for chunk in chunks for index in range((chunk + 1) * whole - kept, (chunk + 1) * whole)]

    @property
    def window(self) -> AttentionWindow:
        """Which tokens of a prefix these layers need."""
        return AttentionWindow(self.reach, self.restarts)


@dataclass(frozen=True, slots=True)
class HeadSlice:
    """A range of one worker's KV heads, with the keys of the chunks that store those heads."""

    space: Namespace
    keys: Sequence[bytes]
    byte_range: tuple[int, int] | None
    """The byte range of these heads within each chunk. None for the whole chunk."""
    heads: tuple[int, int]
    """The half-open range of the heads, as indexes among the worker's own heads."""
    parent: bytes = b""
    """The key of the chunk that precedes `keys[0]`, if `keys` starts in the middle of a chain."""

    @property
    def part(self) -> Part | None:
        """`byte_range` as `Mesh.get` takes it."""
        return None if self.byte_range is None else self.space.part(byte_range=self.byte_range)

    def piece(self, first: int, end: int) -> HeadSlice:
        """The same heads of the chunks from index `first` up to `end`."""
        if first >= len(self.keys):
            return replace(self, keys=())

        parent = self.keys[first - 1] if first else (self.parent or parent_of(self.keys[0], b""))
        return HeadSlice(self.space, self.keys[first:end], self.byte_range, self.heads, bytes(parent))

    def __reduce__(self) -> tuple[Any, ...]:
        """The keys become plain bytes. A worker takes their links from their order and from `parent`."""
        keys = [*map(bytes, self.keys)]
        return _unpickled_slice, (_pickled_space(self.space), keys, self.byte_range, self.heads, self.parent)


def _unpickled_slice(pickled_space: bytes, *fields: Any) -> HeadSlice:
    return HeadSlice(_unpickled_space(pickled_space), *fields)


@lru_cache(SPACES_MAX)
def _pickled_space(space: Namespace) -> bytes:
    return pickle.dumps(space)


@lru_cache(SPACES_MAX)
def _unpickled_space(pickled: bytes) -> Namespace:
    space: Namespace = pickle.loads(pickled)  # noqa: S301 - it comes from this engine's scheduler, as the plan does
    return space


@dataclass(frozen=True, slots=True)
class LoadPart:
    """The part of a load that covers one set of layers with the same block format (one `WorkerCacheSpec.kind`)."""

    chunks: int
    block_ids: Sequence[Sequence[int]]
    """The blocks of the chunks, in the order of the prompt: a list for each group of these layers.

    Blocks to skip are `NULL_BLOCK_ID`. They come first, and are at the same indexes in every list."""
    is_all_or_nothing: bool
    """The part is useful only if all of its chunks arrive."""
    slices: dict[int, tuple[HeadSlice, ...]] = field(default_factory=dict)
    """For each worker rank, the chunks and byte ranges from which that worker loads its KV heads."""

    @property
    def chunk_blocks(self) -> int:
        """The number of blocks of one chunk, in each group."""
        return len(self.block_ids[0]) // self.chunks

    def filled_block_ids(self, chunks: int) -> list[int]:
        """The blocks that the first `chunks` chunks fill."""
        end = self.chunk_blocks * chunks
        return [block for row in self.block_ids for block in row[:end] if block != NULL_BLOCK_ID]


class LoadSource(IntEnum):
    """The slowest place in which a lookup has found chunks of a load, the fastest first."""

    MEMORY = 0
    DISK = 1
    PEER = 2


@dataclass(frozen=True)
class LoadJob:
    """Fill the blocks of a request that waits for them."""

    request_id: str
    parts: dict[int, LoadPart]
    """One part per set of layers, keyed by `WorkerCacheSpec.kind`."""
    reports_invalid_blocks: bool
    """If true, a partial load reports its unfilled blocks, and vLLM recomputes from the first one. If false, vLLM
    discards the whole load."""
    deadline_s: float
    tails: dict[int, LoadPart] = field(default_factory=dict)
    """Like `parts`, for the whole blocks after the last chunk (see `chains`). Usable only if all `parts` arrive."""
    source: LoadSource = LoadSource.PEER
    pace: LoadPace | None = None
    """If set, determines the load's time limit in place of `deadline_s`. Not set if the user has set a deadline."""

    @cached_property
    def num_blocks(self) -> int:
        """The number of distinct blocks that this load fills. Parts in the same KV cache group share their blocks."""
        parts = (*self.parts.values(), *self.tails.values())
        return len({block for part in parts for block in part.filled_block_ids(part.chunks)})


@dataclass(frozen=True)
class SaveJob:
    """Store the chunks of one set of layers, unless vLLM reuses their blocks (`StepPlan.cancelled_saves`)."""

    job_id: int
    kind: int
    slices: dict[int, HeadSlice]
    """For each worker that saves, by rank, the keys of its chunks."""
    block_ids: Sequence[Sequence[int]]
    """The blocks of the chunks: a list for each group of these layers."""
    deadline_s: float
    """A chunk is not saved if it can be fetched from a peer within this time, and faster than it is prefilled."""
    prefill_tokens_per_s: float | None
    ttl_s: float | None = None
    label: str = ""
    beside: Sequence[bytes] = ()
    """The `beside` argument of `Mesh.put`: the same prompt's chunk keys in its first namespace, up to the position of
    this save's last chunk."""
    followed: Followed | None = None


@dataclass(frozen=True)
class StepPlan:
    """What the workers start with one step."""

    loads: Sequence[LoadJob] = ()
    saves: Sequence[SaveJob] = ()
    cancelled_saves: Sequence[int] = ()
    """The saves to cancel, by `job_id`: vLLM overwrites their blocks from this step on."""
    wants_cache_specs: bool = False
    """The workers have to report `StepReport.cache_specs`."""
    released: Sequence[str] = ()
    """Finished requests whose blocks were held for a handover. vLLM frees the blocks when the workers report them."""
    are_blocks_idle: bool = False
    """No step in flight can write to the blocks of `loads`, so these need not wait for the GPU."""


@dataclass(slots=True)
class StepReport:
    """The loads and saves that the workers have finished since their last report."""

    completed_saves: Counter[int] = field(default_factory=Counter)
    """For each save, by `job_id`, how many workers have finished it."""
    partial_loads: dict[str, int] = field(default_factory=dict)
    """For each partial load, by request: how many of its leading chunks arrived."""
    load_reasons: dict[str, str] = field(default_factory=dict)
    """For each partial load, by request: the miss reason, as in `Hit.missing`."""
    load_s: dict[str, float] = field(default_factory=dict)
    """For each load that has ended, by request: how long it took."""
    counts: Counter[str] = field(default_factory=Counter)
    """Increments of the metric counters defined in `stats`."""
    cache_specs: dict[int, Sequence[WorkerCacheSpec] | str] = field(default_factory=dict)
    """For each worker, by rank, its caches, or why they cannot be shared. Only if `StepPlan.wants_cache_specs`."""
    nodes: dict[int, str] = field(default_factory=dict)
    """The name of each worker's agent, by rank. Included only when the name has changed since the last report."""
    adapter_loads: AdapterLoads | None = None
    """The LoRA adapters that the workers have loaded, if any."""

    def add(self, other: StepReport) -> None:
        """Add the report of another worker."""
        self.completed_saves.update(other.completed_saves)
        for request_id, chunks in other.partial_loads.items():
            self.partial_loads[request_id] = min(chunks, self.partial_loads.get(request_id, chunks))
        self.load_reasons |= other.load_reasons
        for request_id, took_s in other.load_s.items():
            self.load_s[request_id] = max(took_s, self.load_s.get(request_id, 0.0))
        self.counts.update(other.counts)
        self.cache_specs |= other.cache_specs
        self.nodes |= other.nodes
        if other.adapter_loads:
            self.adapter_loads = other.adapter_loads.union(self.adapter_loads or ())


class Expert(NamedTuple):
    """A logical expert of a mixture-of-experts model, wherever it is placed."""

    model: str
    layer: int
    number: int


@dataclass(frozen=True)
class WeightChecksum:
    """The checksum of the weights in one worker, or in all. See `kvmesh.engines.weight_checksum`."""

    fixed: bytes
    """Of the weights that stay in their worker."""
    experts: frozenset[tuple[Expert, bytes]] = frozenset()
    """Of each expert that a rebalancing may move, also to the workers of another data-parallel rank."""
    error: str = ""
    """Why the weights could not be read."""

    @classmethod
    def unknown(cls, error: str) -> WeightChecksum:
        """A checksum that matches no other."""
        return cls(uuid.uuid4().bytes, error=error)

    @classmethod
    def of_workers(cls, checksums: Sequence[WeightChecksum]) -> WeightChecksum:
        """Combine the checksums of an engine's workers."""
        return cls(
            fixed=b"".join(checksum.fixed for checksum in checksums),
            experts=frozenset().union(*(checksum.experts for checksum in checksums)),
            error=max(checksum.error for checksum in checksums),
        )

    def matches(self, other: WeightChecksum) -> bool:
        """Whether no weight differs. Experts that only one of the two has seen have moved."""
        common = {expert for expert, _ in self.experts} & {expert for expert, _ in other.experts}
        return self.fixed == other.fixed and not any(expert in common for expert, _ in self.experts ^ other.experts)
