"""Warnings that could come with every request."""

from __future__ import annotations

import logging
import time
from typing import Final

WARNING_INTERVAL_S: Final = 60.0


class ThrottledLog:
    """Logs each text once a minute."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._quiet_until: dict[str, float] = {}

    def warn(self, text: str) -> None:
        """`text` must contain nothing that a client chooses."""
        if (now := time.monotonic()) >= self._quiet_until.get(text, now):
            self._quiet_until = {one: until for one, until in self._quiet_until.items() if until > now}
            self._quiet_until[text] = now + WARNING_INTERVAL_S
            self._log.warning("%s", text)
