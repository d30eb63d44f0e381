"""Limits how much an engine saves again from its own cache, after the mesh has lost it.

Saving again repairs the loss of a peer, and refills an agent that has restarted. But if the engines of a host cache
more than their agent holds, every turn finds its history evicted, and saving it evicts the next conversation's.
With disks that hold it all there is no limit: a history is then saved again once, and stays on a disk.
"""

from __future__ import annotations

import logging
import math
from typing import Final

from kvmesh.base import limits_reached
from kvmesh.base.limits import MEMORY_FACTOR
from kvmesh.engines.link import AgentLink

COMPUTED_SHARE: Final = 1 / 4
"""In the long run, an engine saves this many bytes again for each byte that it computes."""
BURST_SHARE: Final = 1 / 4
"""It may save this share of the agent's memory at once, and all of it after the agent has restarted."""
_GIB: Final = 1 << 30


class ResaveLimit:
    """A token bucket of bytes, for one thread. A history is saved whole or not at all, so it may be overdrawn."""

    def __init__(self, link: AgentLink, log: logging.Logger) -> None:
        self._link = link
        self._log = log
        self._agent_epoch = 0
        self._credit_bytes: float | None = None

    def allows(self, lost_bytes: int, computed_bytes: int) -> bool:
        """Whether a request may save the part of its prefix that only the engine has. Call it for every request."""
        if self._link.has_disks_for_engines:
            return True

        memory_bytes = self._link.arena_bytes
        burst_bytes = BURST_SHARE * memory_bytes
        epoch = self._link.agent_epoch

        if self._credit_bytes is None:
            self._credit_bytes = burst_bytes
        elif epoch != self._agent_epoch:
            self._credit_bytes = memory_bytes
        elif self._credit_bytes < burst_bytes:
            self._credit_bytes = min(self._credit_bytes + COMPUTED_SHARE * computed_bytes, burst_bytes)
        self._agent_epoch = epoch

        if self._credit_bytes <= 0 and lost_bytes > computed_bytes:
            limits_reached.reached("resaves", round(100 * COMPUTED_SHARE), self._log)
            return False

        self._credit_bytes = max(self._credit_bytes - lost_bytes, -memory_bytes)
        return True


class MemoryCheck:
    """Warns once if an engine's own cache is larger than its agent's memory."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._has_warned = False

    def compare(self, cache_bytes: int, memory_bytes: int) -> None:
        """`cache_bytes`: the memory that the agent would need for the contents of the engine's cache."""
        if self._has_warned or cache_bytes <= memory_bytes:
            return

        self._has_warned = True
        self._log.warning(
            "this engine's own KV cache (%.2f GiB) is larger than the memory of its kvmesh agent (%.2f GiB), so the "
            "agent evicts conversations before the engine does: start the agent with --memory %dGiB or more for each "
            "such engine on this host",
            cache_bytes / _GIB,
            memory_bytes / _GIB,
            math.ceil(MEMORY_FACTOR * cache_bytes / _GIB),
        )
