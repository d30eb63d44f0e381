"""Holds a read back until its holder has this node's purges: rule 3 of `kvmesh.node.purges.log`. Runs on the event
loop."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from kvmesh.base.tasks import spawn
from kvmesh.node.purges.replication import LogReplication
from kvmesh.transport.interface import CancelRead, OnLandings, OnReadEnded, Transport, Want


class SyncedReader:
    """A `Reader`. A holder that does not confirm the purges counts as unreachable."""

    def __init__(self, transport: Transport, purges: LogReplication) -> None:
        self._transport = transport
        self._purges = purges
        self._tasks: set[asyncio.Task[bool]] = set()

    def backend(self, address: str) -> str:
        """See `Transport.backend`."""
        return self._transport.backend(address)

    def start(
        self, address: str, wants: Sequence[Want], *, lease_s: float, landed: OnLandings, ended: OnReadEnded
    ) -> CancelRead:
        """See `Transport.start`."""
        if not self._purges.is_behind(address):
            return self._transport.start(address, wants, lease_s=lease_s, landed=landed, ended=ended)

        update = spawn(self._purges.update(address), self._tasks)
        cancel_read: CancelRead | None = None
        is_cancelled = False

        def begin(_update: object) -> None:
            nonlocal cancel_read
            if is_cancelled or update.cancelled() or update.exception() or not update.result():
                ended()
            else:
                cancel_read = self._transport.start(address, wants, lease_s=lease_s, landed=landed, ended=ended)

        def cancel() -> None:
            nonlocal is_cancelled
            is_cancelled = True
            update.cancel()
            if cancel_read is not None:
                cancel_read()

        update.add_done_callback(begin)
        return cancel
