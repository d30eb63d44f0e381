"""A request's chunk keys in one namespace, and which of them it needs. Engines report that to their agent."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

GENERATION_PROMPT_TOKENS: Final = 32
"""The number of trailing prompt tokens that may differ in the next turn, such as an opening ``<think>``."""


class RequestChain(NamedTuple):
    """The keys of a request in one namespace, in prompt order."""

    keys: Sequence[bytes]
    checkpoints: list[int] | None = None
    """For sliding windows and recurrent states: the ascending indexes of the chunks that are still of use. Of the
    others, most were never stored, and the rest are superseded. None: all chunks are needed."""

    def needed(self) -> Sequence[bytes]:
        """The keys that a request uses or retains."""
        if self.checkpoints is None:
            return self.keys
        return [self.keys[index] for index in self.checkpoints]

    def superseded(self) -> set[bytes]:
        """The other keys."""
        if self.checkpoints is None:
            return set()
        return set(self.keys).difference(self.needed())


def repeated_chunks(prompt_tokens: int, chunk_tokens: int) -> int:
    """How many chunks of a prompt its conversation's next turn repeats, even if it drops the response."""
    return max(prompt_tokens - GENERATION_PROMPT_TOKENS, 0) // chunk_tokens
