"""What the engines of a node report about their GPU copies, for `stats`, the metrics and `kvmesh doctor`."""

from __future__ import annotations

from kvmesh.agent.usage.engine_loads import ProcessId
from kvmesh.protocol.messages import FallbackReport, RegisteredReport
from kvmesh.protocol.responses.agent_stats import GpuStats, PinnedShare


class GpuCopies:
    """The latest reports of each connected process."""

    def __init__(self) -> None:
        self._fallbacks: dict[ProcessId, str] = {}
        self._registered: dict[ProcessId, RegisteredReport] = {}

    def add(self, process: ProcessId, report: FallbackReport | RegisteredReport) -> None:
        """Record a report."""
        if isinstance(report, FallbackReport):
            self._fallbacks[process] = report.error
            return

        self._registered[process] = report
        if report.share:  # the driver had refused all, and has given way. Other fallbacks report a share of 0.
            self._fallbacks.pop(process, None)

    def forget(self, process: ProcessId) -> None:
        """Drop the reports of a process that has disconnected."""
        self._fallbacks.pop(process, None)
        self._registered.pop(process, None)

    def stats(self) -> GpuStats:
        """The reports as JSON. `registered_ratio` is the lowest of any process, and missing while none has reported
        one."""
        registered: list[PinnedShare] = [
            {"pid": process.pid, "ratio": report.share, "has_ended": report.has_ended}
            for process, report in self._registered.items()
        ]
        document: GpuStats = {
            "fallback_engines": len(self._fallbacks),
            "fallbacks": [{"pid": process.pid, "error": error} for process, error in self._fallbacks.items()],
            "registered": registered,
        }

        if registered:
            document["registered_ratio"] = min(report.share for report in self._registered.values())
        return document
