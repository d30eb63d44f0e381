"""Decides when an agent that may have been replaced on its disk must empty its memory.

An agent that opens all disks of another confirms purges in its place, since the lock shows that the other has exited.
On a shared file system the other may only have been cut off, and have lost its lock. A purge then succeeds without it,
so it must not serve what it had in memory. While its peers see it alive, each purge still reaches it.

Does no I/O, and reads no clock.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvmesh.discovery import Member

UNCONFIRMED_S_MAX: Final = 30.0
"""An agent that has not read its slot's holder for this long may have lost it. No usual lock expires sooner."""


class ReplacementGuard:
    """Follows one agent's view of its peers and of its disks."""

    def __init__(self) -> None:
        self._confirmed_at_s = 0.0
        self._was_lost = False
        self._cut_off_from: frozenset[str] = frozenset()

    def must_empty(self, peers: Sequence[Member], *, is_lost: bool, confirmed_at_s: float, now: float) -> bool:
        """Whether a purge may have passed the agent by since the last call.

        `is_lost`: another agent has opened one of its disks. `confirmed_at_s`: when they were last seen to be its own.
        """
        cut_off_from = frozenset(peer.name for peer in peers if peer.state == "failed")
        if not any(peer.state == "alive" for peer in peers):
            cut_off_from |= {""}  # also from the nodes that it has never met

        is_newly_lost = is_lost and not self._was_lost
        has_changed = cut_off_from != self._cut_off_from
        self._was_lost = is_lost

        if is_lost or now - confirmed_at_s > UNCONFIRMED_S_MAX:
            self._cut_off_from = cut_off_from
            return is_newly_lost or has_changed

        if confirmed_at_s > self._confirmed_at_s:
            self._confirmed_at_s = confirmed_at_s
            self._cut_off_from = cut_off_from
        return False
