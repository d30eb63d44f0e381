"""The state that the parts of `Swim` share: node table, broadcast queues, timers, and the current event's actions.

It also sends packets and runs the gossip rounds, because every packet may piggyback broadcasts ("rumours"). It makes no
decision about a node's state. `state_merger`, `probes` and `push_pull` import this module; it imports none of them.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from random import Random
from typing import Final, Protocol

from kvmesh.discovery.events import NEVER, Action
from kvmesh.discovery.gossip.swim.awareness import Awareness
from kvmesh.discovery.gossip.swim.events import SendPacket
from kvmesh.discovery.gossip.swim.formulas import transmit_limit
from kvmesh.discovery.gossip.swim.nodes import DEAD, NodeTable, SwimNode
from kvmesh.discovery.gossip.swim.profile import Profile
from kvmesh.discovery.gossip.swim.queue import RumourQueue
from kvmesh.discovery.gossip.swim.timers import Timers
from kvmesh.discovery.gossip.wire.codec import encode
from kvmesh.discovery.gossip.wire.compound import HEADER_BYTES as COMPOUND_HEADER_BYTES
from kvmesh.discovery.gossip.wire.compound import PART_BYTES
from kvmesh.discovery.gossip.wire.messages import Endpoint, Message, UserMessage
from kvmesh.transport.limits import PEERS_MAX

GOSSIP_NODES_MAX: Final = PEERS_MAX
"""The capacity of the node table, including dead and left nodes."""
RUMOURS_MAX: Final = PEERS_MAX
"""The capacity of each broadcast queue. Only the newest broadcast about a node is queued."""


class NodeChange(enum.Enum):
    """The kinds of change to a node that are reported to the `Application`."""

    JOINED = "joined"
    """The node is new, or has come back."""
    UPDATED = "updated"
    """The node's metadata or address changed, or the node restarted."""
    SUSPECTED = "suspected"
    TRUSTED = "trusted"
    """The node refuted a suspicion."""
    FAILED = "failed"
    LEFT = "left"


class Application(Protocol):
    """The layer above SWIM, like memberlist's delegates. Every call comes from within `Swim.handle`."""

    def compare_starts(self, known: bytes, told: bytes) -> int | None:
        """Compare the start times in two metadata values of one node.

        Positive if `told` is from a later run of the process than `known`, negative if from an earlier run, and 0 if
        from the same run. None if the metadata has no start time.
        """

    def on_change(self, node: SwimNode, change: NodeChange, now: float) -> None:
        """Handle a change of a node's state, address or metadata."""

    def on_conflict(self, node: SwimNode, other: Endpoint) -> None:
        """Handle a name conflict: the process at `other` also uses the name of `node`."""

    def on_user(self, payload: bytes, now: float) -> None:
        """Handle a user message."""

    def state(self) -> bytes:
        """The application state to send in a push/pull."""

    def on_state(self, state: bytes, now: float) -> None:
        """Merge the application state that a peer sent in a push/pull."""


@dataclass(slots=True)
class SwimCounters:
    """Protocol counters since startup."""

    probes: int = 0
    probes_failed: int = 0
    """Probes without any ack: direct, indirect or over TCP."""
    probes_indirect: int = 0
    """Probes that fell back to indirect pings."""
    probes_saved_by_stream: int = 0
    """Probes that succeeded only over TCP: UDP packets are lost or blocked."""
    relayed: int = 0
    """Indirect pings performed for other nodes."""
    pings_misdirected: int = 0
    """Received pings that were addressed to another node name, such as a previous owner of this address."""
    suspicions: int = 0
    refutations: int = 0
    """Times that this node refuted a message about itself."""
    deaths: int = 0
    """Nodes that this node declared dead because its own suspicion timed out."""
    stale: int = 0
    """Stale messages, which describe a node as it was before its latest restart."""
    conflicts: int = 0
    """Messages from a process that uses another node's name."""
    refused: int = 0
    """Nodes and pings dropped because a table was full, and indirect pings for an unknown node."""
    incompatible: int = 0
    """Nodes and push/pulls with unsupported protocol versions."""
    exchanges: int = 0
    """Successful push/pulls, incoming and outgoing."""
    exchanges_failed: int = 0
    joins_failed: int = 0
    """Join rounds in which no address responded."""
    pauses: int = 0
    """Detected pauses of this process."""
    unexpected: int = 0
    """Messages whose type is not allowed in a UDP packet."""
    rumours_dropped: int = 0
    """Broadcasts dropped because a queue was full."""


