"""Lanes: several threads that receive chunk data, each with its own connections, since one cannot saturate a fast NIC.

The chunks of a read are dealt round-robin over the lanes, so its prefix still arrives first. Parts of one chunk stay
together, because the holder verifies the chunk once for all of them. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from kvmesh.base.units import MIB
from kvmesh.transport.interface import Landing, Want
from kvmesh.transport.limits import READ_GRACE_S
from kvmesh.transport.zmq.bulk_thread import BulkThread
from kvmesh.transport.zmq.reads import REPORT_S_MAX, BulkRead, report_interval_s

LANES_MAX: Final = 8
"""The most receiving threads. With 16, contention for the GIL cost more than the threads gained."""
CORES_PER_LANE: Final = 4
"""There is one lane (receiving thread) per this many cores. The others are left to the kernel's network stack, and to
engines."""
LANE_BYTES_MIN: Final = 8 * MIB
"""A read uses at most one lane per this many bytes. With less data per lane, the overhead outweighs the gain."""


def lane_count() -> int:
    """The number of lanes (receiving threads) to use on this host. It is 1 with fewer than 8 cores."""
    return max(1, min(LANES_MAX, len(os.sched_getaffinity(0)) // CORES_PER_LANE))


class _Reports:
    """Merges the reports of one read's lanes, so that its caller gets runs of chunks as often as from one lane."""

    def __init__(self, read: BulkRead) -> None:
        self._read = read
        self._landings: list[Landing] = []
        self._began_s = self._due_s = time.monotonic()
        self._timer: asyncio.TimerHandle | None = None

    def add(self, landings: list[Landing]) -> None:
        """Report these chunks with the next run, or at once if the caller's deadline is near."""
        self._landings += landings
        now = time.monotonic()
        if now >= self._due_s or self._due_s >= self._read.ends_s - READ_GRACE_S - REPORT_S_MAX:
            self.flush()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._due_s - now, self.flush)

    def flush(self) -> None:
        """Report the chunks so far, in the order of the read."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None

        now = time.monotonic()
        self._due_s = now + report_interval_s(now - self._began_s)
        landings = sorted(self._landings, key=attrgetter("index"))
        self._landings = []
        if landings:
            self._read.on_landed(landings)


class Lanes:
    """Several bulk threads behind the interface of one `BulkThread`."""

    def __init__(self, threads: Sequence[BulkThread]) -> None:
        self._threads = threads
        self._reads = [0] * len(threads)
        """The number of reads in progress on each lane."""
        self._dealt: dict[BulkRead, dict[int, BulkRead]] = {}
        """The running parts of each read, by lane."""

    def start(self, read: BulkRead) -> None:
        """Start a read. `read.on_ended` is always called eventually."""
        shares = _deal(read.wants, len(self._threads))
        first_lane = 0
        if len(shares) == 1:  # take the least busy lane
            first_lane = min(range(len(self._threads)), key=self._reads.__getitem__)

        reports = _Reports(read)
        parts = {lane: self._part(read, lane, share, reports) for lane, share in enumerate(shares, first_lane)}
        self._dealt[read] = parts
        for lane, part in parts.items():
            self._reads[lane] += 1
            self._threads[lane].start(part)

    def cancel(self, read: BulkRead) -> None:
        """Cancel the read on all its lanes if it is still running. `read.on_ended` is called once it has stopped."""
        for lane, part in self._dealt.get(read, {}).items():
            self._threads[lane].cancel(part)

    async def stop(self) -> None:
        """End every read, and close the connections. Returns when the threads have ended."""
        for thread in self._threads:
            await thread.stop()

    def _part(self, read: BulkRead, lane: int, share: Sequence[int], reports: _Reports) -> BulkRead:
        """Build the sub-read for one lane, with the entries of `read.wants` at the indexes in `share`."""

        def landed(landings: list[Landing]) -> None:
            reports.add([Landing(share[landing.index], landing.outcome, landing.checksum) for landing in landings])

        def ended() -> None:
            self._reads[lane] -= 1
            parts = self._dealt[read]
            del parts[lane]
            if not parts:
                del self._dealt[read]
                reports.flush()
                read.on_ended()

        return BulkRead(read.address, [read.wants[index] for index in share], read.ends_s, landed, ended, read.loss)


def _deal(wants: Sequence[Want], lanes: int) -> list[list[int]]:
    """Distribute the chunks round-robin over up to `lanes` lanes. Returns each used lane's indexes into `wants`."""
    lanes = min(lanes, sum(want.into.nbytes for want in wants) // LANE_BYTES_MIN)
    shares: list[list[int]] = [[] for _ in range(max(1, lanes))]

    chunk_number = 0
    for index, want in enumerate(wants):
        if index > 0 and want.key != wants[index - 1].key:
            chunk_number += 1
        shares[chunk_number % len(shares)].append(index)
    return [share for share in shares if share]
