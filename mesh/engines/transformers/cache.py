"""Copies chunks between the mesh and a transformers KV cache, at each row's offset in a left-padded batch.

Each chunk is requested, copied out of the arena, computed and stored once, even if several rows have it: equal prompts,
or prompts with a common prefix. A prompt has the same chunks in a batch as on its own.

The columns of padding are masked, so their content does not matter. But 0 times NaN is NaN, so they are filled with 0.
Runs in the thread that calls `generate`. Errors of the mesh are recorded in the result, and never raised.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch

from kvmesh.base import limits_reached
from kvmesh.base.errors import KVMeshError
from kvmesh.client.gpu import cuda
from kvmesh.engines.link import CACHED_SHARE, AgentLink
from kvmesh.engines.transformers.batch import Row, chunks_needed, common_columns, plan_separate_prefills, prefix_length
from kvmesh.engines.transformers.compat import attention_layers, set_keys_and_values
from kvmesh.engines.transformers.geometry import CacheGeometry
from kvmesh.engines.transformers.identity import ModelIdentity
from kvmesh.engines.transformers.prefill import prefill_buffer
from kvmesh.engines.transformers.rounding import tokens_to_compute
from kvmesh.keys.namespace import Namespace
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

log = logging.getLogger(__name__)

_SEPARATE_SHARE = 0.5
"""Prompts are prefilled one by one only if that is at most this share of the work, since each takes a forward pass."""


@dataclass(slots=True)
class LoadResult:
    """What one call has loaded from the mesh."""

    reused: tuple[int, ...] = ()
    """For each row, the prompt tokens that were loaded, and that `generate` need not prefill."""
    keys: set[bytes] = field(default_factory=set)
    """The chunks that were found, and so need not be published."""
    tokens_fetched: int = 0
    """The tokens in those chunks that came from another node for this call."""
    bytes_moved: int = 0
    states: dict[bytes, dict[str, torch.Tensor]] = field(default_factory=dict)
    """The recurrent-layer states computed in this call, to be published. Keyed by the chunk that precedes the state."""
    is_useless: bool = False
    """True if some prompts of the batch are cached, but uncached ones prevent their reuse."""
    errors: list[str] = field(default_factory=list)


class PrefixLoader:
    """Fills a cache with the prefixes of a batch before `generate`: with chunks from the mesh, and with tokens that are
    cheaper to prefill prompt by prompt.

    `chains`: for each row the keys of the chunks that may be reused.
    `deadline_s`: the time limit for loading all rows together.
    `prefill_tokens_per_s`, `stall_s`: as for `Mesh.get`.
    `is_reported`: the caller will call `report`, which counts each row as a request in the agent's statistics.
    """

    def __init__(
        self,
        space: Namespace,
        geometry: CacheGeometry,
        rows: Sequence[Row],
        chains: Sequence[Sequence[bytes]],
        *,
        deadline_s: float,
        prefill_tokens_per_s: float | None,
        stall_s: float | None = None,
        is_reported: bool = False,
    ) -> None:
        self.loaded = LoadResult((0,) * len(rows))
        self.space = space
        self._geometry = geometry
        self._rows = rows
        self._width = rows[0].padding + len(rows[0].tokens)
        self._chains = self._whole_chains = chains
        self._is_reported = is_reported
        self._until = time.monotonic() + deadline_s
        self._rate = prefill_tokens_per_s
        self._stall_s = stall_s or None
        self._buffer: torch.Tensor | None = None
        self._columns: defaultdict[bytes, list[tuple[int, int]]] = defaultdict(list)
        """By chunk key: the (row, first column) of each place in the batch where the chunk occurs."""
        self._absent: dict[bytes, str] = {}
        """The miss reason of the first chunk that each get did not return, by chunk key."""

    def load(self, link: AgentLink) -> None:
        """Copy the chunks that the agent behind `link` has, or can fetch in time."""
        if not any(self._chains):
            return
        try:
            self._shorten(link)
            for chain in self._chains:
                self._get(link, chain)
        except KVMeshError as error:
            self.loaded.errors.append(str(error))

    def fill(self, model: Any, cache: Any) -> int:
        """Put the prefixes of the batch into `cache`, which is empty.

        Returns the number of tokens prefilled here plus those left for `generate`, over all rows, including padding.
        """
        size = self.space.chunk_tokens
        keys = self.loaded.keys
        columns = self._rounded(self._plan(keys))
        if not columns:
            return len(self._rows) * self._width

        buffer = self._allocated()
        computed = 0
        for part in plan_separate_prefills(self._rows, self._chains, keys, columns, size):
            row = self._rows[part.row]
            chain = self._chains[part.row]
            prefill_buffer(model, buffer[:, :, part.row, :, row.padding :], row.tokens[: part.stop], part.start)
            for index in range(part.start // size, min(part.stop // size, len(chain))):
                column = row.padding + index * size
                self._copy(chain[index], buffer[:, :, part.row, :, column : column + size])
            computed += part.stop - part.start

        set_keys_and_values(cache, buffer[..., :columns, :])
        self.loaded.reused = tuple(
            max(min(prefix_length(chain, keys) * size, columns - row.padding), 0)
            for row, chain in zip(self._rows, self._chains, strict=True)
        )
        return computed + len(self._rows) * (self._width - columns)

    def report(self, link: AgentLink, load_s: float) -> None:
        """Report to the agent what each row has reused. Call it before the computed chunks are published."""
        if self.loaded.errors:
            return

        with contextlib.suppress(KVMeshError), link.use() as mesh:
            for row, chain, reused in zip(self._rows, self._whole_chains, self.loaded.reused, strict=True):
                used = reused // self.space.chunk_tokens
                reason = ""
                if used < len(chain):
                    reason = self._absent.get(chain[used], "")
                    if not reason and mesh.lookup(self.space, chain[used : used + 1]).chunks:
                        chain = chain[:used]  # the mesh has more, which this call could not use: that is not a miss

                mesh.report_request(
                    self.space,
                    [chain],
                    prompt_tokens=len(row.tokens),
                    loaded_tokens=reused,
                    load_s=load_s,
                    reason=reason,
                    prefill_tokens_per_s=self._rate,
                )

    def _plan(self, keys: Set[bytes]) -> int:
        """How many columns to fill before `generate`, if the chunks `keys` are available.

        These are the columns that every row has. There may be more if it pays to compute the missing tokens prompt by
        prompt.
        """
        size = self.space.chunk_tokens
        rows = len(self._rows)
        common = common_columns(self._rows, [prefix_length(chain, keys) * size for chain in self._chains])
        most = common_columns(self._rows, [len(chain) * size for chain in self._chains])

        parts = plan_separate_prefills(self._rows, self._chains, keys, most, size)
        separate_tokens = sum(part.stop - part.start for part in parts) + rows * (self._width - most)
        if rows > 1 and separate_tokens <= _SEPARATE_SHARE * rows * (self._width - common):
            return most
        return common

    def _rounded(self, columns: int) -> int:
        """How many of the `columns` reusable columns to fill from the cache.

        Possibly fewer for a 16-bit model, where `generate` has to recompute some extra tokens: see `rounding`.
        """
        if not columns or self._geometry.dtype.itemsize > 2:
            return columns
        columns = self._width - tokens_to_compute(self._width - columns, self._width)
        return columns if columns > min(row.padding for row in self._rows) else 0

    def _shorten(self, link: AgentLink) -> None:
        """Cut each prompt's chain to the chunks that the batch can use, so that no others are fetched.

        All rows of a batch have one cache length, which the prompt with the most uncached tokens decides.
        """
        if len(self._rows) == 1:
            return

        expected: set[bytes] = set()
        with link.use() as mesh:
            for chain in self._chains:
                if chain and chain[-1] not in expected:  # a key stands for all chunks before it, too
                    lookup = mesh.lookup(self.space, chain, deadline_s=self._left_s, prefill_tokens_per_s=self._rate)
                    expected.update(chain[: lookup.chunks])

        columns = self._plan(expected)
        self.loaded.is_useless = bool(expected) and not columns
        self._chains = [
            chain[: chunks_needed(row, columns, self.space.chunk_tokens)]
            for row, chain in zip(self._rows, self._chains, strict=True)
        ]

    @property
    def _left_s(self) -> float:
        """The time until the deadline. If none is left, an agent still returns its local chunks."""
        return max(self._until - time.monotonic(), 0.0)

    def _get(self, link: AgentLink, chain: Sequence[bytes]) -> None:
        """Load the chunks of `chain` that have not already been loaded for an earlier row."""
        rest = chain[prefix_length(chain, self.loaded.keys) :]
        if not rest or rest[0] in self._absent:
            return

        # A get holds all its chunks in the agent's memory until it ends, so split a long prompt into several gets.
        arena_chunks = link.arena_bytes / self.space.chunk_bytes
        size = max(int((1 - CACHED_SHARE) * arena_chunks), 1)
        for first in range(0, len(rest), size):
            keys = rest[first : first + size]
            is_transient = first + len(keys) > CACHED_SHARE * arena_chunks
            parent = rest[first - 1] if first and not is_transient else b""
            if not self._get_piece(link, keys, parent, is_transient=is_transient):
                break

    def _get_piece(self, link: AgentLink, keys: Sequence[bytes], parent: bytes, *, is_transient: bool) -> bool:
        """Copy the chunks of one get. Returns whether all of them arrived."""
        loaded = link.load(
            self.space,
            keys,
            lambda index, view: self._copy(keys[index], view),
            deadline_s=self._left_s,
            stall_s=self._stall_s,
            prefill_tokens_per_s=self._rate,
            is_reported=self._is_reported,
            parent=parent,
            is_transient=is_transient,
        )

        self.loaded.keys.update(keys[: loaded.count])
        self._absent.update(dict.fromkeys(keys[loaded.count : loaded.count + 1], loaded.missing))
        self.loaded.tokens_fetched += loaded.fetched * self.space.chunk_tokens
        self.loaded.bytes_moved += loaded.bytes_moved
        if loaded.error is not None:
            raise loaded.error
        return loaded.count == len(keys)

    def _copy(self, key: bytes, view: torch.Tensor) -> None:
        """Copy a chunk, ``[layers, 2, kv_heads, tokens, head_dim]``, into each row that has it."""
        buffer = self._allocated()
        source = view
        if buffer.is_cuda and not view.is_cuda:
            source = cuda.copy_to_gpu(view, buffer.device)

        for row, column in self._columns[key]:
            into = buffer[:, :, row, :, column : column + self.space.chunk_tokens]
            if into.data_ptr() != view.data_ptr():  # skip the row in which the chunk was computed
                into.copy_(source[..., : into.shape[-2], :])

    def _allocated(self) -> torch.Tensor:
        """The buffer for all chunks, ``[layers, 2, rows, kv_heads, columns, head_dim]``.

        The first call allocates it, and records the columns of each chunk.
        """
        if self._buffer is not None:
            return self._buffer

        size = self.space.chunk_tokens
        geometry = self._geometry
        columns = common_columns(self._rows, [len(chain) * size for chain in self._chains])
        shape = (geometry.layers, 2, len(self._rows), geometry.kv_heads, columns, geometry.head_dim)
        self._buffer = buffer = torch.empty(shape, dtype=geometry.dtype, device=geometry.device)

        for row_index, (row, chain) in enumerate(zip(self._rows, self._chains, strict=True)):
            buffer[:, :, row_index, :, : row.padding] = 0
            for index, key in enumerate(chain):
                self._columns[key].append((row_index, row.padding + index * size))
        return buffer


def chain_of(space: Namespace, tokens: torch.Tensor) -> list[bytes]:
    """The chunk keys of the 1-D `tokens`, at most `CHAIN_CHUNKS_MAX`. Tokens beyond that limit are never cached."""
    if len(tokens) // space.chunk_tokens > CHAIN_CHUNKS_MAX:
        limits_reached.reached("prompt_chunks", CHAIN_CHUNKS_MAX, log)
    return space.chain(tokens[: CHAIN_CHUNKS_MAX * space.chunk_tokens])


def publish(
    link: AgentLink,
    identity: ModelIdentity,
    began_with: Namespace,
    rows: Sequence[Row],
    cache: Any,
    loaded: LoadResult,
    *,
    space_of: Callable[[Namespace], Namespace] = lambda space: space,
) -> int:
    """Store the whole chunks of `rows`, prompts with their outputs, that are in `cache` and did not come from the mesh.

    Returns how many tokens are in chunks that the agent did not have.

    `began_with`: the model's namespace when the call began. If the weights have changed since then, nothing is
        published, since it is unknown which weights computed the chunks.
    `space_of`: derives the chunks' namespace from the model's.
    """
    space = space_of(began_with)
    new = _new_chunks(space, rows, cache, loaded.keys)
    if loaded.errors:
        return 0

    try:
        if not (new or loaded.states) or identity.update_if_weights_changed():
            return 0
        if identity.space is not began_with:  # another thread has already detected a weight change
            return 0

        with link.use() as mesh:
            if identity.states is not None and loaded.states:
                mesh.put(identity.states, loaded.states)
            if not new:
                return 0
            return mesh.put(space, new).stored * space.chunk_tokens
    except KVMeshError as error:
        loaded.errors.append(str(error))
        return 0
    finally:  # even if nothing was stored; after the copies, so that a fallback to pageable memory is reported
        if identity.geometry.device.type == "cuda":
            with contextlib.suppress(KVMeshError), link.use() as mesh:
                mesh.start_pinning(cuda.default_path(identity.geometry.device))


def _new_chunks(
    space: Namespace, rows: Sequence[Row], cache: Any, loaded_keys: Set[bytes]
) -> dict[bytes, Callable[[torch.Tensor], None]]:
    """For each whole chunk in `cache` that was not loaded, a function that copies it into the arena."""
    columns = int(cache.get_seq_length())  # without the last token, which no forward pass has read
    new: dict[bytes, Callable[[torch.Tensor], None]] = {}
    for row_index, row in enumerate(rows):
        for index, key in enumerate(chain_of(space, row.tokens[: columns - row.padding])):
            if key not in loaded_keys:
                column = row.padding + index * space.chunk_tokens
                new.setdefault(key, partial(_copy_chunk, cache, row_index, slice(column, column + space.chunk_tokens)))
    return new


def _copy_chunk(cache: Any, row: int, columns: slice, into: torch.Tensor) -> None:
    """Copy the chunk in these columns of `row` into the arena."""
    parts = [part[row, :, columns] for layer in attention_layers(cache) for part in (layer.keys, layer.values)]
    if parts[0].is_cuda:  # one copy over the bus is faster than one for each part
        cuda.copy_to_chunk(torch.stack(parts).view(into.shape), into)
        return
    for part, target in zip(parts, into.flatten(0, 1), strict=True):
        target.copy_(part)
