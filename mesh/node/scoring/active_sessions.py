"""The long sessions that one engine is serving, including those that are between two turns.

Open requests alone hide an engine's load: an agent's session is back after a tool call of a few seconds. If more
sessions gather on an engine than its KV cache holds, their turns wait for blocks and reload their prefixes, and moving
one away then takes a fetch of seconds. No I/O, no clock.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from math import inf
from typing import Final

from kvmesh.node.scoring.prompt import ChunkedPrompt

PAUSE_S_MAX: Final = 20.0
"""A session counts as active for this long after a response."""
CACHE_SHARE_MIN: Final = 1 / 32
"""A prompt that takes less of the KV cache is not tracked: the number of open requests balances those well."""
SESSIONS_MAX: Final = 64
SHARED_SHARE: Final = 0.75
"""A prompt continues a session if it repeats this share of its last prompt. Clients may rewrite the end."""


@dataclass(eq=False, slots=True)
class Turn:
    """The last request of a session. The chunk `key` at `index` identifies the session."""

    index: int
    key: bytes
    tokens: int
    active_until: float = inf

    def is_continued_by(self, prompt: ChunkedPrompt) -> bool:
        """Whether the prompt belongs to the same session."""
        return self.index < len(prompt.keys) and prompt.keys[self.index] == self.key

    def end(self, now: float, *, is_served: bool) -> None:
        """Record the end of the request. After a failure, the session continues on another engine."""
        self.active_until = now + PAUSE_S_MAX if is_served else now


class ActiveSessions:
    """The active sessions of one engine, from this router's requests alone."""

    def __init__(self) -> None:
        self._turns: deque[Turn] = deque(maxlen=SESSIONS_MAX)

    def begin(self, prompt: ChunkedPrompt, cache_tokens: float, now: float) -> Turn | None:
        """Record a request, which replaces its session's previous one. None if it is not tracked."""
        if not prompt.keys or prompt.tokens < CACHE_SHARE_MIN * cache_tokens:
            return None

        index = int(SHARED_SHARE * (len(prompt.keys) - 1))
        turn = Turn(index, prompt.keys[index], prompt.tokens)
        self._turns = deque([*self._others(prompt, now), turn], SESSIONS_MAX)
        return turn

    def tokens_beside(self, prompt: ChunkedPrompt, now: float) -> int:
        """The prompt tokens of the active sessions, without the one that `prompt` continues."""
        return sum(turn.tokens for turn in self._others(prompt, now))

    def _others(self, prompt: ChunkedPrompt, now: float) -> list[Turn]:
        return [turn for turn in self._turns if now < turn.active_until and not turn.is_continued_by(prompt)]
