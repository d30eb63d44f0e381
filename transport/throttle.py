"""Warnings that could come with every request."""

from __future__ import annotations

import logging
import time
from typing import Final

WARNING_INTERVAL_S: Final = 60.0


class ThrottledLog:
    """Logs each text once in `interval_s`."""

    def __init__(self, log: logging.Logger, interval_s: float = WARNING_INTERVAL_S) -> None:
        self._log = log
        self._interval_s = interval_s
        self._quiet_until: dict[str, float] = {}

    def warn(self, text: str) -> None:
        """`text` must contain nothing that a client chooses."""
        if (now := time.monotonic()) >= self._quiet_until.get(text, now):
            self._quiet_until = {one: until for one, until in self._quiet_until.items() if until > now}
            self._quiet_until[text] = now + self._interval_s
            self._log.warning("%s", text)
