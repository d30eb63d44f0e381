"""The disk's admission filter: only chunks that were requested more than once are worth offloading.

A chunk that only one prompt has needed is rarely needed again. Writing everything brings 30 % more hits on a busy node,
but wears a drive out in months.

Keys are remembered as one-byte fingerprints in a fixed-size table: a key has one slot, and overwrites its previous
content. So a long prompt always has some forgotten keys, and one key in 255 is mistaken for another. So no single
key decides. A key is the hash of its whole prefix, so several known keys in a row prove that all keys before them were
requested too.
That prefix is admitted as a whole, since a hit ends at the first missing chunk.

The table has only this node's requests. The cluster index proves those on other nodes: see `stored_length`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvmesh.base.bounded import BoundedDict
from kvmesh.discovery.journal.map import ClusterMap

PLACES: Final = 1 << 24
"""The number of one-byte slots in the fingerprint table. After 1 M inserts, most of those keys are still present."""
PROVING_RUN: Final = 4
"""How many consecutive keys must be in the table for their prefix to be admitted. With a saturated table, 1 in 100,000
unseen prompts of 1M tokens is a false positive."""
WANTED_MAX: Final = 1 << 18
"""The most admitted keys to remember while their chunks are not in memory yet: eight prompts of 1M tokens at TP 8.
Beyond that the oldest are dropped, and need another request to be admitted again."""


class AskedKeys:
    """Remembers which keys were requested, and which admitted chunks have yet to arrive."""

    def __init__(self) -> None:
        self._table = np.zeros(PLACES, np.uint8)
        self._wanted: BoundedDict[bytes, None] = BoundedDict(WANTED_MAX)

    def add(self, chain: Sequence[bytes]) -> Sequence[bytes]:
        """Count one request for `chain`. Returns the prefix of `chain` that has been requested before."""
        places, marks = _fingerprints(chain)
        is_known = self._table[places] == marks
        self._table[places] = marks

        return chain[: _proven_length(is_known)]

    def want(self, keys: Iterable[bytes]) -> None:
        """Remember admitted keys whose chunks cannot be written yet. Exact, unlike the lossy fingerprint table."""
        for key in keys:
            self._wanted.put(key, None)

    def is_wanted(self, key: bytes) -> bool:
        """Whether `key` was admitted before its chunk arrived."""
        return key in self._wanted


def stored_length(cluster: ClusterMap, chain: Sequence[bytes], known_chunks: int) -> int:
    """The length of the prefix of `chain` that an earlier request has stored, on whichever node.

    Beyond `known_chunks`, that is up to the last chunk that a peer holds, or that any node has lost. The index forgets
    single losses, but each key that it remembers proves its whole prefix.
    """
    for length in range(len(chain), known_chunks, -1):
        key = chain[length - 1]
        if cluster.departure(key) is not None or cluster.index.holders(key):
            return length
    return known_chunks


def _fingerprints(chain: Sequence[bytes]) -> tuple[NDArray[np.uint32], NDArray[np.uint8]]:
    """The slot of each key, and its fingerprint, which is never 0."""
    prefixes = np.frombuffer(b"".join([key[:4] for key in chain]), "<u4")
    return prefixes % PLACES, (1 + prefixes // PLACES % 255).astype(np.uint8)


def _proven_length(is_known: NDArray[np.bool_]) -> int:
    """The length of the prefix to admit, given which keys of a chain are in the table.

    The prefix ends with the last run of `PROVING_RUN` known keys. Without such a run, it is the leading known keys.
    """
    flags = is_known.tobytes()
    last_run = flags.rfind(b"\1" * PROVING_RUN)
    if last_run >= 0:
        return last_run + PROVING_RUN
    return len(flags) - len(flags.lstrip(b"\1"))
