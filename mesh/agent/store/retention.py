"""How long the chunks of a node stay: the one table of pins, expiry and retention hints, for memory and disks alike.

| column | means | ends |
|---|---|---|
| `pinned` | it is not evicted | by `unpin` |
| `kept` | it is evicted last, within each tier's share (`keeps`) | on timeout, by `unpin`, or with its next use |
| `expiring` | it is deleted from all tiers at that time | when a longer lifetime is requested |
| `finished` | it will not be reused, so it is evicted first and not offloaded | with its next use |

Each put, pin and retention hint requests a lifetime, whether it is made on this node or on a node that drains to it.
**The longest lifetime wins** (`prolong`).

The tiers read the table, and are notified of changes. A key has entries only while some tier has its chunk, or a slice
of it. The table and its `labels` are persisted in the disks' chunk records.

Sans-IO: the time comes in as `now` (monotonic seconds). Runs on the agent's event loop.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple, Protocol

from kvmesh.agent.store.label_table import LabelTable

SWEPT_AT_ONCE: Final = 2048
"""The number of entries that one call of `sweep` checks. Deleting this many chunks takes some tens of milliseconds."""


class Keep(NamedTuple):
    """A retention hint: how long a chunk is retained, and for whom."""

    until_s: float
    until_used: bool = False
    """The next get of the chunk also ends the retention."""
    label: str = ""
    """The label of the hint, for display only."""

    def merged(self, other: Keep) -> Keep:
        """Combine two hints for one chunk: the longer time counts."""
        until_used = self.until_used and other.until_used
        return Keep(max(self.until_s, other.until_s), until_used, other.label or self.label)


class Tier(Protocol):
    """A storage tier: memory, or the disks."""

    def holds(self, key: bytes) -> bool:
        """Whether the tier has the chunk, or a slice of it."""

    def retain(self, keys: Sequence[bytes], *, pins: bool = False) -> None:
        """Apply the changed table entries of `keys`. `pins`: the change is a new pin."""

    def relabel(self, keys: Sequence[bytes]) -> None:
        """Save the changed labels of `keys`."""

    def delete(self, keys: Collection[bytes]) -> set[bytes]:
        """Remove these chunks, their slices and their pending writes. Returns the keys that the tier had."""


class RetentionTable:
    """The pins, retention hints and expiry times of one node's chunks. Modify them only through the methods."""

    def __init__(self) -> None:
        self.tiers: list[Tier] = []
        self.pinned: set[bytes] = set()
        self.adopted: set[bytes] = set()
        """The keys in `pinned` whose pin was inherited from a draining peer, and not requested on this node."""
        self.kept: dict[bytes, Keep] = {}
        self.expiring: dict[bytes, float] = {}
        self.finished: set[bytes] = set()
        self.labels = LabelTable(self.holds, self._relabel)
        self.unswept: list[bytes] = []
        """The keys that the current round of `sweep` has yet to check, the next one last."""

    def holds(self, key: bytes) -> bool:
        """Whether some tier has the chunk, or a slice of it."""
        return any(tier.holds(key) for tier in self.tiers)

    def begin(self, key: bytes, *, pinned: bool, expires_s: float | None) -> None:
        """Enter the pin and expiry of a chunk that a tier is about to admit. That tier applies them itself."""
        if self.holds(key):
            self.prolong([key], pinned=pinned, expires_s=expires_s)
            return

        if pinned:
            self.pinned.add(key)
        if expires_s is not None:
            self.expiring[key] = expires_s

    def prolong(self, keys: Iterable[bytes], *, pinned: bool, expires_s: float | None = None) -> int:
        """Pin these chunks or extend their lifetime to `expires_s` (None: for ever). The later time counts. Returns how
        many of them are here."""
        held = [key for key in keys if self.holds(key)]
        extended = [key for key in held if key in self.expiring and later(self.expiring[key], expires_s) == expires_s]
        for key in extended:
            if expires_s is None:
                del self.expiring[key]
            else:
                self.expiring[key] = expires_s

        if pinned:
            self.pinned.update(held)
            self.adopted.difference_update(held)
            self._notify_tiers(held, pins=True)
        else:
            self._notify_tiers(extended)
        return len(held)

    def set_expiry(self, key: bytes, expires_s: float) -> None:
        """Set the expiry of a copy that arrived without one, as in a drain."""
        self.expiring[key] = expires_s
        self._notify_tiers([key])

    def keep(self, chain: Sequence[bytes], keep: Keep) -> int:
        """Keep the chunks of `chain` for a time. Returns how many of them are here."""
        held = [key for key in chain if self.holds(key)]
        self.kept.update({key: self.kept.get(key, keep).merged(keep) for key in held})
        if self.expiring:
            self.prolong(held, pinned=False, expires_s=keep.until_s)
        self._notify_tiers(held)
        return len(held)

    def unpin(self, keys: Iterable[bytes], *, ends_keep: bool = True) -> int:
        """End the pins and retention of these chunks. Returns how many of them are here."""
        held = [key for key in keys if self.holds(key)]
        self.pinned.difference_update(held)
        self.adopted.difference_update(held)
        if ends_keep:
            for key in held:
                self.kept.pop(key, None)

        self._notify_tiers(held)
        return len(held)

    def used(self, chain: Sequence[bytes]) -> None:
        """Record a request for `chain`: end its `until_used` hints, and make its other hints the most recent."""
        if self.kept or self.finished:
            changed = [key for key in chain if key in self.kept or key in self.finished]
            for key in changed:
                if key in self.kept and self.kept[key].until_used:
                    del self.kept[key]
            self._notify_tiers(changed)

    def delete(self, keys: Collection[bytes]) -> int:
        """Remove chunks from all tiers, pinned or not. Returns how many of them were here."""
        self.labels.deleted(keys)
        return len(set().union(*[tier.delete(keys) for tier in self.tiers]))

    def expire(self, keys: Iterable[bytes], now: float) -> int:
        """Remove the expired chunks among `keys`. Returns how many."""
        expired = {key for key in keys if self.expiring.get(key, now + 1) <= now}
        return self.delete(expired) if expired else 0

    def sweep(self, now: float) -> int:
        """Check the next entries: end expired retention hints, and delete chunks whose TTL is over. Returns how many
        were deleted."""
        if not self.unswept:
            self.unswept = [*reversed(self.expiring), *reversed(self.kept)]
        keys = self.unswept[: -SWEPT_AT_ONCE - 1 : -1]
        del self.unswept[-SWEPT_AT_ONCE:]

        ended = []
        for key in keys:
            if key in self.kept and self.kept[key].until_s <= now:
                del self.kept[key]
                ended.append(key)

        self._notify_tiers(ended)
        return self.expire(keys, now)

    def dropped(self, key: bytes) -> None:
        """Forget the entries of a chunk that a tier has dropped, unless some tier still has it."""
        self.labels.dropped(key)
        has_entry = key in self.pinned or key in self.kept or key in self.expiring or key in self.finished
        if has_entry and not self.holds(key):
            self.pinned.discard(key)
            self.adopted.discard(key)
            self.kept.pop(key, None)
            self.expiring.pop(key, None)
            self.finished.discard(key)

    def _relabel(self, keys: Sequence[bytes]) -> None:
        for tier in self.tiers:
            tier.relabel(keys)

    def _notify_tiers(self, keys: Sequence[bytes], *, pins: bool = False) -> None:
        if keys:
            self.finished.difference_update(keys)
            for tier in self.tiers:
                tier.retain(keys, pins=pins)


def later(first: float | None, second: float | None) -> float | None:
    """The later of two expiry times. None means never."""
    return None if first is None or second is None else max(first, second)
