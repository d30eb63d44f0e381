"""The broadcast queue, like memberlist's TransmitLimitedQueue: each broadcast ("rumour") is sent a limited number of
times.

A broadcast replaces an older one with the same name, since only the newest message about a node matters. Packets are
filled with the least transmitted broadcasts first, and among those with the newest. The transmit limit grows with the
cluster size. A full queue drops the oldest of the most transmitted broadcasts.
"""

from __future__ import annotations

from typing import NamedTuple

from kvmesh.discovery.gossip.wire.messages import Message

_MISFITS_MAX = 8
"""Stop filling a packet after this many broadcasts did not fit."""


class _Rumour(NamedTuple):
    name: str
    message: Message
    size_bytes: int


class RumourQueue:
    """At most `rumours_max` pending broadcasts, by name."""

    def __init__(self, rumours_max: int) -> None:
        assert rumours_max >= 1
        self.dropped = 0
        """Broadcasts dropped early because the queue was full."""
        self._max = rumours_max
        self._tiers: list[dict[str, _Rumour]] = []
        """Indexed by transmit count. Each tier maps names to broadcasts, the newest last."""
        self._tier_of: dict[str, int] = {}
        self._smallest_bytes = 1 << 30
        """The size of the smallest broadcast ever queued. Filling a packet stops once less space than this remains."""

    def __len__(self) -> int:
        return len(self._tier_of)

    def put(self, name: str, message: Message, size_bytes: int) -> None:
        """Queue a broadcast that takes `size_bytes` of a packet. It replaces an older one with that name."""
        self.discard(name)
        if len(self._tier_of) >= self._max:
            self._drop_one()
        self._smallest_bytes = min(self._smallest_bytes, size_bytes)
        self._insert(_Rumour(name, message, size_bytes), 0)

    def discard(self, name: str) -> None:
        """Remove the broadcast with that name, if there is one."""
        tier = self._tier_of.pop(name, None)
        if tier is not None:
            del self._tiers[tier][name]

    def take(self, budget_bytes: int, transmit_limit: int) -> tuple[list[Message], int]:
        """Choose broadcasts of at most `budget_bytes` in total for one packet. Also returns the unused budget.

        Each counts as transmitted once more, and is removed when it reaches `transmit_limit`.
        """
        if not self._tier_of:
            return [], budget_bytes

        taken: list[tuple[int, _Rumour]] = []
        misfits = 0
        for transmits, tier in enumerate(self._tiers):
            if budget_bytes < self._smallest_bytes or misfits >= _MISFITS_MAX:
                break
            for rumour in reversed(tier.values()):
                if rumour.size_bytes <= budget_bytes:
                    budget_bytes -= rumour.size_bytes
                    taken.append((transmits, rumour))
                    if budget_bytes < self._smallest_bytes:
                        break
                else:
                    misfits += 1
                    if misfits == _MISFITS_MAX:
                        break

        messages = [rumour.message for _, rumour in taken]
        taken.reverse()  # reinsert oldest first, so that each tier stays ordered by age
        for transmits, rumour in taken:
            del self._tiers[transmits][rumour.name]
            if transmits + 1 < transmit_limit:
                self._insert(rumour, transmits + 1)
            else:
                del self._tier_of[rumour.name]
        return messages, budget_bytes

    def _insert(self, rumour: _Rumour, tier: int) -> None:
        while len(self._tiers) <= tier:
            self._tiers.append({})
        self._tiers[tier][rumour.name] = rumour
        self._tier_of[rumour.name] = tier

    def _drop_one(self) -> None:
        for tier in reversed(self._tiers):
            if tier:
                self.discard(next(iter(tier)))
                self.dropped += 1
                return
