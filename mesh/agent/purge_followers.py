"""How far an agent's engines have followed its purge log, by their reports: see `kvmesh.engines.purges`. No I/O."""

from __future__ import annotations

import math
import time

from kvmesh.agent.purge.matching import SERVER_LAYOUTS
from kvmesh.agent.usage.engine_loads import EngineLoads
from kvmesh.keys.descriptions import namespace_from_json, tag_of
from kvmesh.keys.namespace import Namespace
from kvmesh.node.purges.log import PurgeLog
from kvmesh.protocol.engine_report import REFUSAL, EngineReport
from kvmesh.protocol.queries.purge_log import Tombstone
from kvmesh.protocol.queries.purges import LaggingEngine


class PurgeFollowers:
    """The engines of the agent with this `epoch`."""

    def __init__(self, engines: EngineLoads, log: PurgeLog, epoch: int) -> None:
        self._engines = engines
        self._log = log
        self._epoch = epoch

    def fenced_version(self) -> float:
        """See `NodePurger`. A silent engine does not hold up the others: its next report takes the purges up again."""
        reports = (engine.report for engine in self._engines.running(time.monotonic()) if not engine.is_silent)
        followers = (report.purges for report in reports if report.purges is not None and not _is_empty(report))
        return min((each.fenced if each.epoch == self._epoch else 0 for each in followers), default=math.inf)

    def lagging(self, tombstone: Tombstone) -> list[LaggingEngine]:
        """The engines whose own caches may still have matches."""
        version = self._log.version_of(tombstone)
        lagging = {}
        for engine in self._engines.running(time.monotonic()):
            progress = engine.report.purges
            if _is_empty(engine.report):
                continue

            if progress is None:
                spaces = {name: namespace_from_json(space.encode()) for name, space in engine.serves.items()}
                if _may_have_matches(tombstone, spaces, engine.report):
                    reason = "has a connector that follows no purges: empty its cache, and repeat the purge"
                    lagging[engine.name] = LaggingEngine(engine.name, reason, follows=False)
            elif progress.epoch != self._epoch or min(progress.fenced, progress.dropped) < version:
                reason = "has yet to drop them from its own cache, and will by itself: SGLang does when it is idle"
                lagging.setdefault(engine.name, LaggingEngine(engine.name, reason, follows=True))
        return list(lagging.values())


def _is_empty(report: EngineReport) -> bool:
    """Whether an engine cannot have served yet. SGLang counts as starting for some seconds after it has begun to."""
    return report.is_starting and (report.purges is None or not report.purges.epoch)


def _may_have_matches(tombstone: Tombstone, spaces: dict[str, Namespace], report: EngineReport) -> bool:
    """For an engine that follows no purges. Only vLLM and SGLang are known to have a cache of their own."""
    if not spaces:
        return any(notice.kind == REFUSAL and not notice.is_expected for notice in report.notices)

    cached = {name: space for name, space in spaces.items() if space.layout.startswith(SERVER_LAYOUTS)}
    if tombstone.by == "model":
        is_named = any(tombstone.names_model(space.model, space.revision) for space in cached.values())
        return is_named or tombstone.value in cached
    if tombstone.by == "tenant":
        return any(tag_of(space.tenant) == tombstone.value for space in cached.values())
    return bool(cached)
