"""Computes the checksums of several chunks in parallel, while other chunks are copied.

One core checksums main memory several times slower than a GPU's bus moves it. So on hosts with spare cores, the work
runs in a thread pool. A thread gets small chunks in groups, and the C module hashes a group in one release of the GIL.
"""

from __future__ import annotations

import functools
import math
import os
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from kvmesh.base.units import MIB
from kvmesh.transport.checksum import checksum
from kvmesh.transport.hashed_buffer import compiled_function

CHECKSUM_THREADS: Final = min(8, (os.cpu_count() or 1) // 4)
"""Threads for checksums, in addition to the thread that copies."""
CHECKSUM_THREAD_BYTES_MIN: Final = MIB
"""Fewer bytes are checksummed in the calling thread, because that takes less time than waking a worker thread."""
GROUP_BYTES_MAX: Final = 8 * MIB
"""The most that a thread gets at a time, unless one chunk is larger. Eight groups make one batch of a GPU copy."""
PUT_GROUP_BYTES: Final = 32 * MIB
"""The same for a put. No request waits for it, so its groups are large: each costs GIL time, and a thread's wake-up."""
AHEAD_BYTES_PER_THREAD: Final = 64 * MIB
"""How far a hit is verified ahead of its use. The checksums of another load may have to queue behind that much."""


_COMPILED: Final[Callable[[Sequence[memoryview]], list[int]] | None] = compiled_function("checksums")


def checksum_threads(size_bytes: int) -> int:
    """How many other threads may compute the checksums of so many bytes."""
    return CHECKSUM_THREADS if size_bytes >= CHECKSUM_THREAD_BYTES_MIN else 0


def chunks_ahead(chunk_bytes: int) -> int:
    """How many chunks of this size to verify ahead of their use; 0 on a host without checksum threads."""
    return CHECKSUM_THREADS * max(AHEAD_BYTES_PER_THREAD // chunk_bytes, 1)


def checksums(buffers: Sequence[memoryview]) -> list[int]:
    """The checksum of each buffer, computed in the calling thread."""
    if _COMPILED is None:
        return [checksum(buffer) for buffer in buffers]
    return _COMPILED(buffers)


def start_checksums(buffers: Sequence[memoryview]) -> list[Callable[[], int]]:
    """Start computing the checksums of one or more buffers. Returns for each a function that waits for its result.

    They go to the thread pool, if this host has one and they are large enough together. Otherwise they are checksummed
    before this returns.
    """
    buffer_bytes = max(buffer.nbytes for buffer in buffers)
    if not checksum_threads(len(buffers) * buffer_bytes):
        return _computed(buffers)
    return _submitted(_groups(buffers, buffer_bytes))


def start_put_checksums(buffers: Sequence[memoryview], *, is_last: bool) -> list[Callable[[], int]]:
    """Like `start_checksums`, for one batch of a put's chunks.

    `is_last`: the caller has nothing more to copy, so it computes the last group itself instead of waiting for it.
    """
    buffer_bytes = buffers[0].nbytes
    if not checksum_threads(len(buffers) * buffer_bytes):
        return _computed(buffers)

    count = max(PUT_GROUP_BYTES // buffer_bytes, 1)
    groups = [buffers[first : first + count] for first in range(0, len(buffers), count)]
    if not is_last:
        return _submitted(groups)
    return _submitted(groups[:-1]) + _computed(groups[-1])


def run_in_groups[Item, Result](
    work: Callable[[Sequence[Item]], list[Result]], items: Sequence[Item], item_bytes: int
) -> list[Result]:
    """Return `work(items)`, divided among the checksum threads. No part of it runs after this returns or raises."""
    if len(items) == 1 or not checksum_threads(len(items) * item_bytes):
        return work(items)

    def run(group: Sequence[Item], future: Future[list[Result]]) -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(work(group))
            except Exception as error:  # noqa: BLE001 - the caller raises it
                future.set_exception(error)

    # If `submit` cannot start a thread, it raises but leaves the work queued. Only a future of our own can cancel that.
    futures: list[Future[list[Result]]] = []
    try:
        for group in _groups(items, item_bytes):
            futures.append(Future())
            _threads(os.getpid()).submit(run, group, futures[-1])
        return [result for future in futures for result in future.result()]
    finally:
        started = [future for future in futures if not future.cancel()]
        for future in started:
            future.exception()  # waits for its end


def _groups[Item](items: Sequence[Item], item_bytes: int) -> list[Sequence[Item]]:
    """Divide `items` evenly among the threads, within the limits of a group's size."""
    even_count = math.ceil(len(items) / CHECKSUM_THREADS)
    count_min = math.ceil(CHECKSUM_THREAD_BYTES_MIN / item_bytes)
    count = max(min(even_count, GROUP_BYTES_MAX // item_bytes), count_min)
    return [items[first : first + count] for first in range(0, len(items), count)]


def _computed(buffers: Sequence[memoryview]) -> list[Callable[[], int]]:
    return [functools.partial(int, value) for value in checksums(buffers)]


def _submitted(groups: Sequence[Sequence[memoryview]]) -> list[Callable[[], int]]:
    waits: list[Callable[[], int]] = []
    for group in groups:
        future = _threads(os.getpid()).submit(checksums, group)
        waits += [functools.partial(_result_at, future, index) for index in range(len(group))]
    return waits


def _result_at(future: Future[list[int]], index: int) -> int:
    return future.result()[index]


@functools.cache
def _threads(pid: int) -> ThreadPoolExecutor:
    """The checksum thread pool. It is cached by `pid` because a forked child does not inherit its parent's threads."""
    return ThreadPoolExecutor(CHECKSUM_THREADS, thread_name_prefix="kvmesh-checksums")
