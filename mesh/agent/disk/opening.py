"""Gets an agent the files of a disk for itself alone: waits for their lock, and for a slot finds a free one.

Runs on the agent's event loop, and all I/O in the disk's writer thread. So a share that stalls holds up nothing else.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Callable
from concurrent.futures import Executor
from pathlib import Path
from typing import Final

from kvmesh.agent.disk import holder
from kvmesh.agent.disk.holder import DiskUser
from kvmesh.agent.disk.slots import Members, SlotSearch
from kvmesh.agent.disk.volume import DiskInUseError, Volume
from kvmesh.config.settings import has_slots

DISK_WAIT_S: Final = 0.5
"""The mean pause before a disk that another agent has is tried again."""
CHECKS_WHILE_WAITING: Final = 4

log = logging.getLogger(__name__)


class Opening:
    """The opening of the disk at `path` for `agent`. `on_waiting` is called when another agent is in the way."""

    def __init__(
        self,
        path: Path,
        size_bytes: int,
        agent: DiskUser,
        thread: Executor,
        members: Callable[[], Members],
        on_waiting: Callable[[], None],
    ) -> None:
        self._path = path
        self._size_bytes = size_bytes
        self._agent = agent
        self._thread = thread
        self._members = members
        self._on_waiting = on_waiting

    async def run(self) -> Volume:
        """Raises `SettingsError`. The claim of a plain folder may be lost already: there is no other to try."""
        has_warned = False
        while True:
            try:
                volume = await self._open()
                await self._outwait_last_holder(volume)
                if not (volume.is_slot and volume.claim.taken_by):
                    return volume
                await self._call(volume.close)
            except DiskInUseError as error:
                if not has_warned:
                    log.warning("%s; waiting until it is free", error)
                has_warned = True
                self._on_waiting()

            await asyncio.sleep(random.uniform(0, 2 * DISK_WAIT_S))  # noqa: S311 - agents that have collided part

    async def _open(self) -> Volume:
        if not await self._call(lambda: has_slots(self._path)):
            return await self._call(lambda: Volume(self._path, self._size_bytes, self._agent))

        search = await self._call(lambda: SlotSearch(self._path.parent, self._size_bytes, self._agent))
        await asyncio.sleep(search.wait_s)
        members = self._members()
        return await self._call(lambda: search.open(members))

    async def _outwait_last_holder(self, volume: Volume) -> None:
        """Wait until an agent that still uses the disk must have seen the claim, or until one has replaced it."""
        claim = volume.claim
        last_name = claim.earlier[-1].name if claim.earlier else ""
        if not volume.is_slot and last_name in ("", self._agent.name):
            return

        ends_s = time.monotonic() + holder.CONFIRMED_FOR_S
        try:
            while claim.taken_by is None and time.monotonic() < ends_s:
                await asyncio.sleep(holder.CONFIRMED_FOR_S / CHECKS_WHILE_WAITING)
                with contextlib.suppress(OSError):
                    await self._call(volume.check)
        except asyncio.CancelledError:
            self._thread.submit(volume.close)
            raise

    async def _call[T](self, call: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, call)
