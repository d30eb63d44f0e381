"""A buffer that is filled from a socket or from other memory, and hashed on the way.

There are two implementations, with one contract test: `PlainHashedBuffer` here, and the same in C (`_hashed_buffer.c`),
which is used if it could be compiled. The C version receives and hashes bytes in one pass without the GIL, so the rest
of the agent can run meanwhile. It also copies between two mappings faster than memcpy: its stores bypass the CPU cache,
so the destination need not be read first. ``KVMESH_PLAIN=1`` disables it.

One thread at a time may call a buffer; it need not be the same thread.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final, Protocol

import numpy as np
import xxhash

from kvmesh.base.units import MIB

STEP_BYTES: Final = MIB // 2


class HashedBuffer(Protocol):
    """A buffer that is filled sequentially from its start."""

    def receive(self, fd: int, size_bytes: int, wake_fd: int = -1, wait_ms: int = 0, /) -> int:
        """Receive up to `size_bytes` more bytes, as many as are available or follow immediately. Returns their number.
        Raises `BlockingIOError` if there are none, and another `OSError` if the connection has closed and no data was
        left.

        The call may wait up to `wait_ms` for data, unless `wake_fd` becomes readable. Only the C version waits."""

    def copy(self, data: memoryview, past_cache: bool = False, /) -> None:
        """Append `data`. `past_cache`: bypass the CPU cache, because the data would not fit in it."""

    def written(self, size_bytes: int, /) -> None:
        """Hash and advance past the next `size_bytes`, which the caller has written into the buffer directly."""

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
        for at in range(0, len(data), STEP_BYTES):  # each piece is hashed while it is in the CPU cache
            piece = np.frombuffer(data[at : at + STEP_BYTES], np.uint8)
            np.copyto(np.frombuffer(self._next(len(piece)), np.uint8), piece)  # releases the GIL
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


def compiled_function(name: str) -> Callable[..., Any] | None:
    """A class or function of the C module; None if that is not built, is disabled, or lacks it on this CPU."""
    if os.environ.get("KVMESH_PLAIN"):
        return None

    try:
        module = import_module("._hashed_buffer", __package__)
    except ImportError:
        return None
    return getattr(module, name, None)


COMPILED: Final[Callable[[memoryview], HashedBuffer] | None] = compiled_function("HashedBuffer")
"""The C implementation; None if it is not built or is disabled."""
hashed_buffer: Final[Callable[[memoryview], HashedBuffer]] = COMPILED or PlainHashedBuffer
"""Wraps a writable, contiguous buffer in a `HashedBuffer`, using the C implementation if it is available."""
