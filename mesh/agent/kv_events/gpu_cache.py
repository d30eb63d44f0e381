"""Tracks which chunks an engine has in its GPU, from the KV events that it publishes (vLLM, SGLang).

Events name blocks of a few tokens by the engine's own hashes, with the parent of each block and its tokens. The chunk
keys are computed from these, as soon as the engine's namespace is known. A chunk is in the GPU while all its blocks
are.

The messages of an engine are numbered from 0. A smaller number than expected means that the engine was restarted. A
larger one means that messages are lost, maybe with removals. Both empty the cache: no hint is better than a wrong one.
A block whose parent is unknown has no key, and is ignored.

Sans-IO: events go in, changes come out. Not thread-safe.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from kvmesh.base.errors import NamespaceError
from kvmesh.keys.namespace import Namespace, token_bytes
from kvmesh.keys.prompts import extend, start_of

ENGINE_BLOCKS_MAX: Final = 1 << 19
"""The maximum number of blocks tracked per engine: 8 million tokens in blocks of 16. Each takes some 500 bytes."""
GPU: Final = (None, "GPU")
type Name = int | bytes | tuple[int, int | bytes]
"""A block's hash, with the number of its group if the model has several."""


class BlockStored(msgspec.Struct, tag=True):
    """Consecutive blocks were stored."""

    block_hashes: list[int | bytes]
    parent_block_hash: int | bytes | None
    token_ids: list[int]
    block_size: int
    medium: str | None = None
    lora_name: str | None = None
    extra_keys: list[list[Any] | None] | None = None
    """vLLM: what the hash of each block contains besides its tokens: the adapter, the salt (first block only),
    images."""
    cache_salt: str | None = None
    """SGLang: the salt."""
    group_idx: int | None = None


class BlockRemoved(msgspec.Struct, tag=True):
    """Blocks were removed."""

    block_hashes: list[int | bytes]
    medium: str | None = None
    group_idx: int | None = None


class AllBlocksCleared(msgspec.Struct, tag=True):
    """All blocks were removed."""


class _Batch(msgspec.Struct, array_like=True):
    published_at: float
    events: list[msgspec.Raw]


class GpuChange(NamedTuple):
    """A chunk was stored in the GPU, or removed."""

    key: bytes
    space: Namespace
    is_here: bool


class _Family(msgspec.Struct, eq=False):
    """The adapter, salt and namespace shared by all blocks that descend from the same first block."""

    adapter: str
    salt: str
    space: Namespace | None


class _Chunk(msgspec.Struct, eq=False):
    key: bytes
    space: Namespace
    blocks: list[Name]
    absent: int
    """How many of its blocks are not in the GPU."""


class _Block(msgspec.Struct, eq=False):
    name: Name
    parent: Name | None
    start: int
    """The position of the block's first token."""
    tokens: bytes
    family: _Family
    is_here: bool = False
    state: bytes | None = None
    """The hash state of `extend` after the last whole chunk up to the block's end; None if it is unknown."""
    chunks: set[_Chunk] = msgspec.field(default_factory=set)

    @property
    def end(self) -> int:
        return self.start + len(self.tokens) // 4


_batches = msgspec.msgpack.Decoder(_Batch)
_events = msgspec.msgpack.Decoder(BlockStored | BlockRemoved | AllBlocksCleared)


