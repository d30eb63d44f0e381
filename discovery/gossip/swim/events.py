"""The events and actions between the gossip protocol and its driver (asyncio, or the simulator).

    event                source                           action           effect
    PacketReceived       a decoded UDP packet             SendPacket       sends a UDP packet
    PushPullReceived     a peer's push/pull request       AnswerPushPull   responds to it; or `RefusePushPull`
    PushPullAnswered     response to `StartPushPull`      StartPushPull    starts a push/pull over TCP
    StreamPingAnswered   ack to `SendStreamPing`          SendStreamPing   pings over TCP
    UserMessageReceived  a user message over TCP          SendUserMessage  sends a user message over TCP
    SeedResolved         result of `ResolveSeed`          ResolveSeed      looks a seed up in DNS
    StreamFailed         a failed outgoing stream         SaveMembers      writes the members file
    AddressChanged       this host                        LeaveFinished    lets the driver stop

Each outgoing stream has a unique id, `number`. Every action with a `number` results in exactly one event with the same
`number`, except `SendUserMessage`, for which only a failure is reported. A simulator may break this rule, to prove that
nothing depends on it. Events and actions are plain values, without sockets or clocks.
"""

from __future__ import annotations

from kvmesh.discovery.events import GossipAction, GossipEvent
from kvmesh.discovery.gossip.wire.messages import Endpoint, Message, Ping, PushPull

# --- events ----------------------------------------------------------------------------------------------------------


class PacketReceived(GossipEvent, frozen=True):
    """The messages of one packet, in order."""

    source: Endpoint
    messages: tuple[Message, ...]


class PushPullReceived(GossipEvent, frozen=True):
    """A peer sent its state over a stream. It waits for an `AnswerPushPull` with the same token."""

    token: int
    source: Endpoint
    state: PushPull


class PushPullAnswered(GossipEvent, frozen=True):
    """The peer's state, in response to `StartPushPull`."""

    number: int
    state: PushPull


class StreamPingAnswered(GossipEvent, frozen=True):
    """The target of a `SendStreamPing` sent an ack."""

    number: int


class StreamFailed(GossipEvent, frozen=True):
    """An outgoing stream could not be opened, or got no valid response."""

    number: int
    reason: str
    is_refused: bool = False
    """The peer is reachable but rejects this node, usually because their cluster keys differ."""


class SeedResolved(GossipEvent, frozen=True):
    """The addresses of a seed. If the lookup failed, there are none and `error` says why."""

    seed: str
    endpoints: tuple[Endpoint, ...]
    error: str = ""


class UserMessageReceived(GossipEvent, frozen=True):
    """A user message that arrived over a stream."""

    source: Endpoint
    payload: bytes


class AddressChanged(GossipEvent, frozen=True):
    """The IP address at which peers reach this process has changed."""

    ip: bytes


# --- actions ---------------------------------------------------------------------------------------------------------


class SendPacket(GossipAction, frozen=True):
    """Send these messages in one packet, as a compound if there are several. `crc` adds a checksum."""

    target: Endpoint
    messages: tuple[Message, ...]
    crc: bool = False


class StartPushPull(GossipAction, frozen=True):
    """Send this node's state to `target` over TCP, and report the peer's state as `PushPullAnswered`."""

    number: int
    target: Endpoint
    state: PushPull
    timeout_s: float


class AnswerPushPull(GossipAction, frozen=True):
    """Send our state on the incoming stream with this token, and close the stream."""

    token: int
    state: PushPull


class RefusePushPull(GossipAction, frozen=True):
    """Send an error instead of our state on the incoming stream with this token, and close the stream."""

    token: int
    reason: str


class SendStreamPing(GossipAction, frozen=True):
    """Send a fallback ping over TCP, so that UDP loss alone does not make a node look dead."""

    number: int
    target: Endpoint
    ping: Ping
    timeout_s: float


class SendUserMessage(GossipAction, frozen=True):
    """Send a user message reliably, over a stream."""

    number: int
    target: Endpoint
    payload: bytes
    timeout_s: float


class ResolveSeed(GossipAction, frozen=True):
    """Look up all addresses of a seed, ``HOST:PORT``."""

    seed: str


class NamedEndpoint(Endpoint):
    """A saved peer address, with the name of the node that used it. The address may have been reassigned since."""

    name: str

    @classmethod
    def of(cls, endpoint: Endpoint, name: str) -> NamedEndpoint:
        """Attach `name` to `endpoint`. The result compares equal to `endpoint`."""
        named = cls(*endpoint)
        named.name = name
        return named


class SaveMembers(GossipAction, frozen=True):
    """Save these peer addresses to the members file, for rejoining after a restart."""

    endpoints: tuple[Endpoint, ...]


class LeaveFinished(GossipAction, frozen=True):
    """The leave has been announced, so this process may stop."""
