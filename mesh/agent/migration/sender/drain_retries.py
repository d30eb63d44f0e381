"""Bounds the retries of a drain's batches. A batch is named by the key of its first chunk that has not moved. No I/O.

A failure does not say whether the batch is at fault, or the network. So a batch that keeps failing is *stalled*, and
the next ones try. Only if one of those succeeds has it spent a retry; the drain then goes back to it at once.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

FAILURES_MAX: Final = 3
"""The failures in a row after which a batch is stalled."""
RETRIES_MAX: Final = 3


class Retries:
    """The failures of one drain."""

    def __init__(self) -> None:
        self._failures: Counter[bytes] = Counter()
        self._spent: Counter[bytes] = Counter()
        self._stalled: set[bytes] = set()

    def allows(self, key: bytes) -> bool:
        """Whether the batch may be offered now."""
        return key not in self._stalled and self._spent[key] < RETRIES_MAX

    def note_failure(self, key: bytes) -> None:
        """No peer has taken the batch, for a reason that may pass."""
        self._failures[key] += 1
        if self._failures[key] >= FAILURES_MAX:
            del self._failures[key]
            self._stalled.add(key)

    def resume(self, *, has_another_moved: bool) -> bool:
        """Allow the stalled batches again, and return whether there were any.

        Unless `has_another_moved`, only those spend a retry that have failed beside working batches before.
        """
        stalled, self._stalled = self._stalled, set()
        self._spent.update([key for key in stalled if has_another_moved or self._spent[key]])
        return bool(stalled)
