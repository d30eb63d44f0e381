"""Computes the checksums of several chunks in parallel, while other chunks are copied.

One core checksums about 10 GB/s from main memory, a fifth of a GPU's bus bandwidth. So on hosts with spare cores, the
work runs in a thread pool. The checksum function releases the GIL.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from kvmesh.transport.checksum import checksum

CHECKSUM_THREADS: Final = min(8, (os.cpu_count() or 1) // 4)
"""Threads for checksums, in addition to the thread that copies."""
CHECKSUM_THREAD_BYTES_MIN: Final = 1024 * 1024
"""Smaller chunks are checksummed in the calling thread, because that takes less time than waking a worker thread."""


def checksum_threads(size_bytes: int) -> int:
    """How many other threads may compute the checksums of chunks of this size."""
    return CHECKSUM_THREADS if size_bytes >= CHECKSUM_THREAD_BYTES_MIN else 0


def start_checksum(buffer: memoryview) -> Callable[[], int]:
    """Start computing the checksum of `buffer`, and return a function that waits for the result.

    Large buffers go to the thread pool, if this host has one; all others are checksummed before this returns.
    """
    if checksum_threads(buffer.nbytes):
        return _threads(os.getpid()).submit(checksum, buffer).result
    value = checksum(buffer)
    return lambda: value


@functools.cache
def _threads(pid: int) -> ThreadPoolExecutor:
    """The checksum thread pool. It is cached by `pid` because a forked child does not inherit its parent's threads."""
    return ThreadPoolExecutor(CHECKSUM_THREADS, thread_name_prefix="kvmesh-checksums")
