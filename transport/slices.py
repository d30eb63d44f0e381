"""Extracts the runs of a slice from a chunk in memory.

interface.py defines `Slice`. Callers have already checked that the slice lies within its chunk: read_iterator.py at the
reader, frames.py at the holder. All functions are pure and thread-safe.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from kvmesh.transport.interface import Slice


def run_count(part: Slice | None) -> int:
    """The number of contiguous byte ranges in `part`. A whole chunk (None), or a slice without gaps, counts as one."""
    if part is None or part.stride_bytes == part.run_bytes:
        return 1
    return part.count


def runs(part: Slice) -> Iterator[tuple[int, int]]:
    """Yield (offset, length) for each contiguous byte range of `part`. Adjacent runs are merged."""
    if run_count(part) == 1:
        yield part.offset_bytes, part.bytes
        return
    for number in range(part.count):
        yield part.offset_bytes + number * part.stride_bytes, part.run_bytes


def extract_slice(chunk: memoryview, part: Slice) -> memoryview:
    """All bytes of the slice: a view if it is one run, otherwise a copy without the gaps."""
    if run_count(part) == 1:
        return chunk[part.offset_bytes : part.offset_bytes + part.bytes]

    shape = (part.count, part.run_bytes)
    strides = (part.stride_bytes, 1)
    with_gaps = np.ndarray(shape, np.uint8, chunk, part.offset_bytes, strides)
    return np.ascontiguousarray(with_gaps).reshape(-1).data
