"""A table of chunks that have not arrived yet, with a time limit for each.

An engine sends a request's label and retention hint when the request ends, but may save the last chunks only in its
next step. So both must wait for their chunks. Sans-IO: the time comes in as `now` (monotonic seconds).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Final

AWAITED_S: Final = 60.0
"""How long to wait for a chunk to arrive. This is generous because an engine step on a CPU takes many seconds."""
AWAITED_MAX: Final = 1 << 18
"""The maximum number of awaited chunks. It covers a million-token prompt at TP 8, with five layer types."""


class AwaitedChunks[ValueT](OrderedDict[bytes, tuple[ValueT, float]]):
    """Maps a chunk key to (the value to apply when the chunk arrives, the deadline). The oldest entry comes first."""

    def expect(
        self, keys: Iterable[bytes], value: ValueT, now: float, merge: Callable[[ValueT, ValueT], ValueT] | None = None
    ) -> None:
        """Start or restart the wait for these chunks. `merge` combines an earlier value with the new one, which
        otherwise replaces it."""
        until_s = now + AWAITED_S
        entry = value, until_s
        for key in keys:
            earlier = self.pop(key, None)
            if earlier is None or merge is None:
                self[key] = entry
            else:
                self[key] = merge(earlier[0], value), until_s

    def trim(self) -> None:
        """Drop the oldest entries beyond `AWAITED_MAX`."""
        while len(self) > AWAITED_MAX:
            self.popitem(last=False)

    def expire(self, now: float) -> list[bytes]:
        """Drop the entries whose wait is over, and the oldest beyond `AWAITED_MAX`. Returns their keys."""
        return list(self.pop_expired(now))

    def pop_expired(self, now: float) -> Iterator[bytes]:
        """As `expire`, one entry at a time. The caller may `expect` a chunk again in between."""
        for _ in range(len(self)):
            key, (_value, until_s) = next(iter(self.items()))
            if until_s > now and len(self) <= AWAITED_MAX:
                return
            del self[key]
            yield key
