"""The vocabulary between the membership protocol and whatever runs it: the asyncio driver, or the simulator.

    event                comes from                      action           goes to
    PacketReceived       a packet, opened and decoded    SendPacket       a packet
    PushPullReceived     a peer that opened a push/pull  AnswerPushPull   the same stream; or `RefusePushPull`
    PushPullAnswered     the answer to `StartPushPull`   StartPushPull    a push/pull of ours, over a stream
    StreamPingAnswered   the answer to `SendStreamPing`  SendStreamPing   a ping over a stream
    UserMessageReceived  a user message over a stream    SendUserMessage  a user message over a stream
    SeedResolved         the end of a `ResolveSeed`      ResolveSeed      DNS
    StreamFailed         a stream that failed            SaveMembers      the members file
    AddressChanged       this host                       LeaveFinished    the caller, which may now stop

Streams are named by numbers that are used once. Every action with a number ends in exactly one event with that number
(a simulator may break that rule, to prove that nothing depends on it), but for `SendUserMessage`, whose failure alone
is told. Plain values: no socket, no clock.
"""

from __future__ import annotations

from kvmesh.discovery.events import GossipAction, GossipEvent
from kvmesh.discovery.gossip.wire.messages import Endpoint, Message, Ping, PushPull

# --- events ----------------------------------------------------------------------------------------------------------


class PacketReceived(GossipEvent, frozen=True):
    """The messages of one packet, in their order."""

    source: Endpoint
    messages: tuple[Message, ...]


class PushPullReceived(GossipEvent, frozen=True):
    """A peer sent its state over a stream and waits for ours: `AnswerPushPull` with the same token."""

    token: int
    source: Endpoint
    state: PushPull


class PushPullAnswered(GossipEvent, frozen=True):
    """The peer's state, in answer to `StartPushPull`."""

    number: int
    state: PushPull


class StreamPingAnswered(GossipEvent, frozen=True):
    """The node that a `SendStreamPing` went to answered it."""

    number: int


class StreamFailed(GossipEvent, frozen=True):
    """No stream was opened, or no answer came, or none that could be read."""

    number: int
    reason: str
    is_refused: bool = False
    """The peer is there, but will not talk to this node: most often their keys differ."""


class SeedResolved(GossipEvent, frozen=True):
    """Where the seed is reached: nowhere, when the name service does not know it (`error` says why)."""

    seed: str
    endpoints: tuple[Endpoint, ...]
    error: str = ""


class UserMessageReceived(GossipEvent, frozen=True):
    """A user message that came over a stream."""

    source: Endpoint
    payload: bytes


class AddressChanged(GossipEvent, frozen=True):
    """Others reach this process at another IP address from now on."""

    ip: bytes


# --- actions ---------------------------------------------------------------------------------------------------------


class SendPacket(GossipAction, frozen=True):
    """One packet with these messages: a compound when there are several. With `crc`: the receiver checks one."""

    target: Endpoint
    messages: tuple[Message, ...]
    crc: bool = False


class StartPushPull(GossipAction, frozen=True):
    """Send this state over a stream, and report the peer's."""

    number: int
    target: Endpoint
    state: PushPull
    timeout_s: float


class AnswerPushPull(GossipAction, frozen=True):
    """Our state, for the peer whose stream has this token; and close the stream."""

    token: int
    state: PushPull


class RefusePushPull(GossipAction, frozen=True):
    """No state for the peer whose stream has this token, and why; close the stream."""

    token: int
    reason: str


class SendStreamPing(GossipAction, frozen=True):
    """Ping over a stream: a node whose packets get lost is not dead."""

    number: int
    target: Endpoint
    ping: Ping
    timeout_s: float


class SendUserMessage(GossipAction, frozen=True):
    """A user message over a stream, for what must not get lost."""

    number: int
    target: Endpoint
    payload: bytes
    timeout_s: float


class ResolveSeed(GossipAction, frozen=True):
    """Look up all addresses of a seed, ``HOST:PORT``."""

    seed: str


class NamedEndpoint(Endpoint):
    """A remembered address, with the name of the node that had it. Any other process may have it by now."""

    name: str

    @classmethod
    def of(cls, endpoint: Endpoint, name: str) -> NamedEndpoint:
        """It is equal to `endpoint`."""
        named = cls(*endpoint)
        named.name = name
        return named


class SaveMembers(GossipAction, frozen=True):
    """Where others are reached that are alive: to be kept in a file, for the next start."""

    endpoints: tuple[Endpoint, ...]


class LeaveFinished(GossipAction, frozen=True):
    """The leave has been told: this process may stop."""
