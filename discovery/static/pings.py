"""Chooses when to ping which address, for `kvmesh.discovery.static.membership`.

    pace      address of                                              interval between two pings
    STEADY    a member that answers                                   PING_INTERVAL_S, with 10 % jitter
    QUICK     a member that missed a ping, or is suspect              PING_RETRY_S; several pings may be in flight
    SLOW      a failed member; a seed address without a member        grows up to FAILED_PING_INTERVAL_S

There are three kinds of addresses: seeds (kept forever), members' addresses, and unverified addresses reported by
another member ("hearsay", dropped after a few lost pings). `PEERS_MAX` bounds the number of addresses, and
`PINGS_AT_ONCE_MAX` the number of pings in flight. Sans-IO.
"""

from __future__ import annotations

import enum
import heapq
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final, NamedTuple

from kvmesh.discovery.events import NEVER
from kvmesh.discovery.limits import PING_INTERVAL_S
from kvmesh.transport.limits import PEERS_MAX

PINGS_AT_ONCE_MAX: Final = 64
PING_RETRY_S: Final = 0.25
"""The retry interval after a lost ping. Short enough for several retries before a suspect member is marked failed."""
FAILED_PING_INTERVAL_S: Final = 5.0
"""The longest interval of pings to a failed member, or to a seed that does not respond."""
HEARSAY_PINGS_MAX: Final = 4
"""An unverified address that another member reported is dropped after this many lost pings."""


_IN_FLIGHT_PER_ADDRESS_MAX = 4


class PingPace(enum.Enum):
    """How often an address is pinged: the table at the top of this module."""

    STEADY = "steady"
    QUICK = "quick"
    SLOW = "slow"


@dataclass(slots=True)
class _Target:
    address: str
    listed: bool
    """Whether the address is a seed."""
    name: str | None = None
    """The name of the process that last responded at this address."""
    watched: bool = False
    """Whether this is the address of a member."""
    lost: int = 0
    """Consecutive pings without a response."""
    next_at: float = 0.0
    in_flight: set[int] = field(default_factory=set)


class PingResult(NamedTuple):
    """A ping that was answered or lost."""

    address: str
    sent_at: float
    name: str | None
    """The name of the process that previously responded at that address."""


