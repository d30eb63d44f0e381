"""Logs a lasting failure once when it begins and once when it ends, instead of for each request or never."""

from __future__ import annotations

import logging
import threading
from typing import Final

STREAK: Final = 3
"""So many failures in a row begin an outage, and as many successes end it."""
STREAK_MAX: Final = 96
"""The streak doubles after each outage, so that a failure which comes and goes does not fill the log."""
NO_ROOM: Final = "the agent is draining, or has no memory that it may evict: see `kvmesh top`"
"""Why an agent refuses a put."""


class Outage:
    """One kind of failure, for any threads. `begun` and `ended` are its log lines; the first gets the cause."""

    def __init__(self, log: logging.Logger, begun: str, ended: str) -> None:
        self.is_active = False
        self._log, self._begun, self._ended, self._streak = log, begun, ended, STREAK
        self._contrary = 0
        self._lock = threading.Lock()

    def failed(self, cause: object) -> None:
        """An attempt has failed."""
        self._log.log(logging.WARNING if self._turns(True) else logging.DEBUG, "%s: %s", self._begun, str(cause))

    def succeeded(self) -> None:
        """An attempt has succeeded."""
        if self._turns(False):
            self._log.info("%s", self._ended)

    def _turns(self, is_failure: bool) -> bool:
        with self._lock:
            self._contrary = 0 if is_failure == self.is_active else self._contrary + 1
            if self._contrary < self._streak:
                return False
            self.is_active, self._contrary = is_failure, 0
            self._streak = self._streak if is_failure else min(2 * self._streak, STREAK_MAX)
            return True
