"""Remembers which peers and seeds this process cannot reach, for its statistics. No I/O, no clock."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from kvmesh.base.bounded import BoundedDict
from kvmesh.discovery.gossip.swim.probes import UdpBlocked
from kvmesh.discovery.gossip.swim.push_pull import JoinFailed
from kvmesh.discovery.limits import FALLBACK_WINDOW_S
from kvmesh.discovery.membership import Member, MemberJoined, MemberState
from kvmesh.transport.limits import PEERS_MAX

FAILING_S: Final = 2.0
"""A peer is unreached once its calls have failed over this long, with no success in between."""
RETRIED_S: Final = 60.0
"""A failure is forgotten after this time, which exceeds a long poll's timeout with the backoff before it."""


class LinkFaults:
    """The outcomes of discovery's own calls and probes."""

    def __init__(self) -> None:
        self.join_failure = ""
        """Why the last attempt to join has failed; empty once a peer was met."""
        self._failing = BoundedDict[str, tuple[float, float]](PEERS_MAX)
        """By address: when the first and the last call failed."""
        self._udp_blocked_peer = ""
        self._udp_blocked_until = -math.inf

    def answered(self, address: str) -> None:
        """Record a call that has succeeded."""
        self._failing.pop(address, None)

    def failed(self, address: str, now: float) -> None:
        """Record a call without a response."""
        since, _ = self._failing.get(address, (now, now))
        self._failing.put(address, (since, now))

    def notice(self, event: object, now: float) -> None:
        """Record an event of the membership."""
        match event:
            case JoinFailed(reasons):
                self.join_failure = "; ".join(reasons)
            case MemberJoined(member):
                self.join_failure = ""
                self._failing.pop(member.address, None)
                if member.name == self._udp_blocked_peer:  # it has restarted, perhaps with other flags
                    self._udp_blocked_peer = ""
            case UdpBlocked(name):  # it is repeated once in each window
                self._udp_blocked_peer = name
                self._udp_blocked_until = now + 1.5 * FALLBACK_WINDOW_S

    def unreached(self, members: Iterable[Member], now: float) -> list[str]:
        """The names of the live members whose mesh port does not respond."""
        addresses = {
            address
            for address, (since, last) in self._failing.items()
            if last - since >= FAILING_S and now - last < RETRIED_S
        }
        return [member.name for member in members if member.address in addresses and member.state is MemberState.ALIVE]

    def udp_blocked_peer(self, now: float) -> str:
        """A peer that has lately answered probes only over TCP; empty if there is none."""
        return self._udp_blocked_peer if now < self._udp_blocked_until else ""
