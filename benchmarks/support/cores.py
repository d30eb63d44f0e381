"""Two nodes on one machine, each with half of its cores, as if it had a machine of its own.

Else both ends of a transfer meet on one core now and then, while another one rests: ours, and those of a baseline.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Final

ALL: Final = sorted(os.sched_getaffinity(0))
_HALF = max(1, len(ALL) // 2)
SERVING: Final = ALL[:_HALF]
READING: Final = ALL[-_HALF:]


@contextmanager
def on(cores: Collection[int]) -> Iterator[None]:
    """This thread runs on `cores` within the block; what it starts there goes on to."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)
