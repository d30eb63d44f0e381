"""Limits how often a repeated event is logged."""

from __future__ import annotations

import logging
import time
from collections.abc import Hashable
from typing import Final

WARNING_INTERVAL_S: Final = 60.0


class Throttle:
    """Lets each topic pass once in `interval_s`. The caller gives the time, and bounds the topics of one interval."""

    def __init__(self, interval_s: float = WARNING_INTERVAL_S) -> None:
        self._interval_s = interval_s
        self._quiet_until: dict[Hashable, float] = {}

    def is_due(self, topic: Hashable, now: float) -> bool:
        """Whether to log `topic` now. If so, its interval begins."""
        if now < self._quiet_until.get(topic, now):
            return False

        self._quiet_until = {other: until for other, until in self._quiet_until.items() if until > now}
        self._quiet_until[topic] = now + self._interval_s
        return True


class ThrottledLog:
    """Logs each text once in `interval_s`."""

    def __init__(self, log: logging.Logger, interval_s: float = WARNING_INTERVAL_S) -> None:
        self._log = log
        self._throttle = Throttle(interval_s)

    def warn(self, text: str) -> None:
        """Log a warning. `text` must contain nothing that a client chooses."""
        if self._throttle.is_due(text, time.monotonic()):
            self._log.warning("%s", text)
