"""The events and actions of discovery's sans-IO classes. The asyncio driver or the simulator runs these classes.

A class gets events and returns actions. It does not wait, send or read a clock: `now` comes with the event. A call ends
in exactly one `CallAnswered` or `CallFailed`. (The simulator may break that rule, to prove that nothing depends on it.)
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec

from kvmesh.discovery.messages import Answer, Request

NEVER: Final = float("inf")
"""The time of a timer that is not set. `-NEVER` is the infinitely distant past."""


class CallTag(NamedTuple):
    """Identifies one call."""

    owner: str
    """Who gets the result: the name of the node whose `Follower` made the call, or "" for the membership protocol."""
    number: int
    """The call's id, unique among the calls of `owner`."""


class GossipEvent(msgspec.Struct, frozen=True):
    """The base class of the gossip protocol's events. The subclasses are in `kvmesh.discovery.gossip.swim.events`."""


class GossipAction(msgspec.Struct, frozen=True):
    """The base class of the gossip protocol's actions, which are performed by `GossipNetwork`."""


# --- events ----------------------------------------------------------------------------------------------------------


class Started(msgspec.Struct, frozen=True):
    """Discovery starts. This is the first event."""


class Stopping(msgspec.Struct, frozen=True):
    """Discovery is shutting down. The only events after this one are the results of in-flight calls."""


class TimerFired(msgspec.Struct, frozen=True):
    """The time of the latest `SetTimer` has come. The event may also arrive early."""


class JournalChanged(msgspec.Struct, frozen=True):
    """This node's journal has new entries."""


class RequestReceived(msgspec.Struct, frozen=True):
    """A peer sent a request. The response is a `Reply` with the same token, at once or later."""

    token: int
    message: Request


class RequestCancelled(msgspec.Struct, frozen=True):
    """The peer has stopped waiting for the response to the request with this token."""

    token: int


class CallAnswered(msgspec.Struct, frozen=True):
    """The response to a `SendCall` has arrived."""

    tag: CallTag
    message: Answer


class CallFailed(msgspec.Struct, frozen=True):
    """A `SendCall` got no response, or one that could not be decoded."""

    tag: CallTag


class MemberSeen(msgspec.Struct, frozen=True):
    """A member has responded to this node's request for its journal, which proves that it is alive."""

    name: str
    epoch: int


class KeyOperationRequested(msgspec.Struct, frozen=True):
    """A user of this node requests an operation on the gossip keys of all nodes (`kvmesh.discovery.gossip.keys`)."""

    token: int
    operation: Literal["list", "use", "install", "remove"]
    key: bytes


type Event = (
    Started
    | Stopping
    | TimerFired
    | JournalChanged
    | RequestReceived
    | RequestCancelled
    | CallAnswered
    | CallFailed
    | MemberSeen
    | KeyOperationRequested
    | GossipEvent
)


# --- actions ---------------------------------------------------------------------------------------------------------


class SendCall(msgspec.Struct, frozen=True):
    """Send the message to the process at `address`. Report `CallAnswered`, or `CallFailed` after `timeout_s` at the
    latest."""

    tag: CallTag
    address: str
    message: Request
    timeout_s: float


class CallFollowedNode(msgspec.Struct, frozen=True):
    """An RPC from a `Follower` to the node whose journal it replicates. The follower does not know the node's address,
    so `Core` looks it up and turns this action into a `SendCall`."""

    tag: CallTag
    message: Request
    timeout_s: float


class Reply(msgspec.Struct, frozen=True):
    """Answer the request that came with `token`."""

    token: int
    message: Answer


class Refuse(msgspec.Struct, frozen=True):
    """Answer the request that came with `token` with an error."""

    token: int
    reason: str


class SetTimer(msgspec.Struct, frozen=True):
    """Deliver `TimerFired` at time `at`. A state machine has one timer, so its next `SetTimer` replaces this one."""

    at: float


class Notify(msgspec.Struct, frozen=True):
    """Report an event of the membership, or the result of an operation on the gossip keys."""

    event: object


type Action = SendCall | CallFollowedNode | Reply | Refuse | SetTimer | Notify | GossipAction
