"""Tracks a size for each name, and finds the largest without a scan."""

from __future__ import annotations

import heapq
from itertools import islice


class Ranking[NameT]:
    """Groups names by size. Sizes are sums of a few chunk sizes, so there are far fewer groups than names."""

    def __init__(self) -> None:
        self.sizes: dict[NameT, int] = {}
        """The size of each name. Names of size 0 are left out."""
        self._names: dict[int, dict[NameT, None]] = {}

    def add(self, name: NameT, change: int) -> None:
        """Add `change` to the size of `name`."""
        old = self.sizes.get(name, 0)
        if old:
            del self._names[old][name]
            if not self._names[old]:
                del self._names[old]

        new = old + change
        if new:
            self.sizes[name] = new
            self._names.setdefault(new, {})[name] = None
        else:
            self.sizes.pop(name, None)

    def largest(self, count: int) -> list[NameT]:
        """At most `count` names, the largest first."""
        sizes = heapq.nlargest(count, self._names)
        return list(islice((name for size in sizes for name in reversed(self._names[size])), count))
