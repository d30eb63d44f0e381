"""A table of prompts by their tags, within a memory bound, for agents and routers.

Each turn of a conversation adds a prompt, and makes the previous one nearly useless. If both stayed equally long, busy
conversations would push the idle ones out. So once a later turn extends a prompt, that prompt moves to a small,
separate partition of the table. It stays there for a while, because a retry or a side request may extend it again.
No I/O, no clock.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Final

CONTINUED_SHARE: Final = 1 / 8


class _Queue[T]:
    """Values with their sizes, the oldest first."""

    def __init__(self, bytes_max: float) -> None:
        self.entries: OrderedDict[bytes, tuple[T, int]] = OrderedDict()
        self.size_bytes = 0
        self.bytes_max = bytes_max

    def pop(self, tag: bytes) -> tuple[T, int]:
        value, size_bytes = self.entries.pop(tag)
        self.size_bytes -= size_bytes
        return value, size_bytes


class TurnTable[T]:
    """Values by tag, within `bytes_max`. `on_evict` gets each value that is evicted."""

    def __init__(self, bytes_max: int, on_evict: Callable[[T], object] = lambda _: None) -> None:
        self._latest = _Queue[T]((1 - CONTINUED_SHARE) * bytes_max)
        self._continued = _Queue[T](CONTINUED_SHARE * bytes_max)
        self._on_evict = on_evict

    def __len__(self) -> int:
        return len(self._latest.entries) + len(self._continued.entries)

    def __iter__(self) -> Iterator[T]:
        """All values, in any order."""
        return (value for queue in (self._latest, self._continued) for value, _ in queue.entries.values())

    @property
    def size_bytes(self) -> int:
        """The total size of all values."""
        return self._latest.size_bytes + self._continued.size_bytes

    def get(self, tag: bytes) -> T | None:
        """The value of a tag."""
        entry = self._latest.entries.get(tag) or self._continued.entries.get(tag)
        return None if entry is None else entry[0]

    def latest_turns(self) -> Iterator[T]:
        """The values that have not been continued, the newest first."""
        return (value for value, _ in reversed(self._latest.entries.values()))

    def put(self, tag: bytes, value: T, size_bytes: int, previous: bytes = b"") -> None:
        """Add or replace a value, and make it the newest. `previous`: the tag of the turn that this prompt extends."""
        if previous != tag and previous in self._latest.entries:
            self._append(self._continued, previous, *self._latest.pop(previous))

        queue = self._continued if tag in self._continued.entries else self._latest
        self.remove(tag)
        self._append(queue, tag, value, size_bytes)

    def remove(self, tag: bytes) -> None:
        """Remove a value, if there is one."""
        for queue in (self._latest, self._continued):
            if tag in queue.entries:
                queue.pop(tag)

    def _append(self, queue: _Queue[T], tag: bytes, value: T, size_bytes: int) -> None:
        queue.entries[tag] = value, size_bytes
        queue.size_bytes += size_bytes
        while queue.size_bytes > queue.bytes_max:
            evicted, _ = queue.pop(next(iter(queue.entries)))
            self._on_evict(evicted)
