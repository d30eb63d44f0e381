"""The fence between a request and the agent, which a purge closes. Any thread may use it."""

from __future__ import annotations

import threading
from typing import NamedTuple

from kvmesh.engines.vllm.purging.usage import Usage


class Followed(NamedTuple):
    """Whose a save is, and which purges had closed their fences when it was planned."""

    usage: Usage
    epoch: int
    """Of the agent that waits for the engine's fences."""
    newest: str
    """The last id of those purges."""


class Fence:
    """Decides whether one request may still save, and counts its saves that the workers have not ended."""

    def __init__(self) -> None:
        self.is_closed = False
        """A purge has covered the request. It never opens again."""
        self.saves = 0
        self._lock = threading.Lock()

    def followed(self) -> Followed | None:
        """For a new save. None if the engine follows no purges."""
        return None

    def begin_save(self) -> bool:
        """Count a save that is about to go to the workers. False if it must not."""
        with self._lock:
            if not self.is_closed:
                self.saves += 1
            return not self.is_closed

    def end_save(self) -> None:
        """The workers have ended a save, in any way."""
        with self._lock:
            self.saves -= 1

    def close(self) -> None:
        """Let no further save begin."""
        with self._lock:
            self.is_closed = True
