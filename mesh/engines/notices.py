"""What a connector has to tell its operator. Each notice goes to the engine's log once, and into all its reports.

``kvmesh doctor`` prints them as they are, so a new one needs no rule there. Thread-safe.
"""

from __future__ import annotations

import logging
import threading
from typing import Final

import msgspec

from kvmesh.protocol.engine_report import PRIVATE, REFUSAL, REPORT_BYTES_MAX, EngineReport, Notice

TEXT_CHARS_MAX: Final = 300
TOPICS_MAX: Final = 64
"""Beyond this many notices the oldest warning is dropped: each LoRA adapter may have one."""
SPARE_BYTES: Final = 128
"""Left in a report for the fields that `Mesh.tell_load` fills in."""
NO_REMEDY: Final = "kvmesh does not support this; change it, or start the engine without the connector"


class Notices:
    """The notices of one engine that still hold."""

    def __init__(self, log: logging.Logger) -> None:
        self.log = log
        self._by_topic: dict[str, Notice] = {}
        self._lock = threading.Lock()

    def warn(self, reason: str, remedy: str, *, topic: str = "") -> None:
        """Something costs hits. A later notice with the same `topic` replaces this one."""
        self._add(topic or reason, Notice(reason, remedy))

    def refuse(self, message: str) -> None:
        """The connector shares nothing. `message` says why, and after its last colon what to do."""
        reason, remedy = split_remedy(message)
        self._add(REFUSAL, Notice(f"kvmesh does not share this engine's KV cache: {reason}", remedy, REFUSAL))

    def refuse_model(self, reason: str) -> None:
        """The connector shares nothing, because the model has nothing to share."""
        remedy = "nothing to do; routers send it requests by load"
        self._add(REFUSAL, Notice(f"this engine has no KV cache to share: {reason}", remedy, REFUSAL, is_expected=True))

    def set_private(self, reason: str, remedy: str) -> None:
        """The engine's weights may have changed, so it has a revision of its own."""
        self._add(PRIVATE, Notice(f"kvmesh shares no KV cache with other engines, since {reason}", remedy, PRIVATE))

    def end_private(self) -> None:
        """The engine shares with others again."""
        self.end(PRIVATE)

    def end(self, topic: str) -> None:
        """The notice with this topic, if any, no longer holds."""
        with self._lock:
            self._by_topic.pop(topic, None)

    def add_to(self, report: EngineReport) -> EngineReport:
        """A copy of `report` with as many notices as fit, the gravest first."""
        with self._lock:
            notices = sorted(self._by_topic.values(), key=lambda notice: (notice.kind != REFUSAL, not notice.kind))

        for notice in map(_shortened, notices):
            longer = msgspec.structs.replace(report, notices=(*report.notices, notice))
            if len(msgspec.json.encode(longer)) <= REPORT_BYTES_MAX - SPARE_BYTES:
                report = longer
        return report

    def _add(self, topic: str, notice: Notice) -> None:
        with self._lock:
            is_new = self._by_topic.get(topic) != notice
            self._by_topic[topic] = notice
            if len(self._by_topic) > TOPICS_MAX:
                del self._by_topic[next(topic for topic, old in self._by_topic.items() if not old.kind)]

        if is_new:
            self.log.warning("%s: %s", notice.reason, notice.remedy)


def split_remedy(message: str) -> tuple[str, str]:
    """The reason and the remedy in a message of the form "reason: remedy", or "reason"."""
    reason, _, remedy = message.rpartition(": ")
    return (reason, remedy) if reason else (message, NO_REMEDY)


def _shortened(notice: Notice) -> Notice:
    """A notice may quote a path or an error, which can be long, or invalid as UTF-8."""
    reason, remedy = (
        text[:TEXT_CHARS_MAX].encode(errors="replace").decode() for text in (notice.reason, notice.remedy)
    )
    return msgspec.structs.replace(notice, reason=reason, remedy=remedy)
