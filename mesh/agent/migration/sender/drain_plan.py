"""Orders the chunks of a drain, so that whatever part of them moves in time gives hits. No I/O.

A hit needs a prefix in all shards and kinds of layers. So chunks go by conversation, the hottest first, and within a
conversation by their position in the prompt.

No table says which chains form a conversation. Chunks that an engine has saved here share the ids of their positions
(`Chunk.place`). Fetched ones, and those on a disk after a restart, have none. Their chains are matched by what the
shards of a prompt have in common: the model and tenant, the time of their last use, and their length.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Final

from kvmesh.agent.store.chunk import Chunk
from kvmesh.base.turns import in_turns
from kvmesh.protocol.queries.migration import SECONDS_MAX

TOGETHER_S: Final = 10.0
"""The chains of one conversation were last used within this time."""
RIVALS_MAX: Final = 32
"""How many of the conversations before it a chain is compared with."""
WINDOW_CHUNKS: Final = 65_536
"""A drain rarely has time for all chunks, so it plans only so far: two prompts of a million tokens at TP 8."""
PLANNED_AT_ONCE: Final = 4096


@dataclass(slots=True, eq=False)
class Strand:
    """Consecutive chunks of one chain and namespace, which were used at about the same time."""

    chunks: list[Chunk]
    used_s: float
    rank: int
    """The index of its first chunk among the planned ones."""
    end_used_s: float = 0.0
    """The last use of its last chunk, for which all others are needed."""
    start: int = 0
    """The position of its first chunk in its conversation."""


@dataclass(slots=True, eq=False)
class _Conversation:
    number: int
    owner: Hashable
    strands: list[Strand] = field(default_factory=list)
    spaces: set[bytes] = field(default_factory=set)
    positions: dict[int, int] = field(default_factory=dict)
    """By `Chunk.place`."""


async def conversations(
    chunks: AsyncIterator[Iterable[Chunk]], last_use: Callable[[bytes], float], owner_of: Callable[[bytes], Hashable]
) -> AsyncGenerator[list[Strand], None]:
    """Yield the strands of each conversation, the hottest first.

    `chunks`: in pieces, the hottest first, and each after its parent.
    `owner_of(namespace id)`: what the namespaces of a conversation have in common.
    """
    window: list[Chunk] = []
    async for piece in chunks:
        window += piece
        if len(window) < WINDOW_CHUNKS:
            continue

        # A conversation that begins in the window's second half may continue beyond its end.
        half = len(window) // 2
        groups = await _grouped(window, last_use, owner_of)
        window = [chunk for group in groups if group[0].rank >= half for strand in group for chunk in strand.chunks]
        for group in groups:
            if group[0].rank < half:
                yield group

    for group in await _grouped(window, last_use, owner_of):
        yield group


async def _grouped(
    chunks: Sequence[Chunk], last_use: Callable[[bytes], float], owner_of: Callable[[bytes], Hashable]
) -> list[list[Strand]]:
    grouping = _Grouping()
    async for strands in in_turns(await _strands(chunks, last_use), RIVALS_MAX):
        for strand in strands:
            grouping.add(strand, owner_of(strand.chunks[0].space_id))
    return [conversation.strands for conversation in grouping.conversations]


async def _strands(chunks: Sequence[Chunk], last_use: Callable[[bytes], float]) -> list[Strand]:
    strands: list[Strand] = []
    by_end: dict[bytes, Strand] = {}
    async for ranks in in_turns(range(len(chunks)), PLANNED_AT_ONCE):
        for rank in ranks:
            chunk = chunks[rank]
            used_s = max(last_use(chunk.key), -SECONDS_MAX)  # a demoted chunk has no age

            strand = by_end.get(chunk.parent)
            if strand and strand.chunks[0].space_id == chunk.space_id and used_s >= strand.used_s - TOGETHER_S:
                del by_end[chunk.parent]
            else:
                strand = Strand([], used_s, rank)
                strands.append(strand)

            strand.chunks.append(chunk)
            strand.used_s = max(strand.used_s, used_s)
            strand.end_used_s = used_s
            by_end[chunk.key] = strand
    return strands


class _Grouping:
    """Sorts strands into conversations. No strand gets ahead of its prefix."""

    def __init__(self) -> None:
        self.conversations: list[_Conversation] = []
        self._positions: dict[bytes, tuple[_Conversation, int]] = {}

    def add(self, strand: Strand, owner: Hashable) -> None:
        first = strand.chunks[0]
        parents, parent_position = self._positions.get(first.parent, (None, 0))

        conversation = self._match(strand, owner, parents.number if parents else 0)
        if conversation is None:
            conversation = _Conversation(len(self.conversations), owner)
            self.conversations.append(conversation)

        after_parent = parent_position + 1 if conversation is parents else 0
        strand.start = max(after_parent, conversation.positions.get(first.place, 0))
        conversation.strands.append(strand)
        conversation.spaces.add(first.space_id)

        for position, chunk in enumerate(strand.chunks, strand.start):
            self._positions[chunk.key] = conversation, position
            if chunk.place:
                conversation.positions.setdefault(chunk.place, position)

    def _match(self, strand: Strand, owner: Hashable, number_min: int) -> _Conversation | None:
        """The conversation that a strand belongs to, from the one with `number_min` on."""
        latest = takewhile(lambda rival: rival.number >= number_min, islice(reversed(self.conversations), RIVALS_MAX))
        rivals = [
            rival
            for rival in latest
            if rival.owner == owner and abs(rival.strands[0].used_s - strand.used_s) <= TOGETHER_S
        ]

        last = strand.chunks[-1]
        if certain := next((rival for rival in rivals if last.place in rival.positions), None):
            return certain

        def likeness(rival: _Conversation) -> tuple[bool, int]:
            return any(len(other.chunks) == len(strand.chunks) for other in rival.strands), -rival.number

        return max((rival for rival in rivals if last.space_id not in rival.spaces), key=likeness, default=None)
