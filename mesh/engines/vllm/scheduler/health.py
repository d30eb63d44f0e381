"""The part of a vLLM engine's reports that says whether it is paused or leaves, and what its connector warns of."""

from __future__ import annotations

import logging
import math
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from kvmesh.engines.notices import Notices
from kvmesh.protocol.engine_report import EngineReport

log = logging.getLogger("vllm.kvmesh")

_NOTICES: Final[dict[int, Notices]] = {}
"""By the `id()` of an engine core."""


def notices_of(engine: Any) -> Notices:
    """The notices that the KV connector and the encoder connector of an engine core share. `engine` may be None."""
    if engine is None:
        return Notices(log)

    if id(engine) not in _NOTICES:
        _NOTICES[id(engine)] = Notices(log)
        weakref.finalize(engine, _NOTICES.pop, id(engine))
    return _NOTICES[id(engine)]


@dataclass(slots=True)
class EngineHealth:
    """Read in a reporter's thread, since a paused or hung scheduler cannot report."""

    notices: Notices = field(default_factory=lambda: Notices(log))
    is_leaving: Callable[[], bool] = lambda: False
    is_paused: Callable[[], bool] = lambda: False
    has_left: bool = False
    """vLLM has shut the connector down in order."""
    _paused_at: float = -math.inf

    def add_to(self, report: EngineReport) -> EngineReport:
        """A copy of `report` with the engine's health. A pause does not count towards `since_step_s`."""
        now = time.monotonic()
        is_paused = self.is_paused()
        if is_paused:
            self._paused_at = now

        report = msgspec.structs.replace(
            report,
            since_step_s=min(report.since_step_s or 0.0, now - self._paused_at),
            is_paused=is_paused or None,  # False would overrule a router that has just seen the engine fall asleep
            is_leaving=self.has_left or self.is_leaving(),
        )
        return self.notices.add_to(report)
