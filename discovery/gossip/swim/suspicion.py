"""The timeout of one suspicion, and the peers that have confirmed it.

Independent confirmations shorten the timeout (`formulas.suspicion_after_s`). This module owns no timer: the caller
reads `deadline` after each change.
"""

from __future__ import annotations

from kvmesh.discovery.events import NEVER
from kvmesh.discovery.gossip.swim.formulas import suspicion_after_s


class Suspicion:
    """This node's suspicion of one peer."""

    def __init__(self, accuser: str, *, wanted: int, min_s: float, max_s: float, now: float) -> None:
        self.confirmations = 0
        """The number of independent accusers after the first."""
        self.deadline = 0.0
        """When the suspect is declared dead."""
        self.synced_at = -NEVER
        """When the last push/pull with the suspect was started."""
        self._wanted = wanted
        self._min_s = min_s
        self._max_s = max_s
        self._accusers = {accuser}
        self.restart(now)

    @property
    def half_time(self) -> float:
        """The time at which half of the minimum timeout has passed."""
        return self._started_at + self._min_s / 2

    def restart(self, now: float) -> None:
        """Restart the timeout from `now`, keeping the confirmations."""
        self._started_at = now
        self._set_deadline()

    def confirm(self, accuser: str) -> bool:
        """Record that `accuser` also suspects the node. Returns whether this counted as a new confirmation."""
        if self.confirmations >= self._wanted or accuser in self._accusers:
            return False
        self._accusers.add(accuser)
        self.confirmations += 1
        self._set_deadline()
        return True

    def _set_deadline(self) -> None:
        after_s = suspicion_after_s(self.confirmations, self._wanted, self._min_s, self._max_s)
        self.deadline = self._started_at + after_s
