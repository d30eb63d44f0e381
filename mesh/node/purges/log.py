"""The purge log: the tombstones of past purges, which every node and every disk has. No I/O, no clock.

Three rules make a purge final, whoever was away:

1. Each store, a memory or a disk, applies each tombstone once. It deletes all matches, whenever they were stored.
2. An agent serves no match from the moment that it has a tombstone, and a disk nothing until it has applied the log.
3. An agent reads from a peer only once that peer has all of its tombstones.

When the log drops old tombstones, the oldest that stays matches everything: a store that lacks it may lack dropped
ones too. The log also says who has had each disk last (`Custody`).
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from typing import Final

import msgspec
import xxhash

from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.label_sets import bit_positions, label_set
from kvmesh.keys.salt_marks import salt_mark
from kvmesh.protocol.queries import purge_log
from kvmesh.protocol.queries.purge_log import Custody, LogEntry, Selector, Tombstone

GONE_KEPT_MAX: Final = 4096
"""How many custodies are kept of disks that are gone. The others all stay: their disks may return."""


class PurgeLog:
    """One node's copy of the log. `listeners` are called with the entries that are new to it."""

    def __init__(self) -> None:
        self.tombstones: dict[str, Tombstone] = {}
        self.custodies: dict[str, Custody] = {}
        self.listeners: list[Callable[[list[LogEntry]], None]] = []
        self.version = 0
        """How many entries this copy has learned."""
        self.tombstone_version = 0
        """The version at which it has learned its last tombstone."""
        self.digest = 0
        """Equal for copies with the same entries."""
        self._versions: dict[str | Custody, int] = {}
        """By a tombstone's id or a custody, in rising order."""

    def learn(self, entries: Iterable[LogEntry]) -> None:
        """Merge entries from a purge, a peer or a file."""
        added = [entry for entry in entries if self._add(entry)]
        if added:
            self._trim()

        new = [entry for entry in added if _key(entry) in self._versions]
        for listener in self.listeners if new else ():
            listener(new)

    def since(self, version: int) -> list[tuple[int, LogEntry]]:
        """The entries that were learned after `version`, each with its own, in rising order."""
        newer = itertools.takewhile(lambda item: item[1] > version, reversed(self._versions.items()))
        return [(at, self.tombstones[key] if isinstance(key, str) else key) for key, at in newer][::-1]

    def version_of(self, tombstone: Tombstone) -> int:
        """0 once the tombstone is dropped."""
        return self._versions.get(tombstone.id, 0)

    def _add(self, entry: LogEntry) -> bool:
        if isinstance(entry, Custody):
            older = self.custodies.get(entry.id)
            if not entry.supersedes(older):
                return False
            if older is not None:
                self._remove(older)
            self.custodies[entry.id] = entry
        elif entry.id in self.tombstones:
            return False
        else:
            self.tombstones[entry.id] = entry
            self.tombstone_version = self.version + 1

        self.version += 1
        self._versions[_key(entry)] = self.version
        self.digest ^= _hash(entry)
        return True

    def _remove(self, entry: LogEntry) -> None:
        del self._versions[_key(entry)]
        self.digest ^= _hash(entry)

    def _trim(self) -> None:
        """All copies drop the same entries. Otherwise they would hand them back and forth."""
        if len(self.tombstones) > purge_log.KEPT_MAX:
            ids = sorted(self.tombstones)
            for id_ in ids[: -purge_log.KEPT_MAX]:
                self._remove(self.tombstones.pop(id_))
            oldest = ids[-purge_log.KEPT_MAX]
            self.tombstones[oldest] = Tombstone(oldest, "all")

        if len(self.custodies) > GONE_KEPT_MAX:
            gone = sorted((custody.turn, custody.id) for custody in self.custodies.values() if custody.is_gone)
            for _, id_ in gone[:-GONE_KEPT_MAX]:
                self._remove(self.custodies.pop(id_))


def _key(entry: LogEntry) -> str | Custody:
    return entry if isinstance(entry, Custody) else entry.id


def _hash(entry: LogEntry) -> int:
    return xxhash.xxh3_64_intdigest(msgspec.msgpack.encode(_key(entry))) >> 1


def tombstone_of(id_: str, by: Selector, value: str, *, unattributed: bool = False) -> Tombstone:
    """The tombstone of a purge. That of a model still lacks its `served`."""
    return Tombstone(
        id_,
        by,
        value if by == "model" else tag_of(value),
        bits=tuple(bit_positions(label_set(value))) if by == "label" else (),
        mark=salt_mark(value) if by == "salt" else 0,
        unattributed=unattributed,
    )
