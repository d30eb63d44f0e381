"""The disk's admission filter: only chunks that were requested more than once are worth offloading.

A chunk that only one prompt has needed is rarely needed again. Writing everything brings 50 % more hits on a busy node,
but wears a drive out in months.

Keys are remembered as one-byte fingerprints in a fixed-size table: a key has one slot, and overwrites its previous
content. One key in 127 is mistaken for another, which costs a needless write.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

PLACES: Final = 1 << 24
"""Slots of one byte each. Most of 1 M keys are still remembered when the last of them is added."""


class AskedKeys:
    """Counts the requests for each key, up to two."""

    def __init__(self) -> None:
        self._table = bytearray(PLACES)

    def add(self, keys: Iterable[bytes]) -> list[bytes]:
        """Count one request for `keys`. Returns the keys that an earlier request has also needed."""
        again = []
        for key in keys:
            place, mark = _place(key)
            if self._table[place] & ~1 == mark:
                self._table[place] = mark | 1
                again.append(key)
            else:
                self._table[place] = mark
        return again

    def is_wanted(self, key: bytes) -> bool:
        """Whether two requests have needed `key`."""
        place, mark = _place(key)
        return self._table[place] == mark | 1


def _place(key: bytes) -> tuple[int, int]:
    """The slot of a key, and its fingerprint. That is even: the lowest bit marks the second request."""
    return int.from_bytes(key[:3], "little"), 2 * (1 + key[3] % 127)