class PingSchedule:
    """The addresses to ping, when each is due, and the pings in flight."""

    def __init__(
        self, listed: Sequence[str], own_address: str, pace: Callable[[str | None], PingPace], random: Random
    ) -> None:
        self._pace = pace
        self._random = random
        self._targets: dict[str, _Target] = {}
        self._own = {own_address}
        """Addresses of this process."""
        self._queue: list[tuple[float, str]] = []
        """A min-heap of (due time, address). An entry is stale if its time is not its target's `next_at`."""
        self._in_flight: dict[int, tuple[str, float]] = {}
        self._next_number = 0

        for address in listed:
            if address not in self._own:
                self._targets[address] = _Target(address, listed=True)

    def number(self) -> int:
        """Allocate the next sequence number, which matches a call with its response."""
        self._next_number += 1
        return self._next_number

    def start(self, now: float) -> None:
        """Forget all pings in flight, and ping all addresses: members within half an interval, others at once."""
        self._in_flight.clear()
        for target in self._targets.values():
            target.in_flight.clear()
            target.lost = 0
            spread_s = self._random.random() * PING_INTERVAL_S / 2 if target.watched else 0.0
            self._put(target, now + spread_s)

    def due(self, now: float) -> Iterator[tuple[int, str]]:
        """The pings to send now: (number, address)."""
        while self._queue and len(self._in_flight) < PINGS_AT_ONCE_MAX:
            at, address = self._queue[0]
            target = self._targets.get(address)
            if target is None or target.next_at != at:
                heapq.heappop(self._queue)
                continue
            if at > now:
                return

            heapq.heappop(self._queue)
            self._put(target, now + self._interval_s(target))
            if len(target.in_flight) >= _IN_FLIGHT_PER_ADDRESS_MAX:
                continue

            number = self.number()
            target.in_flight.add(number)
            self._in_flight[number] = (address, now)
            yield number, address

    def wake_at(self) -> float:
        """When the next ping is due; `NEVER` if none is scheduled or the limit of in-flight pings is reached."""
        if not self._queue or len(self._in_flight) >= PINGS_AT_ONCE_MAX:
            return NEVER
        return self._queue[0][0]

    def answered(self, number: int, now: float) -> PingResult | None:
        """Record the response to a ping. None if the ping has been forgotten."""
        ping = self._end(number)
        if ping is not None:
            target = self._targets[ping.address]
            target.lost = 0
            self._put(target, now + PING_INTERVAL_S * self._random.uniform(0.9, 1.1))
        return ping

    def lost(self, number: int, now: float) -> PingResult | None:
        """Record the loss of a ping. None if the ping has been forgotten."""
        ping = self._end(number)
        if ping is None:
            return None

        target = self._targets[ping.address]
        target.lost += 1
        if not target.listed and not target.watched and target.lost >= HEARSAY_PINGS_MAX:
            del self._targets[ping.address]
            return ping

        is_steady = self._pace_of(target) is PingPace.STEADY
        retry_s = PING_RETRY_S if is_steady else self._interval_s(target)
        self._put(target, min(target.next_at, now + retry_s))
        return ping

    def set_name(self, address: str, name: str) -> None:
        """Record that `name` responded at `address`."""
        target = self._targets.get(address)
        if target is not None:
            target.name = name

    def settle(self, address: str, now: float) -> None:
        """Reschedule `address` after its response. Unless it is a member's address, ping it rarely or not at all."""
        target = self._targets.get(address)
        if target is not None and not target.watched:
            if target.listed:
                self._put(target, now + FAILED_PING_INTERVAL_S)
            else:
                del self._targets[address]

    def watch(self, address: str, name: str, now: float) -> None:
        """Ping `address` regularly, as the address of the member `name`."""
        target = self._targets.get(address)
        if target is None:
            target = self._targets[address] = _Target(address, listed=False)
            self._put(target, now)
        target.name = name
        target.watched = True

    def unwatch(self, address: str, name: str) -> None:
        """Stop treating `address` as the address of the member `name`."""
        target = self._targets.get(address)
        if target is None or target.name != name:
            return
        target.watched = False
        if not target.listed:
            del self._targets[address]

    def try_address(self, address: str, now: float) -> bool:
        """Ping `address`, where a member may be. Returns False if the address table is full."""
        target = self._targets.get(address)
        if target is None and address not in self._own:
            if len(self._targets) >= 2 * PEERS_MAX:
                return False
            target = self._targets[address] = _Target(address, listed=False)
            self._put(target, now)
        elif target is not None and target.lost:
            # Another member can reach this address, so shorten its backoff to at most one ping interval.
            self._put(target, min(target.next_at, now + PING_INTERVAL_S))
        return True

    def drop_own(self, address: str) -> None:
        """Stop pinging `address`, because it belongs to this process."""
        if len(self._own) < PEERS_MAX:
            self._own.add(address)
        self._targets.pop(address, None)

    def _end(self, number: int) -> PingResult | None:
        address, sent_at = self._in_flight.pop(number, ("", 0.0))
        target = self._targets.get(address)
        if target is None:
            return None
        target.in_flight.discard(number)
        return PingResult(address, sent_at, target.name)

    def _pace_of(self, target: _Target) -> PingPace:
        member_name = target.name if target.watched else None
        return self._pace(member_name)

    def _interval_s(self, target: _Target) -> float:
        match self._pace_of(target):
            case PingPace.STEADY:
                return PING_INTERVAL_S * self._random.uniform(0.9, 1.1)
            case PingPace.QUICK:
                return PING_RETRY_S
            case PingPace.SLOW:
                return min(PING_RETRY_S * 2.0 ** min(target.lost, 16), FAILED_PING_INTERVAL_S)

    def _put(self, target: _Target, at: float) -> None:
        target.next_at = at
        heapq.heappush(self._queue, (at, target.address))
