"""Sizes by name, of which the largest are found without a scan."""

from __future__ import annotations

import heapq
from itertools import islice
from typing import Generic, TypeVar

NameT = TypeVar("NameT")


class Ranking(Generic[NameT]):
    """Groups names by size. Sizes are sums of a few chunk sizes, so there are far fewer groups than names."""

    def __init__(self) -> None:
        self.sizes: dict[NameT, int] = {}
        """Without those of 0."""
        self._names: dict[int, dict[NameT, None]] = {}

    def add(self, name: NameT, change: int) -> None:
        """Change the size of `name`."""
        if old := self.sizes.get(name, 0):
            del self._names[old][name]
            if not self._names[old]:
                del self._names[old]
        if new := old + change:
            self.sizes[name] = new
            self._names.setdefault(new, {})[name] = None
        else:
            self.sizes.pop(name, None)

    def largest(self, count: int) -> list[NameT]:
        """At most `count` names, the largest first."""
        sizes = heapq.nlargest(count, self._names)
        return list(islice((name for size in sizes for name in reversed(self._names[size])), count))
