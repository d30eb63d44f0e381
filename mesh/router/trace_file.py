"""Appends lines to the file of ``--trace``, on a thread of its own: a slow or full disk costs lines, never time.

The file is opened for each batch. So once it has reached its size limit, moving it away starts a new one.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import deque
from pathlib import Path
from typing import IO, Final

from kvmesh.base.errors import SettingsError
from kvmesh.base.supervisor import supervised_thread
from kvmesh.base.throttle import ThrottledLog
from kvmesh.prompts.trace_format import is_trace_start

WRITE_INTERVAL_S: Final = 0.25
WAITING_LINES_MAX: Final = 4096
"""27 MB for prompts of 100,000 tokens."""
CLOSE_TIMEOUT_S: Final = 2.0
"""A disk that hangs delays the router's exit by this long."""

log = logging.getLogger(__name__)


class TraceFile:
    """A trace of at most `size_bytes_max`. Raises `SettingsError` if `path` is not writable, or has other content."""

    def __init__(self, path: Path, size_bytes_max: int) -> None:
        self._path = path
        self._size_bytes_max = size_bytes_max
        self._check()

        self._waiting: deque[bytes] = deque()
        self._full_at_bytes: int | None = None
        """The file's size when a line did not fit. Shorter lines are refused too, since they would skew the trace."""
        self._append_warnings = ThrottledLog(log)
        self._closing = threading.Event()
        self._thread = supervised_thread("kvmesh-trace", self._run)
        self._thread.start()

    def append(self, line: bytes) -> None:
        """Queue a line, which ends with a newline. Never blocks."""
        if len(self._waiting) < WAITING_LINES_MAX:
            self._waiting.append(line)
        else:
            self._append_warnings.warn(f"--trace {self._path} misses requests: its disk is too slow; use a local one")

    def close(self) -> None:
        """Write the queued lines, and end the thread."""
        self._closing.set()
        self._thread.join(CLOSE_TIMEOUT_S)

    def _check(self) -> None:
        try:
            if self._path.exists() and not self._path.is_file():
                raise SettingsError(f"--trace {self._path} is not a regular file: give a path such as trace.jsonl")
            with self._open() as file:
                start = os.pread(file.fileno(), 4096, 0)
        except OSError as error:
            raise SettingsError(f"--trace {self._path}: {error.strerror}; use a writable directory") from None

        if not is_trace_start(start.lstrip(b"\0\r\n")):
            raise SettingsError(f"--trace {self._path} exists, and is not a router's trace: use another file")

    def _open(self) -> IO[bytes]:
        return open(self._path, "a+b", opener=lambda path, flags: os.open(path, flags, 0o600))

    def _run(self) -> None:
        warnings = ThrottledLog(log)
        is_closing = False
        while not is_closing:
            is_closing = self._closing.wait(WRITE_INTERVAL_S)
            lines = [self._waiting.popleft() for _ in range(len(self._waiting))]
            try:
                if lines:
                    self._write(lines)
            except OSError as error:
                warnings.warn(f"--trace {self._path} misses requests until it can be written again: {error.strerror}")

    def _write(self, lines: list[bytes]) -> None:
        with self._open() as file:
            size_bytes = file.tell()
            if size_bytes == self._full_at_bytes:
                return
            self._full_at_bytes = None

            if size_bytes and os.pread(file.fileno(), 1, size_bytes - 1) != b"\n":
                lines = [b"\n", *lines]  # a crash or a full disk has cut the last line

            batch = bytearray()
            for line in lines:
                if size_bytes + len(batch) + len(line) > self._size_bytes_max:
                    self._full_at_bytes = size_bytes + len(batch)
                    log.warning("--trace %s has reached --trace-size: move it away to record more", self._path)
                    break
                batch += line
            file.write(batch)
