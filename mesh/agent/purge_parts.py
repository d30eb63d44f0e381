"""The parts of an agent that apply purges, and how far its engines have followed. Runs on the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from kvmesh.agent.disk.disk import Disk
from kvmesh.agent.disk.volume import FOLDER
from kvmesh.agent.fetch.read import ReadRegistry
from kvmesh.agent.purge.agent_steps import AgentSteps
from kvmesh.agent.purge.custodies import DiskCustodies
from kvmesh.agent.purge.matching import SERVER_LAYOUTS
from kvmesh.agent.purge.purger import NodePurger
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.agent.usage.engine_loads import EngineLoads
from kvmesh.agent.usage.reported_prompts import ReportedPrompts
from kvmesh.keys.descriptions import namespace_from_json, tag_of
from kvmesh.keys.namespace import Namespace
from kvmesh.node.process import MeshProcess
from kvmesh.node.purges.fact_log import FactLog
from kvmesh.node.purges.log import PurgeLog
from kvmesh.node.purges.log_file import HEADS, is_lasting
from kvmesh.node.purges.old_roster import custodies_of
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.engine_report import REFUSAL, EngineReport
from kvmesh.protocol.queries.purge_log import Tombstone
from kvmesh.protocol.queries.purges import LabelCopiesQuery, LaggingEngine
from kvmesh.protocol.queries.table import Access, QueryTable

PEEK_S: Final = 1.0
PEERS_WAIT_S: Final = 1.0
"""How long a starting agent lets its clients wait for the logs of its peers."""


class PurgeFollowers:
    """How far an agent's engines have followed its purge log, by their reports: see `kvmesh.engines.purges`. No I/O.

    The engines of the agent with this `epoch`.
    """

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


class PurgeParts:
    """The constructor also holds the `disks` back, until `open_disk`."""

    def __init__(
        self,
        node: MeshProcess,
        held: HeldChunks,
        disks: Sequence[Disk],
        reads: ReadRegistry,
        engines: EngineLoads,
        prompts: ReportedPrompts,
        tenant_names: Collection[str],
        *,
        are_ephemeral: bool,
    ) -> None:
        self._replication = node.purges
        self._held = held
        self._disks = disks
        self._are_ephemeral = are_ephemeral

        followers = PurgeFollowers(engines, node.purges.log, node.epoch)
        self.purger = NodePurger(node.purges.log, held, prompts, followers.fenced_version, reads.watch_open)
        self.custodies = DiskCustodies(disks, node.purges, node.discovery, are_ephemeral=are_ephemeral)
        self.steps = AgentSteps(held, self.purger, self.custodies, followers.lagging, tenant_names)
        for disk in disks:
            disk.is_held_back = True

    def add_queries(self, table: QueryTable) -> None:
        """Have `table` take the labels of copies."""
        table.add(LabelCopiesQuery, Access.MEMBER, self._label_copies)

    async def _label_copies(self, query: LabelCopiesQuery) -> dict[str, list[str]]:
        was_unlabelled = await self._held.label_copies(unpack_keys(query.keys), query.label)
        return {"absent": self.custodies.absent() if was_unlabelled else []}

    async def peek_at_disks(self) -> None:
        """Read the disks' logs while the memory is empty. Later, their old purges would delete new chunks."""
        paths = {disk: disk.path / FOLDER / "purges" for disk in self._disks if not disk.is_slot}
        files = [FactLog(path, disk.writer, heads=HEADS) for disk, path in paths.items()]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PEEK_S):
                await asyncio.gather(*map(self._replication.read, files))

    async def hear_peers(self) -> None:
        """Get the peers' logs while the memory is empty, for the same reason."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._replication.catch_up(), PEERS_WAIT_S)

    async def open_provenance(self, file: FactLog, chunks: Iterable[bytes] | None = None) -> None:
        """See `Provenance.open`."""
        self._replication.publish(custodies_of(await self._held.provenance.open(file, chunks)))

    async def open_disk(self, disk: Disk) -> None:
        """Let a loaded disk serve, once it has applied the purges that it has missed."""
        loop = asyncio.get_running_loop()
        lasts = not self._are_ephemeral and await loop.run_in_executor(disk.writer, is_lasting, disk.path)
        path = disk.path / FOLDER / "purges"
        file = await self._replication.read(FactLog(path, disk.writer, disk.claim, heads=HEADS), lasts=lasts)
        self._replication.keep(file)
        self.custodies.opened(disk, file.id)

        await self._replication.catch_up()
        await self.purger.open_disk(disk, file)
