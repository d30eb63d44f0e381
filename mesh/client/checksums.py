"""Computes the checksums of several chunks in parallel, while other chunks are copied.

One core computes about 10 GB/s from memory, a fifth of what the bus of a GPU moves. So where there are cores to spare,
other threads do this. The GIL is released meanwhile.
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
"""The checksum of a smaller chunk takes less time than waking another thread."""


def checksum_threads(size_bytes: int) -> int:
    """How many other threads may compute the checksums of chunks of this size."""
    return CHECKSUM_THREADS if size_bytes >= CHECKSUM_THREAD_BYTES_MIN else 0


def start_checksum(buffer: memoryview) -> Callable[[], int]:
    """Begin to compute the checksum of `buffer`, in another thread if there is one for it. Returns a function that
    waits for the result."""
    if checksum_threads(buffer.nbytes):
        return _threads(os.getpid()).submit(checksum, buffer).result
    value = checksum(buffer)
    return lambda: value


@functools.cache
def _threads(pid: int) -> ThreadPoolExecutor:
    """The thread pool of the process `pid`. A forked child has none of its parent's threads."""
    return ThreadPoolExecutor(CHECKSUM_THREADS, thread_name_prefix="kvmesh-checksums")
