"""Logs a lasting failure once when it begins and once when it ends, instead of for each request or never."""

from __future__ import annotations

import logging
import threading
from typing import Final

STREAK: Final = 3
"""This many consecutive failures begin an outage, and as many successes end it."""
STREAK_MAX: Final = 96
"""The upper bound of the streak length, which doubles after each outage so that flapping does not flood the log."""
NO_ROOM: Final = "the agent is draining, or has no memory that it may evict: see `kvmesh top`"
"""Why an agent refuses a put."""


class Outage:
    """Tracks one kind of failure, and logs when an outage begins and ends. Thread-safe.

    `begun`: the log message for the start of an outage; the cause is appended to it.
    `ended`: the log message for the recovery.
    """

    def __init__(self, log: logging.Logger, begun: str, ended: str) -> None:
        self.is_active = False
        self._log = log
        self._begun = begun
        self._ended = ended
        self._streak = STREAK
        self._contrary = 0
        """Consecutive results that contradict `is_active`."""
        self._lock = threading.Lock()

    def failed(self, cause: object) -> None:
        """Record a failed attempt."""
        level = logging.WARNING if self._turns(True) else logging.DEBUG
        self._log.log(level, "%s: %s", self._begun, str(cause))

    def succeeded(self) -> None:
        """Record a successful attempt."""
        if self._turns(False):
            self._log.info("%s", self._ended)

    def _turns(self, is_failure: bool) -> bool:
        """Count one result. Returns whether it begins or ends an outage."""
        with self._lock:
            self._contrary = 0 if is_failure == self.is_active else self._contrary + 1
            if self._contrary < self._streak:
                return False

            self.is_active = is_failure
            self._contrary = 0
            if not is_failure:
                self._streak = min(2 * self._streak, STREAK_MAX)
            return True
