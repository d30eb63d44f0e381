"""Limits how often a repeated event is logged."""

from __future__ import annotations

import logging
import time
from collections.abc import Hashable
from typing import Final

WARNING_INTERVAL_S: Final = 60.0


class Throttle:
    """A rate limiter that allows each topic at most once per `interval_s`.

    The caller supplies the current time, and must keep the number of distinct topics per interval bounded.
    """

    def __init__(self, interval_s: float = WARNING_INTERVAL_S) -> None:
        self._interval_s = interval_s
        self._quiet_until: dict[Hashable, float] = {}

    def is_due(self, topic: Hashable, now: float) -> bool:
        """Whether to log `topic` now. If so, the topic is suppressed for the next `interval_s`."""
        if now < self._quiet_until.get(topic, now):
            return False

        self._quiet_until = {other: until for other, until in self._quiet_until.items() if until > now}
        self._quiet_until[topic] = now + self._interval_s
        return True


class ThrottledLog:
    """Logs each distinct message at most once per `interval_s`."""

    def __init__(self, log: logging.Logger, interval_s: float = WARNING_INTERVAL_S) -> None:
        self._log = log
        self._throttle = Throttle(interval_s)

    def warn(self, text: str) -> None:
        """Log a rate-limited warning. `text` is the rate limit's key, so it must not contain client-controlled data."""
        if self._throttle.is_due(text, time.monotonic()):
            self._log.warning("%s", text)
