"""The block pool and prefix cache of `SimulatedVllm`, and its models' layer types: full attention,
sliding window and recurrent."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from kvmesh.engines.vllm.messages import NULL_BLOCK_ID

BLOCK = 4
"""The number of tokens in a KV cache block."""


@dataclass(frozen=True)
class Kind:
    """A layer type (full attention, sliding window or recurrent) and its KV cache `groups`. `reach`: how many preceding
    tokens a prefix hit needs; None for all. See `kvmesh.engines.vllm.kinds`."""

    groups: tuple[int, ...]
    reach: int | None = None
    is_state: bool = False


PLAIN = (Kind((0,)),)
ONE_WINDOW = (Kind((0,), reach=9),)
WINDOWS = (Kind((1,)), Kind((0, 2), reach=5))
HYBRID = (Kind((2,)), Kind((0, 3), reach=10), Kind((1,), reach=1, is_state=True))
MODELS = {"plain": PLAIN, "window": ONE_WINDOW, "windows": WINDOWS, "hybrid": HYBRID}


class Pool:
    """Reference-counted blocks with a prefix cache. `size` includes the null block."""

    block_tokens = BLOCK
    state_tokens = BLOCK
    """The block size of recurrent layers, in tokens."""

    def __init__(self, size: int, shares: bool, kinds: Sequence[Kind]) -> None:
        self.used = [1] + [0] * (size - 1)
        self.shares = shares
        self.kinds = {group: kind for kind in kinds for group in kind.groups}
        self.new: set[int] = set()
        """The blocks that entered the prefix cache in the current step. Their recurrent states are not computed yet, so
        no other request may resume from them."""
        self._content: dict[tuple[int, tuple[int, ...]], int] = {}
        self._order = list(range(size))
        self.protected: set[int] = set()
        self._watchers: dict[int, Callable[[int], None]] = {}

    @property
    def free(self) -> int:
        return self.used.count(0)

    def _ref(self, blocks: Sequence[int]) -> None:
        for block in blocks:
            self.used[block] += 1

    def _unref(self, blocks: Sequence[int]) -> None:
        for block in blocks:
            self.used[block] -= 1
            assert self.used[block] >= 0
            self._order.remove(block)
            self._order.append(block)

    def is_cached(self, block: int, request: Any, tokens: int) -> bool:
        # The block table is enough to check: a recurrent state enters the prefix cache in the step that computes it.
        return any(row[tokens // BLOCK - 1] == block for row in request.rows)

    def watch(self, blocks: Sequence[int], reused: Callable[[int], None]) -> None:
        assert NULL_BLOCK_ID not in blocks
        self._watchers |= dict.fromkeys(blocks, reused)

    def protect(self, blocks: Sequence[int]) -> None:
        self.protected.update(blocks)

    def release(self, blocks: Sequence[int], *, evicts: bool) -> None:
        self.protected.difference_update(blocks)
        if evicts:
            self._content = {key: block for key, block in self._content.items() if block not in blocks}

    def reset(self) -> bool:
        """Reset the prefix cache. Returns False, and does nothing, while any block is in use."""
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
        """Allocate free blocks, least recently freed first, and evict them from the prefix cache."""
        blocks = [block for block in self._order if not self.used[block]][:count]
        self._reuse(blocks)
        self._content = {key: block for key, block in self._content.items() if block not in blocks}
        self._ref(blocks)
        return blocks

    def _cache_blocks(self, tokens: Sequence[int], rows: Sequence[Sequence[int]]) -> None:
        """Add the full blocks of these tokens to the prefix cache."""
        for index in range(len(tokens) // BLOCK if self.shares else 0):
            prefix = tuple(tokens[: (index + 1) * BLOCK])
            for group, row in enumerate(rows):
                if row[index] != NULL_BLOCK_ID and (group, prefix) not in self._content:
                    self._content[group, prefix] = row[index]
                    self.new.add(row[index])

    def _find(self, tokens: Sequence[int]) -> list[list[int]]:
        """For each KV cache group, the block ids of the longest cached prefix of ``tokens[:-1]``."""
        ends = range(BLOCK, len(tokens), BLOCK)
        prefixes = [tuple(tokens[:end]) for end in ends]
        cached = [
            [self._content.get((group, prefix), NULL_BLOCK_ID) for prefix in prefixes]
            for group in range(len(self.kinds))
        ]
        for count in range(len(ends), 0, -1):
            rows = [self._trimmed(group, count * BLOCK, row[:count]) for group, row in enumerate(cached)]
            if all(
                NULL_BLOCK_ID not in row[self._first_needed(group, count * BLOCK) :] for group, row in enumerate(rows)
            ):
                return rows
        return [[] for _ in self.kinds]

    def _first_needed(self, group: int, tokens: int) -> int:
        """The index of the first block that a KV cache group still needs once `tokens` tokens are computed."""
        reach = self.kinds[group].reach
        return 0 if reach is None else max(0, tokens - reach) // BLOCK

    def _trimmed(self, group: int, tokens: int, row: Sequence[int]) -> list[int]:
        """The block table `row`, with null blocks replacing the blocks that the KV cache group does not need once
        `tokens` tokens are computed."""
        first = min(self._first_needed(group, tokens), len(row))
        return [NULL_BLOCK_ID] * first + list(row[first:])

    # --- the blocks of a request -------------------------------------------------------------------------------------
    def cached_prefix(self, request: Any) -> tuple[int, list[list[int]]] | None:
        """A request's prefix cache hit: its length in tokens, and its block ids for each KV cache group. None if the
        hit ends in a recurrent state that the current step has yet to compute."""
        rows = self._find(request.all_token_ids)
        if any(kind.is_state and rows[group] and rows[group][-1] in self.new for group, kind in self.kinds.items()):
            return None
        return len(rows[0]) * BLOCK, rows

    def admit(self, request: Any, cached: list[list[int]], cached_tokens: int, load_tokens: int) -> bool:
        """Give a request the `cached` blocks of its prefix cache hit, and allocate blocks for the tokens that the
        connector will load. Returns False if too few blocks are free; the caller must then free the request."""
        end = cached_tokens + load_tokens
        request.rows = [self._trimmed(group, end, row) for group, row in enumerate(cached)]
        self._ref(request.blocks)
        if -(-request.num_tokens // BLOCK) * len(cached) - len(request.blocks) > self.free:
            return False  # the whole prompt must fit: vLLM's scheduler_reserve_full_isl

        if load_tokens:
            self._extend(request, end, loads=True)
        return True

    def grow(self, request: Any, tokens: int) -> bool:
        """Free the request's blocks that no later token needs, then extend its block tables to cover `tokens` tokens.
        Returns False if too few blocks are free."""
        processed = request.num_computed_tokens - request.num_in_flight_tokens
        old = request.blocks
        request.rows = [self._trimmed(group, processed, row) for group, row in enumerate(request.rows)]
        self._unref([block for block in old if block not in request.blocks])

        missing = sum(max(0, -(-tokens // BLOCK) - len(row)) for row in request.rows)
        if missing > self.free:
            return False

        self._extend(request, tokens)
        self._cache_blocks(request.all_token_ids[:tokens], request.rows)
        return True

    def end_load(self, request: Any) -> None:
        """After a KV load, add the filled blocks to the prefix cache, and free the request's unfilled blocks."""
        filled = request.num_computed_tokens // BLOCK
        self._unref([block for row in request.rows for block in row[filled:]])
        request.rows = [row[:filled] for row in request.rows]
        self._cache_blocks(request.all_token_ids[: request.num_computed_tokens], request.rows)

    def free_request(self, request: Any) -> None:
        self._unref(request.blocks)

    def _extend(self, request: Any, tokens: int, *, loads: bool = False) -> None:
        """Extend the request's block tables to cover `tokens` tokens. A recurrent group gets only the last block. With
        `loads`, a sliding-window group gets only the blocks of the last window. Null blocks fill the gaps."""
        end = -(-tokens // BLOCK)
        for group, row in enumerate(request.rows):
            first = end - 1 if self.kinds[group].is_state else self._first_needed(group, tokens) if loads else len(row)
            row += [NULL_BLOCK_ID] * (min(first, end) - len(row))
            row += self.take(end - len(row))
