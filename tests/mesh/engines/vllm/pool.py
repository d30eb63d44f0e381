"""The blocks of an engine that schedules as vLLM does, and which of them each kind of layers needs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from kvmesh.engines.vllm.messages import NULL_BLOCK_ID

BLOCK = 4
"""Tokens."""


@dataclass(frozen=True)
class Kind:
    """Layers of one kind; see `kvmesh.engines.vllm.kinds`."""

    groups: tuple[int, ...]
    reach: int | None = None
    is_state: bool = False


PLAIN = (Kind((0,)),)
ONE_WINDOW = (Kind((0,), reach=9),)
WINDOWS = (Kind((1,)), Kind((0, 2), reach=5))
HYBRID = (Kind((2,)), Kind((0, 3), reach=10), Kind((1,), reach=1, is_state=True))
MODELS = {"plain": PLAIN, "window": ONE_WINDOW, "windows": WINDOWS, "hybrid": HYBRID}


class Pool:
    """Blocks, how often each is used, and which tokens a free one still holds. `size` counts `NULL_BLOCK_ID` too."""

    def __init__(self, size: int, shares: bool, kinds: Sequence[Kind]) -> None:
        self.used = [1] + [0] * (size - 1)
        self.shares = shares
        self.kinds = {group: kind for kind in kinds for group in kind.groups}
        self.new: set[int] = set()
        """Blocks that this step fills: no other request may begin with the states in them."""
        self._content: dict[tuple[int, tuple[int, ...]], int] = {}
        self._order = list(range(size))
        self.protected: set[int] = set()
        self._watchers: dict[int, Callable[[int], None]] = {}

    @property
    def free(self) -> int:
        return self.used.count(0)

    def hold(self, blocks: Sequence[int]) -> None:
        for block in blocks:
            self.used[block] += 1

    def let_go(self, blocks: Sequence[int]) -> None:
        for block in blocks:
            self.used[block] -= 1
            assert self.used[block] >= 0
            self._order.remove(block)
            self._order.append(block)

    def is_cached(self, block: int, request: Any, tokens: int) -> bool:
        return any(row[tokens // BLOCK - 1] == block for row in request.rows)  # states are named in their own step

    def watch(self, blocks: Sequence[int], reused: Callable[[int], None]) -> None:
        assert NULL_BLOCK_ID not in blocks
        self._watchers |= dict.fromkeys(blocks, reused)

    def protect(self, blocks: Sequence[int]) -> None:
        self.protected.update(blocks)

    def release(self, blocks: Sequence[int], *, evicts: bool) -> None:
        self.protected.difference_update(blocks)
        if evicts:
            self._content = {what: block for what, block in self._content.items() if block not in blocks}

    def reset(self) -> bool:
        """Forget all content; only when no block is used."""
        if any(self.used[1:]):
            return False
        self._content = {}
        self._reuse(list(self._watchers))
        return True

    def _reuse(self, blocks: Sequence[int]) -> None:
        for block in blocks:
            self.protected.discard(block)
            if (reused := self._watchers.pop(block, None)) is not None:
                reused(block)

    def take(self, count: int) -> list[int]:
        """Blocks that nobody uses, the longest free one first; what they held is forgotten."""
        blocks = [block for block in self._order if not self.used[block]][:count]
        self._reuse(blocks)
        self._content = {what: block for what, block in self._content.items() if block not in blocks}
        self.hold(blocks)
        return blocks

    def note(self, tokens: Sequence[int], rows: Sequence[Sequence[int]]) -> None:
        """Whole blocks now hold these tokens."""
        for place in range(len(tokens) // BLOCK if self.shares else 0):
            front = tuple(tokens[: (place + 1) * BLOCK])
            for group, row in enumerate(rows):
                if row[place] != NULL_BLOCK_ID and (group, front) not in self._content:
                    self._content[group, front] = row[place]
                    self.new.add(row[place])

    def find(self, tokens: Sequence[int]) -> list[list[int]]:
        """The blocks that hold the front of `tokens`, but for the last token, as rows for each group."""
        ends = range(BLOCK, len(tokens), BLOCK)
        fronts = [tuple(tokens[:end]) for end in ends]
        have = [
            [self._content.get((group, front), NULL_BLOCK_ID) for front in fronts] for group in range(len(self.kinds))
        ]
        for count in range(len(ends), 0, -1):
            rows = [self.kept(group, count * BLOCK, row[:count]) for group, row in enumerate(have)]
            if all(NULL_BLOCK_ID not in row[self.first(group, count * BLOCK) :] for group, row in enumerate(rows)):
                return rows
        return [[] for _ in self.kinds]

    def first(self, group: int, tokens: int) -> int:
        """The first block that is needed after so many tokens."""
        reach = self.kinds[group].reach
        return 0 if reach is None else max(0, tokens - reach) // BLOCK

    def kept(self, group: int, tokens: int, row: Sequence[int]) -> list[int]:
        """`row` without the blocks that nothing needs after so many tokens."""
        first = min(self.first(group, tokens), len(row))
        return [NULL_BLOCK_ID] * first + list(row[first:])
