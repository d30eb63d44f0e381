"""An agent with a fixed number of lanes, for `core_scaling`: ``python -m benchmarks.transfer.lane_agent agent …``.

The environment variable LANES sets the number of lanes (transfer threads). With COPY_NS, payloads are not transferred:
both ends sleep for that many nanoseconds a byte, as if further cores copied, and hold the GIL for COLD_NS more, since
real copies flush the CPU's caches. No payload arrives then, so every checksum is accepted. Everything else is the
product's own code.

FRAME_BYTES fixes the frame size, which a holder otherwise chooses by the link's bandwidth.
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
    """A checksum that is equal to any other one."""

    def __eq__(self, other: object) -> bool:
        return True

    __hash__ = int.__hash__


class SleepingBuffer:
    """Replaces `HashedBuffer`: a receive takes the time of a copy, but reads no bytes."""

    def __init__(self, view: memoryview) -> None:
        self._view = view

    def receive(self, _fd: int, size_bytes: int, *_: int) -> int:
        pass_time(size_bytes)
        return size_bytes

    def digest(self) -> int:
        return MatchingChecksum()


def pass_time(size_bytes: int) -> None:
    """Simulate a copy of `size_bytes`: sleep for COPY_NS a byte, then hold the GIL for COLD_NS a byte."""
    time.sleep(size_bytes * COPY_NS * 1e-9)
    until_s = time.thread_time() + size_bytes * COLD_NS * 1e-9
    while time.thread_time() < until_s:
        pass


def send(fd: int, buffers: Iterable[Any], *_: int) -> int:
    """Replaces the compiled send function: headers are sent, and payloads from the arena only take time."""
    total = 0
    for buffer in buffers:
        if isinstance(buffer, memoryview):
            pass_time(len(buffer))
        elif len(buffer) != os.write(fd, buffer):
            raise OSError("truncated header")
        total += len(buffer)
    return total


def take(_connection: zmtp.ZmtpConnection, _most: int) -> memoryview:
    """Replaces `ZmtpConnection.take`: no payload bytes are buffered after a header."""
    return memoryview(b"")


def fixed_frame_bytes(_scheduler: object, _connection: bytes, window_bytes: int) -> int:
    """Replaces `ReadScheduler._fast_frame_bytes`."""
    return min(FRAME_BYTES, window_bytes // read_scheduler.FRAMES_PER_WINDOW_ALONE)


if FRAME_BYTES:
    setattr(read_scheduler.ReadScheduler, "_fast_frame_bytes", fixed_frame_bytes)  # noqa: B010
setattr(transport, "lane_count", lambda: LANES)  # noqa: B010 - the module does not export this name
if COPY_NS:
    setattr(assembly, "hashed_buffer", SleepingBuffer)  # noqa: B010 - the name is Final
    setattr(sender, "SEND", send)  # noqa: B010
    setattr(zmtp.ZmtpConnection, "take", take)  # noqa: B010
    # A short last piece of a chunk would be copied behind its header and sent. The reader would take it for a frame.
    setattr(zmtp, "JOINED_BYTES_MAX", 0)  # noqa: B010

if __name__ == "__main__":
    sys.exit(main())