class EngineCache:
    """The cache of one engine. `space_of(adapter, salt)`: the namespace of its prompts, or None if it is not known
    yet."""

    def __init__(self, space_of: Callable[[str, str], Namespace | None]) -> None:
        self._space_of = space_of
        self._blocks: dict[Name | None, _Block] = {}
        """Block hash -> block. None (the parent of a first block) may be looked up, but never has an entry."""
        self._changes: list[GpuChange] = []
        self.next = 0
        """The expected number of the next message."""
        self.repeated = range(0)
        """Sequence numbers already applied from a replay, which are skipped when they arrive again."""
        self.malformed = 0
        """The number of messages and events ignored because they were invalid."""
        self.refused = 0
        """The number of blocks not tracked because `ENGINE_BLOCKS_MAX` was reached."""

    def __len__(self) -> int:
        return len(self._blocks)

    def handle(self, number: int, payload: bytes) -> list[GpuChange]:
        """Apply one message, and return its changes. A message that cannot be read changes nothing."""
        if number in self.repeated:
            return []

        try:
            batch = _batches.decode(payload)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            self.malformed += 1
            if number == self.next:
                self.next += 1
            return []

        changes = [] if number == self.next else self.clear()
        self.next = number + 1
        for raw in batch.events:
            try:
                self._apply(_events.decode(raw))
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, NamespaceError):
                self.malformed += 1

        changes += self._changes
        self._changes = []
        return changes

    def clear(self) -> list[GpuChange]:
        """Remove all blocks: the engine has none any more, or its blocks are unknown."""
        chunks = {chunk for block in self._blocks.values() for chunk in block.chunks if not chunk.absent}
        self._blocks = {}
        return [GpuChange(chunk.key, chunk.space, False) for chunk in chunks]

    def name_blocks(self) -> list[GpuChange]:
        """Compute the chunk keys of blocks whose namespace has since become known. Returns the resulting changes."""
        nameless = [block for block in self._blocks.values() if block.family.space is None]
        for block in sorted(nameless, key=lambda block: block.start):
            family = block.family
            family.space = family.space or self._space_of(family.adapter, family.salt)
            self._find_chunks(block)

        changes = self._changes
        self._changes = []
        return changes

    # --- internals -------------------------------------------------------------------------------------------------
    def _apply(self, event: BlockStored | BlockRemoved | AllBlocksCleared) -> None:
        if isinstance(event, AllBlocksCleared):
            self._changes += self.clear()
        elif event.medium not in GPU:
            return  # an event of the agent itself (`kvmesh.engines.vllm.scheduler.events`), or of another cache
        elif isinstance(event, BlockRemoved):
            for block_hash in event.block_hashes:
                self._remove(_name(event.group_idx, block_hash))
        else:
            self._store(event)

    def _store(self, event: BlockStored) -> None:
        size = event.block_size
        hashes = event.block_hashes
        if size < 1 or len(event.token_ids) != size * len(hashes):
            return  # the event omits some blocks, as for layers with a sliding window

        tokens = token_bytes(event.token_ids)
        parent = None
        if event.parent_block_hash is not None:
            parent = self._blocks.get(_name(event.group_idx, event.parent_block_hash))
            if parent is None:
                return  # a chunk's key hashes its whole prefix, which only the parents tell

        for index, block_hash in enumerate(hashes):
            name = _name(event.group_idx, block_hash)
            block = self._blocks.get(name)
            if block is None:
                family = self._family(event) if parent is None else parent.family
                if family is None or (parent is not None and _extra_keys(event, index)):
                    return  # the block has an image, for example, and chunk keys stand for tokens alone
                if len(self._blocks) >= ENGINE_BLOCKS_MAX:
                    self.refused += len(hashes) - index
                    return

                block_tokens = bytes(tokens[4 * index * size : 4 * (index + 1) * size])
                if parent is None:
                    block = _Block(name, None, 0, block_tokens, family)
                else:
                    block = _Block(name, parent.name, parent.end, block_tokens, family)
                self._blocks[name] = block
                self._find_chunks(block)

            # A known block may have been removed and be back, or be announced twice. It must count once.
            if not block.is_here:
                block.is_here = True
                for chunk in block.chunks:
                    chunk.absent -= 1
                    if not chunk.absent:
                        self._changes.append(GpuChange(chunk.key, chunk.space, True))
            parent = block

    def _family(self, event: BlockStored) -> _Family | None:
        """The adapter, salt and namespace of a prompt's first block; None if its hash covers more, such as an image."""
        salts = list(_extra_keys(event, 0))
        if event.cache_salt:
            salts.append(event.cache_salt)
        if len(salts) > 1 or not all(isinstance(salt, str) for salt in salts):
            return None

        adapter = event.lora_name or ""
        salt = salts[0] if salts else ""
        return _Family(adapter, salt, self._space_of(adapter, salt))

    def _remove(self, name: Name) -> None:
        block = self._blocks.get(name)
        if block is None or not block.is_here:
            return

        block.is_here = False
        for chunk in list(block.chunks):
            if not chunk.absent:
                self._changes.append(GpuChange(chunk.key, chunk.space, False))
            chunk.absent += 1
            if chunk.absent == len(chunk.blocks):
                for other in chunk.blocks:
                    self._blocks[other].chunks.discard(chunk)
                    self._drop_unused(other)
        self._drop_unused(name)

    def _drop_unused(self, name: Name) -> None:
        block = self._blocks.get(name)
        if block is not None and not block.is_here and not block.chunks:
            del self._blocks[name]

    def _find_chunks(self, block: _Block) -> None:
        """Compute the keys of the chunks that this block completes (including their lookahead tokens, if any)."""
        space = block.family.space
        if space is None:
            return

        if block.parent is None:
            state: bytes | None = start_of(space, block.family.salt)
        else:
            parent = self._blocks.get(block.parent)
            state = None if parent is None else parent.state

        first = max(0, block.start - space.lookahead_tokens) // space.chunk_tokens * space.chunk_tokens
        if state is None or block.end - first < space.chunk_tokens + space.lookahead_tokens:
            block.state = state
            return

        row = [block]  # the blocks back to position `first`, the last one first
        while row[-1].start > first:
            parent = self._blocks.get(row[-1].parent)
            if parent is None:
                return  # a block was removed: the engine will store it again before it uses this one
            row.append(parent)

        names = [member.name for member in row]
        tokens = b"".join(member.tokens for member in reversed(row))[4 * (first - row[-1].start) :]
        keys, block.state = extend(space, state, np.frombuffer(tokens, "<u4"))

        for key in keys:
            chunk = _Chunk(key, space, names, sum(not member.is_here for member in row))
            for member in row:
                member.chunks.add(chunk)
            if not chunk.absent:
                self._changes.append(GpuChange(key, space, True))


def _name(group: int | None, block_hash: int | bytes) -> Name:
    return (group, block_hash) if group else block_hash


def _extra_keys(event: BlockStored, index: int) -> list[Any]:
    """What the hash of a block contains besides its tokens and the adapter."""
    if not event.extra_keys or index >= len(event.extra_keys):
        return []

    keys = event.extra_keys[index] or []
    if keys and event.lora_name and keys[0] == event.lora_name:
        return keys[1:]
    return keys
