"""A network in virtual time that drops, duplicates, delays and reorders messages, and has one-way partitions.

All faults come from one seeded random source. `tests.sim.streams` simulates TCP streams; this module carries:

    packets         UDP gossip: as Python objects, or as encoded bytes if `wire` is a `tests.sim.wire.Encoded`
    RPC messages    RPCs between transport addresses (journal replication, static membership's pings), always as bytes
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from kvmesh.base.errors import ProtocolError
from kvmesh.discovery.gossip.swim.events import PacketReceived
from kvmesh.discovery.gossip.wire.messages import Endpoint, Message
from tests.sim.event_queue import EventQueue

if TYPE_CHECKING:
    from tests.sim.process import Node
    from tests.sim.wire import Wire

UDP_IP_BYTES = 28
"""The size of a packet's UDP and IPv4 headers."""


@dataclass(slots=True)
class NetworkFaults:
    """The fault probabilities and delays of the simulated network."""

    loss: float = 0.0
    duplication: float = 0.0
    delay_s: float = 0.001
    """The nominal one-way delay. Actual delays are between half and twice this value."""
    late: float = 0.0
    """The fraction of messages that are delayed by up to `late_s` more, which reorders them."""
    late_s: float = 1.0
    forgotten: float = 0.0
    """The fraction of TCP streams whose response or error is never reported to SWIM, as with a bug in the I/O layer."""


class Network:
    """Delivers gossip packets and RPC messages between the attached nodes, subject to `faults`."""

    def __init__(
        self, event_queue: EventQueue, random: Random, faults: NetworkFaults, wire: Wire | None = None
    ) -> None:
        self.faults = faults
        self.wire = wire
        self.cut: set[tuple[bytes, bytes]] = set()
        """The (source, destination) IP pairs whose traffic is dropped."""
        self.down: set[bytes] = set()
        """The hosts that are powered off: connections to them time out instead of being refused."""
        self.sent = 0
        """The number of gossip packets, RPC requests and RPC responses sent."""
        self.unreadable = 0
        """The number of packets that the codec rejected."""
        self.overflowed = 0
        """The number of packets dropped because a paused process's socket buffer was full."""
        self.largest_packet_bytes = 0
        self.tap: Callable[[Node, tuple[Message, ...]], None] | None = None
        """A callback for every packet that is sent."""
        self.event_queue = event_queue
        self.random = random
        self.draw = random.random
        self.sockets: dict[Endpoint, Node] = {}
        self._meshes: dict[str, Node] = {}

    def attach(self, node: Node) -> None:
        """Make `node` reachable at its gossip endpoint and its transport address."""
        self.down.discard(node.ip)
        self.sockets[node.endpoint] = node
        self._meshes[node.address] = node

    def detach(self, node: Node, *, host_up: bool = True) -> None:
        """Make `node` unreachable. Unless `host_up`, its host is powered off too."""
        if self.sockets.get(node.endpoint) is node:
            del self.sockets[node.endpoint]
            del self._meshes[node.address]
            if not host_up:
                self.down.add(node.ip)

    def split(self, group: Sequence[bytes], others: Sequence[bytes]) -> None:
        """Partition two groups of hosts from each other, in both directions."""
        self.cut |= {pair for host in group for other in others for pair in ((host, other), (other, host))}

    def delay_s(self) -> float:
        """Draw the one-way delay of a message."""
        faults = self.faults
        draw = self.draw
        delay_s = faults.delay_s * (0.5 + 1.5 * draw())
        if faults.late and draw() < faults.late:
            delay_s += draw() * faults.late_s
        return delay_s

    # --- packets -------------------------------------------------------------------------------------------------

    def send(self, node: Node, target: Endpoint, messages: tuple[Message, ...], crc: bool) -> None:
        """Send one gossip packet from `node` to `target`."""
        self.sent += 1
        faults = self.faults
        draw = self.draw
        event_queue = self.event_queue
        content: PacketReceived | bytes | None = None
        if self.tap is not None:
            self.tap(node, messages)

        if self.wire is not None:
            data = self.wire.packet(messages, crc)
            node.sent_bytes += self.wire.packet_bytes + UDP_IP_BYTES
            self.largest_packet_bytes = max(self.largest_packet_bytes, self.wire.packet_bytes)
            content = data

        if draw() < faults.loss:
            return

        if content is None:
            content = PacketReceived(node.endpoint, messages)
        event_queue.at(event_queue.now + self.delay_s(), self._arrive, node, target, content)
        if faults.duplication and draw() < faults.duplication:
            event_queue.at(event_queue.now + self.delay_s(), self._arrive, node, target, content)

    def _arrive(self, source: Node, target: Endpoint, content: PacketReceived | bytes) -> None:
        node = self.sockets.get(target)
        if node is None or (self.cut and (source.ip, node.ip) in self.cut):
            return
        if isinstance(content, bytes):
            assert self.wire is not None
            try:
                content = PacketReceived(source.endpoint, self.wire.opened(content))
            except ProtocolError:
                self.unreadable += 1
                return
        node.on_packet(content)

    # --- RPC messages --------------------------------------------------------------------------------------------

    def request(self, source: Node, target: str, call: int, data: bytes) -> None:
        """Send an RPC request to the transport address `target`. `call` is the ID that the response will carry."""
        self._carry(source, target, "on_request", (source.address, call, data))

    def answer(self, source: Node, target: str, call: int, data: bytes) -> None:
        """Send the response to the request with the ID `call`."""
        self._carry(source, target, "on_answer", (call, data))

    def _carry(self, source: Node, target: str, method: str, arguments: tuple[object, ...]) -> None:
        faults = self.faults
        draw = self.draw
        self.sent += 1
        copies = 2 if draw() < faults.duplication else 1
        for _ in range(copies):
            if draw() >= faults.loss:
                self.event_queue.after(self.delay_s(), self._deliver, source, target, method, arguments)

    def _deliver(self, source: Node, target: str, method: str, arguments: tuple[object, ...]) -> None:
        node = self._meshes.get(target)
        if node is not None and (source.ip, node.ip) not in self.cut:
            node.when_running(getattr(node, method), *arguments)
