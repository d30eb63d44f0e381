"""Runs an agent with a fixed number of transfer threads, for the `core_scaling` benchmark.

python -m benchmarks.transfer.lane_agent agent …

The environment variable LANES sets the number of threads. With COPY_NS, payloads are not transferred: sender and
receiver sleep for COPY_NS nanoseconds a byte, as if spare cores did the copying. They then hold the GIL for COLD_NS
nanoseconds a byte, to model the CPU cache misses that follow real copies. Since no payload arrives, every checksum is
accepted. All other code is unmodified.

FRAME_BYTES fixes the transport's frame size, which the sender otherwise adapts to the link's bandwidth.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable
from typing import Any

from kvmesh.cli import main
from kvmesh.transport.zmq import assembly, read_scheduler, sender, transport, zmtp

LANES = int(os.environ["LANES"])
COPY_NS = float(os.environ.get("COPY_NS", "0"))
COLD_NS = float(os.environ.get("COLD_NS", "0"))
FRAME_BYTES = int(os.environ.get("FRAME_BYTES", "0"))


class MatchingChecksum(int):
    """A fake checksum that compares equal to any value, so that simulated transfers pass verification."""

    def __eq__(self, other: object) -> bool:
        return True

    __hash__ = int.__hash__


class SleepingBuffer:
    """Replaces the transport's receive buffer, `HashedBuffer`: waits as long as a copy would, but reads no bytes."""

    def __init__(self, view: memoryview) -> None:
        self._view = view

    def receive(self, _fd: int, size_bytes: int, *_: int) -> int:
        pass_time(size_bytes)
        return size_bytes

    def digest(self) -> int:
        return MatchingChecksum()


def pass_time(size_bytes: int) -> None:
    """Simulate a copy: sleep for `COPY_NS` nanoseconds per byte, then spin with the GIL held for `COLD_NS` per byte."""
    time.sleep(size_bytes * COPY_NS * 1e-9)
    until_s = time.thread_time() + size_bytes * COLD_NS * 1e-9
    while time.thread_time() < until_s:
        pass


def send(fd: int, buffers: Iterable[Any], *_: int) -> int:
    """Replaces the transport's C send function: writes frame headers, but only simulates the time to copy payloads."""
    total = 0
    for buffer in buffers:
        if isinstance(buffer, memoryview):
            pass_time(len(buffer))
        elif len(buffer) != os.write(fd, buffer):
            raise OSError("truncated header")
        total += len(buffer)
    return total


def take(_connection: zmtp.ZmtpConnection, _most: int) -> memoryview:
    """Replaces `ZmtpConnection.take`, which returns buffered payload bytes. Simulated transfers have no payload."""
    return memoryview(b"")


def fixed_frame_bytes(_scheduler: object, _connection: bytes, window_bytes: int) -> int:
    """Replaces the sender's adaptive frame size with `FRAME_BYTES`, capped at a fraction of the flow-control window."""
    return min(FRAME_BYTES, window_bytes // read_scheduler.FRAMES_PER_WINDOW_ALONE)


if FRAME_BYTES:
    setattr(read_scheduler.ReadScheduler, "_fast_frame_bytes", fixed_frame_bytes)  # noqa: B010
setattr(transport, "lane_count", lambda: LANES)  # noqa: B010 - mypy rejects assigning an unexported name
if COPY_NS:
    setattr(assembly, "hashed_buffer", SleepingBuffer)  # noqa: B010 - mypy rejects assigning a Final name
    setattr(sender, "SEND", send)  # noqa: B010
    setattr(zmtp.ZmtpConnection, "take", take)  # noqa: B010
    # Stop the sender from merging small payloads into the header's buffer. They would really be sent, and the receiver,
    # which reads no payloads in this simulation, would parse them as the next frame.
    setattr(zmtp, "JOINED_BYTES_MAX", 0)  # noqa: B010

if __name__ == "__main__":
    sys.exit(main())
