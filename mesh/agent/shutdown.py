"""Saves an agent's cache after a stop signal, to its disks or its peers, and logs what is lost.

The cache goes to a persistent disk if one is usable, and otherwise to peers. An agent serves before its disks are open,
so it may have to wait for them first. Waiting, draining and writing share one time limit, ``--shutdown-s``. Runs on the
agent's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import time

from kvmesh.agent.disk.disk import Disk
from kvmesh.agent.disk.tier import DiskTier
from kvmesh.agent.migration.leaving import Leaving
from kvmesh.agent.store.store import Store
from kvmesh.base.limits import DISK_OPEN_WAIT_SHARE
from kvmesh.base.wording import counted, size_text
from kvmesh.config.settings import AgentSettings
from kvmesh.discovery.journal.journal import Journal

log = logging.getLogger(__name__)


class Shutdown:
    """The shutdown of one agent: `leave` while it still serves, then `save_memory` once its clients are gone."""

    def __init__(self, settings: AgentSettings, store: Store, disk: DiskTier, journal: Journal) -> None:
        self._limit_s = settings.shutdown_s
        self._left_s = settings.shutdown_s
        self._has_ephemeral_disks = settings.has_ephemeral_disks
        self._store = store
        self._disk = disk
        self._journal = journal
        self._why_undrained = ""
        """Set once a drain was due: the reason to give if none has begun."""

    async def leave(self, leaving: Leaving) -> None:
        """Drain the cache to peers, or wait until a disk can take it. A second signal cancels this."""
        began_s = time.monotonic()
        deadline = began_s + self._limit_s
        leaving.decline_offers()

        try:
            if self._has_ephemeral_disks:
                await self._drain(leaving, deadline)

            await self._disk.wait_until_open(began_s + DISK_OPEN_WAIT_SHARE * self._limit_s, self._has_work_for_disks)
            if not (self._has_ephemeral_disks or self._disk.usable):
                await self._drain(leaving, deadline)

            await self._disk.wait_until_open(deadline, self._memory_needs_disk)  # if no peer took the cache
        except asyncio.CancelledError:
            self._why_undrained = "a second signal has stopped the drain"
            raise
        finally:
            self._left_s = max(0.0, deadline - time.monotonic())

    async def save_memory(self) -> None:
        """Write the chunks that are only in memory to the disks, in the time that `leave` has left."""
        is_drained = self._store.is_draining
        if self._why_undrained and not is_drained:
            self._log_undrained()
        if not self._disk.disks or (self._has_ephemeral_disks and is_drained):
            return

        if self._left_s and self._disk.usable and self._store.order.chunks:
            log.info("moving the cache to its disks, for up to %.0f s (--shutdown-s)", self._left_s)
        unwritten = await self._disk.save_memory(self._left_s)

        # Without a usable disk, a drain has already logged what it lost.
        if unwritten and (self._disk.usable or not is_drained):
            log.warning("%d chunks in memory are lost: %s", unwritten, self._why_unwritten())

    async def _drain(self, leaving: Leaving, deadline: float) -> None:
        chunks = len(self._journal.holdings) or len(self._store.order.chunks)
        may_have_more = self._has_ephemeral_disks and bool(self._disk.opening)
        if not (chunks or may_have_more or leaving.has_drained or leaving.is_receiving):
            return

        within_s = deadline - time.monotonic()
        if within_s <= 0:
            self._why_undrained = f"--shutdown-s {self._limit_s:g} left no time for a drain"
            return

        log.info("moving the cache to its peers, for up to %.0f s (--shutdown-s)", within_s)
        await leaving.drain_until(deadline, waits_for_disks=self._has_ephemeral_disks)
        self._why_undrained = "no peer took the cache"

    def _log_undrained(self) -> None:
        """What a persistent disk does not take is logged with the reason of that disk."""
        chunks = len(self._journal.holdings) or len(self._store.order.chunks)
        if self._has_ephemeral_disks and (chunks or self._disk.opening):
            what = "its chunks" if self._disk.opening else f"its {chunks} chunks"
            log.warning("%s: %s are lost if this host goes away", self._why_undrained, what)
            return

        held = self._store.stats()
        if held.chunks and not self._disk.disks:
            log.warning(
                "%s: this agent loses %s (%s), %d of them pinned and %d retained",
                self._why_undrained,
                counted(held.chunks, "chunk"),
                size_text(held.chunk_bytes),
                held.pinned_chunks,
                held.kept_chunks,
            )

    def _has_open_disk(self) -> bool:
        """Whether a disk takes writes, and has also read the provenance file that its chunks need for purges."""
        return any(disk not in self._disk.opening for disk in self._disk.usable)

    def _memory_needs_disk(self) -> bool:
        """Whether memory holds chunks that neither a peer nor an open disk takes."""
        return bool(self._store.order.chunks) and not (self._has_open_disk() or self._store.is_draining)

    def _has_work_for_disks(self) -> bool:
        """Whether chunks in memory, deletes or unpins wait for a disk to open."""
        return self._memory_needs_disk() or any(disk.has_deferred_changes for disk in self._disk.opening)

    def _why_unwritten(self) -> str:
        if self._has_open_disk():
            return f"writing them to disk takes longer than --shutdown-s {self._limit_s:g}"
        return "; ".join(map(self._why_unusable, self._disk.disks))

    def _why_unusable(self, disk: Disk) -> str:
        if disk in self._disk.opening:
            return f"--disk {disk.path} did not open in time (--shutdown-s {self._limit_s:g})"
        return f"--disk {disk.path} takes no writes ({disk.state})"
