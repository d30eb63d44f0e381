"""The fence between a request and the agent, which a purge closes. Any thread may use it."""

from __future__ import annotations

import threading


class Fence:
    """Decides whether one request may still save, and counts its saves that the workers have not ended."""

    def __init__(self) -> None:
        self.is_closed = False
        """A purge has covered the request. It never opens again."""
        self.saves = 0
        self._lock = threading.Lock()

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
