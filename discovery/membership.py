"""The members of the mesh, and the interface of every kind of membership.

There are two kinds: `static` (a list of peers, which are pinged) and `gossip`. Both are sans-IO, with the events and
actions of `kvmesh.discovery.events`: `handle(event, now) -> actions`. They report the events below.

    state     means
    alive     it answers
    suspect   it missed a ping and sends nothing. It still counts as a live member
    failed    it has sent nothing for longer: its chunks are dropped. It is alive again when a message comes
    left      it stopped on purpose. Only a new start (a larger epoch) brings it back
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec

from kvmesh.discovery.events import Action, Event
from kvmesh.discovery.head import Head
from kvmesh.discovery.limits import FEATURES

CONFLICTS_MAX: Final = 64


_RTT_SMOOTHING = 0.2


class MemberState(enum.StrEnum):
    """The states in the table at the top of this module."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    FAILED = "failed"
    LEFT = "left"


@dataclass(frozen=True, slots=True)
class Member:
    """One process of the mesh, as this one sees it."""

    name: str
    role: str
    """"agent", "controller" or "router". A member of another application that shares the gossip has a role of its
    own."""
    state: MemberState
    address: str
    """Of its transport, as this process reaches it."""
    epoch: int
    protocol_version: int
    last_seen: float
    """In seconds on the monotonic clock of this process."""
    rtt_s: float | None
    """A smoothed round trip; None before the first answer."""
    head: Head | None
    """The newest head of its journal; None when it has no journal."""
    meta: Mapping[str, str]
    head_at: float | None = None
    """When this head came, on the clock of this process. None: it has sent no head yet."""
    gossip_address: str = ""
    """Empty in a static membership."""
    incarnation: int = 0
    """memberlist's: raised by the member itself, to refute a suspicion. Always 0 in a static membership."""
    public_key: bytes = b""

    def has_feature(self, name: str) -> bool:
        """Whether it advertises this in `FEATURES`. It refuses the messages of any other feature."""
        return name in self.meta.get(FEATURES, "").split(",")


class MemberJoined(msgspec.Struct, frozen=True):
    """A member is new, or is back after it failed or left."""

    member: Member


class MemberChanged(msgspec.Struct, frozen=True):
    """A live member has another state, epoch, address or meta."""

    member: Member


class MemberFailed(msgspec.Struct, frozen=True):
    """A member has failed."""

    member: Member


class MemberLeft(msgspec.Struct, frozen=True):
    """A member stopped on purpose."""

    member: Member


class HeadReceived(msgspec.Struct, frozen=True):
    """A newer head of a member's journal came."""

    name: str
    head: Head


class Conflict(msgspec.Struct, frozen=True):
    """Two processes use one name at the same time. The newer start counts; the older one must get another name."""

    name: str
    address: str
    """Of the process that counts."""
    other_address: str


MembershipEvent = MemberJoined | MemberChanged | MemberFailed | MemberLeft | HeadReceived | Conflict


class ConflictTable:
    """The conflicts of names that are not known to be over: at most CONFLICTS_MAX, the last ones."""

    def __init__(self) -> None:
        self._found: dict[Conflict, None] = {}

    def add(self, conflict: Conflict) -> bool:
        """Whether the conflict is new."""
        if conflict in self._found:
            return False
        if len(self._found) >= CONFLICTS_MAX:
            del self._found[next(iter(self._found))]
        self._found[conflict] = None
        return True

    def solve(self, name: str) -> None:
        """A process of this name has ended. If there are still two, they are noticed again."""
        self._found = {conflict: None for conflict in self._found if conflict.name != name}

    def all(self) -> list[Conflict]:
        """The oldest first."""
        return list(self._found)


def smoothed_rtt_s(before_s: float | None, measured_s: float) -> float:
    """The smoothed round trip after another one that took `measured_s`."""
    return measured_s if before_s is None else before_s + _RTT_SMOOTHING * (measured_s - before_s)


class Membership(Protocol):
    """The interface of every kind of membership."""

    def members(self) -> Sequence[Member]:
        """All members except this process, failed and left ones included."""

    def member(self, name: str) -> Member | None:
        """One of them."""

    def reach(self, name: str) -> tuple[str, float | None] | None:
        """The address of a live member's mesh port, and the smoothed round trip to it; None for all others. This is
        called for each fetch: `member` would take much longer."""

    def conflicts(self) -> Sequence[Conflict]:
        """Names that two processes use."""

    def handle(self, event: Event, now: float) -> list[Action]:
        """Take one event. The caller performs the actions in order. `Notify` has a `MembershipEvent`."""
