"""Whether a disk can be used. After an I/O error it is read-only for a while. While it hangs, it is not used. Repeated
checksum errors take it out of service until the agent restarts, and so does another agent that opens it. Runs on the
agent's event loop."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

DISK_REST_S: Final = 60.0
"""For how many seconds writes to a disk are paused after an I/O error."""
DISK_HANG_S: Final = 30.0
"""A disk with a call pending for this long counts as hung, and is not used until the call returns."""
DISK_CORRUPT_MAX: Final = 3
"""This many checksum mismatches within `DISK_REST_S` take a disk out of service until the agent restarts."""

log = logging.getLogger(__name__)


class DiskHealth:
    """The state of the disk at `path`. `on_out` is called when the disk is taken out of service.

    `why_taken` returns the message for a disk that another agent has opened, or else an empty string.
    """

    def __init__(self, path: Callable[[], Path], on_out: Callable[[], None], why_taken: Callable[[], str]) -> None:
        self.is_loaded = False
        self.waits_for_lock = False
        self.hangs = False
        self.reason = ""
        """Why the disk is out of use, and what to do; empty otherwise."""
        self.errors = 0
        self.corrupt_chunks = 0

        self._path = path
        self._on_out = on_out
        self._why_taken = why_taken
        self._rests_until_s = 0.0
        self._has_stale_records = False
        self._corrupt_at: deque[float] = deque(maxlen=DISK_CORRUPT_MAX)

    @property
    def state(self) -> str:
        """The disk's state, as `kvmesh top` shows it. "used" means healthy; "waits" means waiting for its file lock."""
        if self.reason:
            return "out of use"
        if not self.is_loaded:
            return "waits" if self.waits_for_lock else "loading"
        if self.hangs:
            return "hangs"
        return "used" if time.monotonic() >= self._rests_until_s else "read only"

    def note_locked(self) -> None:
        """Record that another agent has the disk, which this one waits for."""
        self.waits_for_lock = True

    def put_out(self, reason: str) -> None:
        """Stop using the disk."""
        self.reason = reason
        self.errors += 1
        log.error("%s; the agent runs without this disk", reason)
        self._on_out()

    def put_out_if_taken(self) -> bool:
        """Stop using the disk if another agent has opened it. Returns whether one has."""
        reason = self._why_taken()
        if reason and not self.reason:
            self.put_out(reason)
        return bool(reason)

    def note_error(self, error: OSError) -> None:
        """Record a failed read or write, and pause writes for `DISK_REST_S`."""
        if self.put_out_if_taken():
            return

        self.errors += 1
        now = time.monotonic()
        if now >= self._rests_until_s:
            log.warning("--disk %s: %s; writes are paused for %d s", self._path(), error.strerror or error, DISK_REST_S)
        self._rests_until_s = now + DISK_REST_S

    def note_corrupt_chunk(self) -> None:
        """Record a checksum mismatch, and take the disk out of service if mismatches are frequent."""
        self.corrupt_chunks += 1
        log.warning("--disk %s: dropped a corrupt chunk", self._path())

        now = time.monotonic()
        self._corrupt_at.append(now)
        is_frequent = len(self._corrupt_at) == DISK_CORRUPT_MAX and now - self._corrupt_at[0] < DISK_REST_S
        if is_frequent and not self.reason:
            self.put_out(
                f"--disk {self._path()} returned {DISK_CORRUPT_MAX} corrupt chunks within a minute: check the disk, "
                "then restart the agent"
            )

    def note_stale_record(self) -> None:
        """Record a checksum mismatch that an unclean stop explains. It does not count against the drive."""
        self.corrupt_chunks += 1
        if not self._has_stale_records:
            log.warning("--disk %s: dropping corrupt chunks that an unclean stop may have left", self._path())
        self._has_stale_records = True

    def note_busy(self, busy_s: float) -> None:
        """Update whether the disk counts as hung. `busy_s`: seconds that its oldest pending call has taken so far."""
        hangs = self.is_loaded and is_hung(busy_s)
        if hangs and not self.hangs:
            self.errors += 1
            log.error(
                "--disk %s has not responded for %d s, and is not used until it does; check the kernel log",
                self._path(),
                DISK_HANG_S,
            )
        elif self.hangs and not hangs:
            log.warning("--disk %s responds again", self._path())
        self.hangs = hangs


def is_hung(busy_s: float) -> bool:
    """Whether an I/O call that has been running for `busy_s` seconds counts as hung."""
    return busy_s > DISK_HANG_S
