"""A buffer that is filled from a socket or from other memory, and hashed on the way.

There are two implementations, with one contract test: `PlainHashedBuffer` here, and the same in C (`_hashed_buffer.c`),
which is used if it could be compiled. The C one receives and hashes bytes in one pass without the interpreter's lock,
so the rest of an agent can run meanwhile. It also copies between two mappings faster than memcpy: it writes past the
cache, so the destination need not be read first. ``KVMESH_PLAIN=1`` disables it.

One thread at a time may call a buffer; it need not be the same thread.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from importlib import import_module
from typing import Final, Protocol

import numpy as np
import xxhash

from kvmesh.transport.limits import MIB

STEP_BYTES: Final = MIB // 2


class HashedBuffer(Protocol):
    """One buffer, filled from its front."""

    def receive(self, fd: int, size_bytes: int, wake_fd: int = -1, wait_ms: int = 0, /) -> int:
        """Receive up to `size_bytes` more, as far as they are there or come at once. Returns how many. Raises
        `BlockingIOError` if there are none, and another `OSError` if the connection has ended and nothing was left.

        `wait_ms`: it may wait for them that long, until `wake_fd` is readable. Only the C one does."""

    def copy(self, data: memoryview, past_cache: bool = False, /) -> None:
        """Copy `data` to the next bytes. `past_cache`: write past the processor's cache, since there is too much data
        for it."""

    def written(self, size_bytes: int, /) -> None:
        """Hash the next bytes, which are in the buffer already."""

    def digest(self) -> int:
        """XXH3-64 of the whole buffer, which must be full."""

    def close(self) -> None:
        """Release the buffer now, instead of when this object is freed."""


class PlainHashedBuffer(HashedBuffer):
    """A `HashedBuffer` in Python."""

    def __init__(self, view: memoryview) -> None:
        self._view = view.cast("B")
        self._filled = 0
        self._hasher = xxhash.xxh3_64()

    def receive(self, fd: int, size_bytes: int, wake_fd: int = -1, wait_ms: int = 0, /) -> int:
        count = os.readv(fd, [self._next(min(size_bytes, STEP_BYTES))])
        if not count and size_bytes:
            raise ConnectionResetError("closed by the peer")
        self.written(count)
        return count

    def copy(self, data: memoryview, past_cache: bool = False, /) -> None:
        for at in range(0, len(data), STEP_BYTES):  # each piece is hashed while it is in the processor's cache
            piece = np.frombuffer(data[at : at + STEP_BYTES], np.uint8)
            np.copyto(np.frombuffer(self._next(len(piece)), np.uint8), piece)  # without the interpreter's lock
            self.written(len(piece))

    def written(self, size_bytes: int, /) -> None:
        self._hasher.update(self._next(size_bytes))
        self._filled += size_bytes

    def digest(self) -> int:
        if self._filled < len(self._view):
            raise ValueError("the buffer is not completely written")
        return self._hasher.intdigest()

    def close(self) -> None:
        self._view.release()

    def _next(self, size_bytes: int) -> memoryview:
        if not 0 <= size_bytes <= len(self._view) - self._filled:
            raise ValueError("write past the end of the buffer")
        return self._view[self._filled : self._filled + size_bytes]


def _compiled() -> Callable[[memoryview], HashedBuffer] | None:
    if os.environ.get("KVMESH_PLAIN"):
        return None
    try:
        found: Callable[[memoryview], HashedBuffer] = import_module("._hashed_buffer", __package__).HashedBuffer
    except ImportError:
        return None
    return found


COMPILED: Final = _compiled()
"""The implementation in C, if there is one."""
hashed_buffer: Final[Callable[[memoryview], HashedBuffer]] = COMPILED or PlainHashedBuffer
"""Returns the `HashedBuffer` of a writable, contiguous buffer."""