class SwimContext:
    """The shared state of one node's protocol, and its gossip rounds."""

    def __init__(
        self, own: SwimNode, profile: Profile, random: Random, app: Application, packet_overhead_bytes: int
    ) -> None:
        self.own = own
        self.profile = profile
        self.random = random
        self.app = app
        self.timers = Timers()
        self.table = NodeTable(own, random, GOSSIP_NODES_MAX)
        self.awareness = Awareness(profile.awareness_max)
        self.counters = SwimCounters()
        self.rumours = RumourQueue(RUMOURS_MAX)
        """The queued membership broadcasts: alive, suspect and dead messages."""
        self.user_messages = RumourQueue(RUMOURS_MAX)
        """The application's queued broadcasts. They fill the packet space left over by membership broadcasts."""
        self.actions: list[Action] = []
        """The actions collected during the current `Swim.handle` call, which returns them."""
        self.leaving = False
        self._budget_bytes = profile.packet_bytes_max - packet_overhead_bytes - COMPOUND_HEADER_BYTES
        self._next_number = random.randrange(1 << 31)
        self._gossip_scheduled = False
        self._gossiped_at = -NEVER

    def number(self) -> int:
        """The next 32-bit sequence number for a probe or a stream.

        The sequence starts at a random value, so that a response to a previous process at this address does not match.
        """
        self._next_number = (self._next_number + 1) & 0xFFFFFFFF
        return self._next_number

    # --- broadcasts --------------------------------------------------------------------------------------------------

    def queue_rumour(self, name: str, message: Message, now: float) -> None:
        """Queue a broadcast about the node `name`."""
        self.rumours.put(name, message, len(encode(message)) + PART_BYTES)
        self._schedule_gossip(now)

    def queue_user_message(self, name: str, payload: bytes, now: float) -> None:
        """Queue a broadcast of the application. It replaces a queued one with the same `name`."""
        message = UserMessage(payload)
        self.user_messages.put(name, message, len(encode(message)) + PART_BYTES)
        self._schedule_gossip(now)

    def send(self, target: Endpoint, *messages: Message) -> None:
        """Send `messages` in one packet, and piggyback as many broadcasts as fit."""
        if self.rumours or self.user_messages:
            used_bytes = sum(len(encode(message)) + PART_BYTES for message in messages)
            messages = (*messages, *self._take_broadcasts(self._budget_bytes - used_bytes))
        self.actions.append(SendPacket(target, messages))

    def _take_broadcasts(self, budget_bytes: int) -> list[Message]:
        profile = self.profile
        limit = max(transmit_limit(profile.retransmit_mult, self.table.live_count), profile.transmits_min)
        about_nodes, left_bytes = self.rumours.take(budget_bytes, limit)
        return about_nodes + self.user_messages.take(left_bytes, limit)[0]

    # --- gossip rounds -----------------------------------------------------------------------------------------------

    def _schedule_gossip(self, now: float) -> None:
        if self._gossip_scheduled:
            return
        self._gossip_scheduled = True

        interval_s = self.profile.gossip_interval_s
        if self.profile.gossip_at_once:
            due_at = max(now, self._gossiped_at + interval_s)
        else:
            due_at = now + interval_s * self.random.random()
        self.timers.call_at(due_at, self._gossip)

    def _gossip(self, now: float) -> None:
        self._gossip_scheduled = False
        self._gossiped_at = now

        targets = self.table.random_nodes(self.profile.gossip_nodes, lambda node: self._is_gossip_target(node, now))
        if not targets:
            # There is no peer to send to. Count a transmission anyway, so that the queues drain: a node that joins
            # later gets the full state by push/pull.
            self._take_broadcasts(self._budget_bytes)

        for node in targets:
            messages = self._take_broadcasts(self._budget_bytes)
            if not messages:
                return
            self.actions.append(SendPacket(node.endpoint, tuple(messages), crc=node.reads_crc))

        if self.rumours or self.user_messages:
            self._gossip_scheduled = True
            self.timers.call_at(now + self.profile.gossip_interval_s, self._gossip)

    def _is_gossip_target(self, node: SwimNode, now: float) -> bool:
        """Whether to gossip to `node`. Recently failed nodes are included, so that a live one can refute."""
        if node.is_gone:
            return node.state is DEAD and now - node.changed_at <= self.profile.gossip_to_the_dead_s
        return True
