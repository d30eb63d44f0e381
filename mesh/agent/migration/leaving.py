"""Runs an agent's drain, for ``kvmesh drain`` or a signal (`shutdown`), at most once. Runs on its event loop."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Any, Final

from kvmesh.agent.disk.tier import DiskTier
from kvmesh.agent.fetch.fetcher import Fetcher
from kvmesh.agent.migration.receiver.adoption import Adopter
from kvmesh.agent.migration.sender.drain import Drain
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store
from kvmesh.base.errors import CallerError
from kvmesh.base.limits import DISK_OPEN_WAIT_SHARE
from kvmesh.base.supervisor import report_error, supervised_task

REPORT_S: Final = 2.0
"""How long a drained agent waits for its client to read the result."""
POLL_S: Final = 0.2

log = logging.getLogger(__name__)


class Leaving:
    """Starts and ends the drain of one agent. `held_chunks()`: all chunks of this node, in memory and on disks, the
    most valuable first."""

    def __init__(
        self,
        store: Store,
        disk: DiskTier,
        fetcher: Fetcher,
        adopter: Adopter,
        new_drain: Callable[[], Drain],
        held_chunks: Callable[[], list[Chunk]],
        *,
        on_draining: Callable[[], None],
        on_drained: Callable[[], None],
    ) -> None:
        """`on_draining`: the store begins to refuse chunks. `on_drained`: the process should exit."""
        self._on_draining = on_draining
        self._on_drained = on_drained
        self._store = store
        self._disk = disk
        self._fetcher = fetcher
        self._adopter = adopter
        self._new_drain = new_drain
        self._held_chunks = held_chunks
        self._beginning = asyncio.Lock()
        self._running: tuple[Drain, asyncio.Task[None]] | None = None
        self._requested: asyncio.Task[tuple[Drain, asyncio.Task[None]] | None] | None = None
        """The search for peers that ``kvmesh drain`` has begun."""
        self._disk_wait: asyncio.Task[None] | None = None
        """The drain's wait for opening disks. If it is cancelled, the drain goes on without them."""
        self._unopened_disks: list[str] = []
        """The paths of the disks that the drain had to leave out, because they did not open in time."""

    async def drain(self, timeout_s: float) -> dict[str, Any]:
        """Start the drain if it has not begun, and return its progress. It continues if the client disconnects."""
        if self._requested is None and self._adopter.is_stopping and self._running is None:
            raise CallerError("this agent is stopping already: see its log")
        if self._requested is None:
            self._requested = asyncio.create_task(self._begin(timeout_s, waits_for_disks=True))

        requested = self._requested
        await asyncio.wait([requested], timeout=POLL_S)
        if requested.done():
            self._requested = None
        if not requested.done() or requested.cancelled():  # no live peer has responded yet
            return self._new_drain().document()

        running = requested.result()
        if running is None:
            raise CallerError("no other agent can take this node's chunks: start one, or use `kvmesh stop` there")

        drain, task = running
        await asyncio.wait([task], timeout=POLL_S)
        if drain.is_done:
            asyncio.get_running_loop().call_later(POLL_S, self._on_drained)
        return drain.document() | {"unopened_disks": self._unopened_disks}

    @property
    def has_drained(self) -> bool:
        """Whether a drain has begun."""
        return self._running is not None

    @property
    def is_receiving(self) -> bool:
        """Whether a peer's offer is in progress, whose chunks this node must hand on too."""
        return self._adopter.is_busy

    def decline_offers(self) -> None:
        """Take no more chunks from peers that drain or spill."""
        self._adopter.is_stopping = True
        if self._requested is not None:
            self._requested.cancel()  # its time limit may be much longer than the shutdown's

    async def drain_until(self, deadline: float, *, waits_for_disks: bool) -> None:
        """Drain until `deadline` at the latest, if a peer takes chunks.

        `waits_for_disks`: the chunks of disks that are still opening must move too.
        """
        within_s = deadline - time.monotonic()
        running = await self._begin(within_s, waits_for_disks=waits_for_disks)
        if running is None:
            return

        if self._disk_wait is not None:  # ``kvmesh drain`` may have begun it, with a much later deadline
            asyncio.get_running_loop().call_later(DISK_OPEN_WAIT_SHARE * within_s, self._disk_wait.cancel)

        _, task = running
        await asyncio.wait([task], timeout=deadline + POLL_S - time.monotonic())

    async def close(self) -> None:
        """End a drain that is under way."""
        self.decline_offers()
        if self._disk_wait is not None:
            self._disk_wait.cancel()

        if self._running is not None:
            _, task = self._running
            task.cancel()
            await asyncio.wait([task])

    async def _begin(self, within_s: float, *, waits_for_disks: bool) -> tuple[Drain, asyncio.Task[None]] | None:
        deadline = time.monotonic() + within_s
        async with self._beginning:
            if self._running is not None:
                return self._running

            drain = self._new_drain()
            was_stopping = self._adopter.is_stopping
            self._adopter.is_stopping = True  # so two draining nodes do not pick each other
            if not await drain.find_peers(within_s):
                self._adopter.is_stopping = was_stopping
                return None

            if waits_for_disks:
                opens_by = time.monotonic() + DISK_OPEN_WAIT_SHARE * within_s
                self._disk_wait = supervised_task("waiting for disks", lambda: self._disk.wait_until_open(opens_by))

            task = asyncio.create_task(self._run(drain, deadline))
            task.add_done_callback(report_error)
            self._running = drain, task
            return self._running

    async def _run(self, drain: Drain, deadline: float) -> None:
        self._store.is_draining = True
        self._on_draining()
        try:
            await self._adopter.stop()
            self._fetcher.is_closed = True
            await self._wait_for_disks()
            await drain.run(self._held_chunks(), deadline)
        finally:
            asyncio.get_running_loop().call_later(REPORT_S, self._on_drained)
            _log_result(drain.document())

    async def _wait_for_disks(self) -> None:
        if self._disk_wait is None:
            return

        await asyncio.wait([self._disk_wait])
        self._unopened_disks = [str(disk.path) for disk in self._disk.opening]
        for path in self._unopened_disks:
            log.warning("--disk %s did not open in time: its chunks are not drained", path)


def _log_result(document: dict[str, Any]) -> None:
    if not document["done"]:
        log.warning("the drain was interrupted before it moved any chunk")
        return

    lost = document["lost"]
    level = logging.WARNING if any(lost.values()) or document["timed_out"] else logging.INFO
    log.log(
        level,
        "drained%s: %d chunks are on %d peers; lost: %d chunks, %d pins, %d retentions",
        " at the time limit" if document["timed_out"] else "",
        sum(node["chunks"] for node in document["nodes"]),
        len(document["nodes"]),
        lost["chunks"],
        lost["pinned"],
        lost["kept"],
    )
    if displaced := document["displaced"]["chunks"]:
        log.warning("peers had no free space, and evicted %d colder chunks of their own", displaced)
