"""Remembers the tokens of recent prompts, so that routing a prompt that continues one need not wait for a tokenizer.

Tokenizing takes about 10 ms for 1,000 tokens, and the engine that gets the request does it again. But most long prompts
begin with an earlier one, and their known prefix decides the route. An engine does not say which tokens belong to which
characters, so the end of a shared prefix is estimated in proportion. Only the routing depends on that.

A text is cut into blocks, and each block's hash covers all before it. No I/O. Runs on the loop.
"""

from __future__ import annotations

import secrets
from array import array
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import xxhash

BLOCK_BYTES: Final = 256
TEXT_BYTES_MIN: Final = 1024
"""Shorter texts are not cached, because they are tokenized quickly."""
KNOWN_SHARE_MIN: Final = 0.5
"""The known prefix must cover this fraction of a text; otherwise the rest may decide the route. Any share will do if
the text continues a whole earlier prompt."""
CACHE_BYTES_MAX: Final = 32 << 20
_BLOCK_ENTRY_BYTES: Final = 100


class KnownPrefix(NamedTuple):
    """The tokens with which a prompt probably begins, and about how many follow."""

    tokens: Sequence[int]
    more_tokens: int
    more_bytes: int
    earlier: Sequence[int]
    """All tokens of the earlier prompt, if this one continues it."""
    joins: int
    """For how many turns in a row `earlier` was continued (`continuation`) instead of tokenized whole."""


@dataclass(frozen=True, slots=True)
class _Prompt:
    tokens: array[int]
    text_bytes: int
    blocks: array[int]
    joins: int

    @property
    def size_bytes(self) -> int:
        return self.tokens.itemsize * len(self.tokens) + _BLOCK_ENTRY_BYTES * len(self.blocks)


class TokenCache:
    """The most recently tokenized prompts. A `scope` isolates clients as a `cache_salt` does: otherwise response times
    would reveal other clients' prompts."""

    def __init__(self) -> None:
        self._seed = secrets.randbits(64)
        self._prompts: OrderedDict[int, _Prompt] = OrderedDict()
        """By the hash of their last block, the least recently used first."""
        self._by_block: dict[int, _Prompt] = {}
        self._size_bytes = 0

    def find(self, scope: bytes, text: bytes) -> KnownPrefix | None:
        """The estimated tokens of the text's known prefix. None unless earlier prompts cover most of the text."""
        blocks = self._blocks(scope, text)
        known = next((count for count in range(len(blocks), 0, -1) if blocks[count - 1] in self._by_block), 0)
        if not known:
            return None
        prompt = self._by_block[blocks[known - 1]]
        continues = known + 1 >= len(prompt.blocks)
        if not continues and known * BLOCK_BYTES < KNOWN_SHARE_MIN * len(text):
            return None
        self._prompts.move_to_end(prompt.blocks[-1])
        per_byte = len(prompt.tokens) / prompt.text_bytes
        shared = int(known * BLOCK_BYTES * per_byte)
        more, more_bytes = max(round(len(text) * per_byte) - shared, 0), len(text) - known * BLOCK_BYTES
        earlier = prompt.tokens if continues else ()
        return KnownPrefix(prompt.tokens[:shared].tolist(), more, more_bytes, earlier, prompt.joins)

    def add(self, scope: bytes, text: bytes, tokens: Sequence[int], joins: int = 0) -> None:
        """An engine has tokenized this text."""
        if not (blocks := self._blocks(scope, text)):
            return
        try:
            prompt = _Prompt(array("I", tokens), len(text), blocks, joins)
        except OverflowError:  # not valid token ids
            return
        if blocks[-1] in self._prompts:
            self._remove(blocks[-1])
        self._prompts[blocks[-1]] = prompt
        self._by_block.update(dict.fromkeys(blocks, prompt))
        self._size_bytes += prompt.size_bytes
        while self._size_bytes > CACHE_BYTES_MAX:
            self._remove(next(iter(self._prompts)))

    def _remove(self, last_block: int) -> None:
        prompt = self._prompts.pop(last_block)
        self._size_bytes -= prompt.size_bytes
        for block in prompt.blocks:
            if self._by_block.get(block) is prompt:
                del self._by_block[block]

    def _blocks(self, scope: bytes, text: bytes) -> array[int]:
        blocks, view, last = array("Q"), memoryview(text), xxhash.xxh3_64_intdigest(scope, self._seed)
        for end in range(BLOCK_BYTES, len(text) + 1, BLOCK_BYTES) if len(text) >= TEXT_BYTES_MIN else ():
            blocks.append(last := xxhash.xxh3_64_intdigest(view[end - BLOCK_BYTES : end], last))
        return blocks
