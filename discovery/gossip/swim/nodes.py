"""The node table: this node's view of every node, itself included, and the probe order.

This module only does the bookkeeping. `state_merger` decides what a message changes.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random

from kvmesh.discovery.events import NEVER
from kvmesh.discovery.gossip.swim.suspicion import Suspicion
from kvmesh.discovery.gossip.wire.messages import Alive, Endpoint, NodeState, PushedNode
from kvmesh.discovery.limits import FAILED_FORGOTTEN_S
from kvmesh.discovery.membership import smoothed_rtt_s

ALIVE = NodeState.ALIVE
SUSPECT = NodeState.SUSPECT
DEAD = NodeState.DEAD
LEFT = NodeState.LEFT
_CRC_VERSION_MIN = 5
_NACK_VERSION_MIN = 4


@dataclass(slots=True, eq=False)
class SwimNode:
    """The local view of one node."""

    name: str
    endpoint: Endpoint
    meta: bytes
    versions: bytes
    incarnation: int
    state: NodeState
    changed_at: float
    """When `state` last changed."""
    seen_at: float
    """When the node was last heard from: an ack, a ping or a new alive message."""
    suspicion: Suspicion | None = None
    """Set while the node is suspect."""
    suspicion_timer_at: float = NEVER
    """When the suspicion's timer fires next."""
    namesake: tuple[Endpoint, float] | None = None
    """A possible name conflict: another address that sends pings under this node's name, and when the first arrived."""
    rtt_s: float | None = None
    """The smoothed round-trip time; None before the first sample."""

    @property
    def is_gone(self) -> bool:
        """Whether the node is dead or has left."""
        return self.state >= DEAD

    @property
    def reads_crc(self) -> bool:
        """Whether the node's protocol version supports packet CRCs."""
        return len(self.versions) >= 2 and self.versions[1] >= _CRC_VERSION_MIN

    @property
    def sends_nack(self) -> bool:
        """Whether the node's protocol version sends a nack when an indirect ping times out."""
        return len(self.versions) >= 2 and self.versions[1] >= _NACK_VERSION_MIN

    def record_rtt(self, rtt_s: float) -> None:
        """Record a round-trip time sample."""
        self.rtt_s = smoothed_rtt_s(self.rtt_s, rtt_s)

    def alive(self) -> Alive:
        """The node as an alive message."""
        return Alive(
            incarnation=self.incarnation,
            node=self.name,
            ip=self.endpoint.ip,
            port=self.endpoint.port,
            meta=self.meta,
            versions=self.versions,
        )

    def pushed(self) -> PushedNode:
        """The node as a push/pull entry."""
        ip, port = self.endpoint
        return PushedNode(self.name, ip, port, self.meta, self.incarnation, self.state, self.versions)


class NodeTable:
    """At most `nodes_max` nodes by name, including `own`."""

    def __init__(self, own: SwimNode, random: Random, nodes_max: int) -> None:
        self.live_count = 0
        """The number of alive and suspect nodes."""
        self._own = own
        self._random = random
        self._max = nodes_max
        self._nodes: dict[str, SwimNode] = {}
        self._order: list[SwimNode] = []
        """The probe order. It is shuffled each round, so that no two nodes probe in the same order for long."""
        self._next = 0
        self.add(own)

    def __iter__(self) -> Iterator[SwimNode]:
        return iter(self._order)

    def __len__(self) -> int:
        return len(self._order)

    def get(self, name: str) -> SwimNode | None:
        """The node with that name, if it is known."""
        return self._nodes.get(name)

    def add(self, node: SwimNode) -> bool:
        """Insert a new node. Returns False if the table is full and has no dead or left node to evict.

        The node gets a random position in the probe order: if it were appended, its crash would be detected late.
        """
        if len(self._order) >= self._max:
            gone_count = len(self._order) - self.live_count
            if not gone_count:
                return False
            # Evict the oldest 1/16 of the dead and left nodes in one batch: a full scan for each new node would block
            # this process for seconds.
            oldest_gone = heapq.nsmallest(
                1 + gone_count // 16,
                (other for other in self._order if other.is_gone),
                key=lambda other: other.changed_at,
            )
            self._remove(oldest_gone)

        self._nodes[node.name] = node
        position = self._random.randrange(len(self._order) + 1)
        self._order.append(node)
        self._order[position], self._order[-1] = node, self._order[position]
        if not node.is_gone:
            self.live_count += 1
        return True

    def set_state(self, node: SwimNode, state: NodeState, now: float) -> None:
        """Change a node's state. Any state other than suspect clears its suspicion."""
        if node.is_gone and state < DEAD:
            self.live_count += 1
        elif not node.is_gone and state >= DEAD:
            self.live_count -= 1

        node.state = state
        node.changed_at = now
        if state is not SUSPECT:
            node.suspicion = None

    def next_to_probe(self, now: float) -> SwimNode | None:
        """The next alive or suspect peer in the probe order; None if there is none."""
        for _ in range(2 * len(self._order)):
            if self._next >= len(self._order):
                self._forget_long_gone(now)
                self._random.shuffle(self._order)
                self._next = 0

            node = self._order[self._next]
            self._next += 1
            if node is not self._own and node.state < DEAD:
                return node
        return None

    def random_nodes(self, count: int, wanted: Callable[[SwimNode], bool]) -> list[SwimNode]:
        """Choose up to `count` distinct random peers for which `wanted` is true."""
        order = self._order
        own = self._own
        random = self._random.random
        size = len(order)
        chosen: list[SwimNode] = []

        # Rejection sampling is slow if few nodes qualify, so the draws are limited, and a full scan supplies the rest.
        draws_max = min(3 * size, 64) if size > 3 * count else 0
        for _ in range(draws_max):
            node = order[int(random() * size)]
            if node is not own and wanted(node) and node not in chosen:
                chosen.append(node)
                if len(chosen) == count:
                    return chosen

        rest = [node for node in order if node is not own and wanted(node) and node not in chosen]
        return chosen + self._random.sample(rest, min(count - len(chosen), len(rest)))

    def _forget_long_gone(self, now: float) -> None:
        self._remove([node for node in self._order if node.is_gone and now - node.changed_at >= FAILED_FORGOTTEN_S])

    def _remove(self, nodes: list[SwimNode]) -> None:
        if nodes:
            for node in nodes:
                del self._nodes[node.name]
            self._order = [node for node in self._order if self._nodes.get(node.name) is node]
            self._next = min(self._next, len(self._order))
