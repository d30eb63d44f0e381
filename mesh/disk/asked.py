"""The disk's admission filter: only chunks that were requested more than once are worth offloading.

A chunk that only one prompt has needed is rarely needed again. Writing everything brings 50 % more hits on a busy node,
but wears a drive out in months.

Keys are remembered as one-byte fingerprints in a fixed-size table: a key has one slot, and overwrites its previous
content. So a long prompt always has some forgotten keys, and one key in 255 is mistaken for another. Neither decides
alone. A key is the hash of its whole prefix, so a run of known keys proves that all keys before it were requested too.
That prefix is admitted as a whole, since a hit ends at the first missing chunk.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

PLACES: Final = 1 << 24
"""Slots of one byte each. Most of 1 M keys are still remembered when the last of them is added."""
PROVING_RUN: Final = 4
"""Known keys in a row that prove their prefix. In a full table, 1 in 100,000 new prompts of 1M tokens has one."""
WANTED_MAX: Final = 1 << 18
"""Admitted keys that wait for their chunks: eight prompts of 1M tokens at TP 8. Older ones need another request."""


class AskedKeys:
    """Remembers which keys were requested, and which admitted chunks have yet to arrive."""

    def __init__(self) -> None:
        self._table = np.zeros(PLACES, np.uint8)
        self._wanted: OrderedDict[bytes, None] = OrderedDict()

    def add(self, chain: Sequence[bytes]) -> Sequence[bytes]:
        """Count one request for `chain`. Returns its prefix that an earlier request has also needed."""
        places, marks = _fingerprints(chain)
        is_known = self._table[places] == marks
        self._table[places] = marks

        return chain[: _proven_length(is_known)]

    def want(self, keys: Iterable[bytes]) -> None:
        """Remember admitted keys whose chunks cannot be written yet. Unlike the table, this forgets none by chance."""
        for key in keys:
            self._wanted[key] = None
            self._wanted.move_to_end(key)

        while len(self._wanted) > WANTED_MAX:
            self._wanted.popitem(last=False)

    def is_wanted(self, key: bytes) -> bool:
        """Whether `key` was admitted before its chunk arrived."""
        return key in self._wanted


def _fingerprints(chain: Sequence[bytes]) -> tuple[NDArray[np.uint32], NDArray[np.uint8]]:
    """The slot of each key, and its fingerprint, which is never 0."""
    prefixes = np.frombuffer(b"".join([key[:4] for key in chain]), "<u4")
    return prefixes % PLACES, (1 + prefixes // PLACES % 255).astype(np.uint8)


def _proven_length(is_known: NDArray[np.bool_]) -> int:
    """The end of the last run of known keys that is long enough, or that begins the chain."""
    flags = is_known.tobytes()
    last_run = flags.rfind(b"\1" * PROVING_RUN)
    if last_run >= 0:
        return last_run + PROVING_RUN
    return len(flags) - len(flags.lstrip(b"\1"))
