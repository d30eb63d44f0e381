"""A dict with a size limit, for tables whose keys peers or clients choose."""

from __future__ import annotations

from collections import OrderedDict


class BoundedDict[KeyT, ValueT](OrderedDict[KeyT, ValueT]):
    """Keeps the `size_max` most recently put entries. Only `put` enforces the limit."""

    def __init__(self, size_max: int) -> None:
        super().__init__()
        self.size_max = size_max

    def put(self, key: KeyT, value: ValueT) -> None:
        """Set an entry as the newest one, and drop the oldest if there are too many."""
        self[key] = value
        self.move_to_end(key)
        while len(self) > self.size_max:
            self.popitem(last=False)
