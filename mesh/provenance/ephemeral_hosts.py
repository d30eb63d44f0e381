"""When each agent with ``--ephemeral-disks`` was last seen, for ``kvmesh purge --gone-ephemeral``.

A record lasts as long as that start of the agent is in the roster, and not gone. This module reads no clock and does no
I/O. Times are on the wall clock, because they outlive the process; peers exchange ages.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping
from typing import Final

import msgspec

from kvmesh.protocol.queries import EphemeralHost, KnownAgent

DRIFT_S: Final = 10.0
"""Each exchange of an age makes it a little younger. A peer's sighting counts only if it is later by more than this."""
SAVED_STEP_S: Final = 3600.0
"""The sighting of a live agent is saved rounded up to this step, so that a steady cluster rarely writes its files."""


class EphemeralSighting(msgspec.Struct, frozen=True, array_like=True):
    """If the agent `has_left` in order, `seen_at` is when it did."""

    name: str
    epoch: int
    has_left: bool
    seen_at: float


class EphemeralFact(msgspec.Struct, frozen=True, tag="ephemeral"):
    """A sighting in a disk's provenance file, which outlives the state folder of a pod."""

    sighting: EphemeralSighting


class EphemeralHosts:
    """The latest sighting of each such agent in `roster`. `on_change` is called with each new record, to persist it."""

    def __init__(self, roster: Mapping[str, KnownAgent], on_change: Callable[[EphemeralFact], None]) -> None:
        self.saved: dict[str, EphemeralSighting] = {}
        """The sightings that a disk is to have."""
        self._roster = roster
        self._on_change = on_change
        self._by_name: dict[str, EphemeralSighting] = {}

    def add(self, sighting: EphemeralSighting, *, later_by_s: float = 0.0) -> None:
        """Record a sighting of a later start, of a departure, or one that is later by more than `later_by_s`."""
        known = self._by_name.get(sighting.name)
        order = sighting.epoch, sighting.has_left, sighting.seen_at - later_by_s
        if self._is_current(sighting) and (known is None or order > (known.epoch, known.has_left, known.seen_at)):
            self._by_name[sighting.name] = sighting

    def merge(self, host: EphemeralHost, now: float) -> None:
        """Record a peer's sighting."""
        self.add(EphemeralSighting(host.name, host.epoch, host.has_left, now - host.age_s), later_by_s=DRIFT_S)

    def restore(self, sighting: EphemeralSighting) -> None:
        """Record a sighting from a file."""
        self.add(sighting)
        if self._by_name.get(sighting.name) is sighting:
            self.saved[sighting.name] = sighting
            self._on_change(EphemeralFact(sighting))

    def save(self, live: Container[str], now: float) -> None:
        """Bring `saved` up to date. `live`: the names of the members that are running."""
        before = self.saved
        self.saved = {
            seen.name: msgspec.structs.replace(seen, seen_at=rounded_up(now)) if seen.name in live else seen
            for seen in self.current()
        }

        changed = [seen for seen in self.saved.values() if seen != before.get(seen.name)]
        for seen in changed:
            self._on_change(EphemeralFact(seen))

    def current(self) -> list[EphemeralSighting]:
        """All sightings, after dropping those of agents that are gone or have started again."""
        self._by_name = {name: sighting for name, sighting in self._by_name.items() if self._is_current(sighting)}
        return list(self._by_name.values())

    def ages(self, now: float) -> list[EphemeralHost]:
        """The sightings for a purge or a peer. An age is negative after the clock was set back."""
        return [EphemeralHost(seen.name, seen.epoch, seen.has_left, now - seen.seen_at) for seen in self.current()]

    def _is_current(self, sighting: EphemeralSighting) -> bool:
        agent = self._roster.get(sighting.name)
        return agent is not None and agent.epoch == sighting.epoch and not agent.is_gone


def rounded_up(now: float) -> float:
    """The time to save for an agent that is alive."""
    return math.ceil(now / SAVED_STEP_S) * SAVED_STEP_S
