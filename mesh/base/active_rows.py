"""The rows of a metric by model or tenant: a bounded number, which belong to the names that are in use today."""

from __future__ import annotations

import time
from collections.abc import Callable, Container
from typing import Final

IDLE_S: Final = 86_400.0
"""A row ends after this long without use."""
REPLACEABLE_S: Final = 3600.0
"""After this long without use, a row makes way for a name that has none."""


class ActiveRows[RowT]:
    """At most `rows_max` rows by name, and the row `others` for all further names.

    Counts never move between rows, so a counter only grows until its series ends.
    """

    def __init__(self, new_row: Callable[[], RowT], rows_max: int, others: str) -> None:
        self._new_row = new_row
        self._rows_max = rows_max
        self._others = others
        self._rows: dict[str, RowT] = {}
        self._used_at: dict[str, float] = {}
        """The least recently used name comes first. `others` is not among them."""

    def __contains__(self, name: object) -> bool:
        return name in self._rows

    def use(self, name: str) -> RowT:
        """The row in which to count something for `name`."""
        now = time.monotonic()
        if name != self._others and (name in self._used_at or self._make_room(now)):
            self._used_at.pop(name, None)
            self._used_at[name] = now
        else:
            name = self._others

        if name not in self._rows:
            self._rows[name] = self._new_row()
        return self._rows[name]

    def current(self, kept: Container[str] = ()) -> dict[str, RowT]:
        """The rows by name. The idle ones end, unless their name is in `kept`."""
        now = time.monotonic()
        for name, used_at in list(self._used_at.items()):
            if now - used_at >= IDLE_S and name not in kept:
                del self._used_at[name], self._rows[name]
        return self._rows

    def _make_room(self, now: float) -> bool:
        if len(self._used_at) < self._rows_max:
            return True

        oldest, used_at = next(iter(self._used_at.items()))
        if now - used_at < REPLACEABLE_S:
            return False
        del self._used_at[oldest], self._rows[oldest]
        return True
