"""What this node believes of each node, itself included, and the order in which it probes them. Bookkeeping only: what
a message changes is decided in `state_merger`.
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

ALIVE, SUSPECT, DEAD, LEFT = NodeState.ALIVE, NodeState.SUSPECT, NodeState.DEAD, NodeState.LEFT
_CRC_SINCE = 5
_NACK_SINCE = 4


@dataclass(slots=True, eq=False)
class SwimNode:
    """One node, as believed here."""

    name: str
    endpoint: Endpoint
    meta: bytes
    versions: bytes
    incarnation: int
    state: NodeState
    changed_at: float
    """When `state` last changed."""
    seen_at: float
    """When it last answered, or spoke for itself."""
    suspicion: Suspicion | None = None
    """While it is suspect."""
    suspicion_timer_at: float = NEVER
    """When its suspicion is looked at next."""
    namesake: tuple[Endpoint, float] | None = None
    """Where a process pings from that has its name and another address, and since when."""
    rtt_s: float | None = None
    """A smoothed round trip; None before the first."""

    @property
    def is_gone(self) -> bool:
        """Dead or left."""
        return self.state >= DEAD

    @property
    def reads_crc(self) -> bool:
        """It checks a packet's CRC."""
        return len(self.versions) >= 2 and self.versions[1] >= _CRC_SINCE

    @property
    def sends_nack(self) -> bool:
        """It says so when a node that it was asked to probe does not answer."""
        return len(self.versions) >= 2 and self.versions[1] >= _NACK_SINCE

    def measured(self, rtt_s: float) -> None:
        """A round trip took so long."""
        self.rtt_s = smoothed_rtt_s(self.rtt_s, rtt_s)

    def alive(self) -> Alive:
        """The message that says what is believed."""
        return Alive(
            incarnation=self.incarnation,
            node=self.name,
            ip=self.endpoint.ip,
            port=self.endpoint.port,
            meta=self.meta,
            versions=self.versions,
        )

    def pushed(self) -> PushedNode:
        """The same for a push/pull."""
        ip, port = self.endpoint
        return PushedNode(self.name, ip, port, self.meta, self.incarnation, self.state, self.versions)


class NodeTable:
    """Name → node, `own` included. At most `nodes_max`."""

    def __init__(self, own: SwimNode, random: Random, nodes_max: int) -> None:
        self.live_count = 0
        """Nodes that are not gone."""
        self._own = own
        self._random = random
        self._max = nodes_max
        self._nodes: dict[str, SwimNode] = {}
        self._order: list[SwimNode] = []
        """In which they are probed; shuffled each round, so that no two nodes probe in the same order for long."""
        self._next = 0
        self.add(own)

    def __iter__(self) -> Iterator[SwimNode]:
        return iter(self._order)

    def __len__(self) -> int:
        return len(self._order)

    def get(self, name: str) -> SwimNode | None:
        """The node of that name."""
        return self._nodes.get(name)

    def add(self, node: SwimNode) -> bool:
        """A new name, at a random place of the order: were it always the last, its crash would be seen late. False when
        there is no room, and nobody is gone who could make room."""
        if len(self._order) >= self._max:
            gone = len(self._order) - self.live_count
            if not gone:
                return False
            # A sixteenth at once: a look at all of them for each new name would stop this process for seconds.
            longest = heapq.nsmallest(
                1 + gone // 16, (other for other in self._order if other.is_gone), key=lambda other: other.changed_at
            )
            self._remove(longest)
        self._nodes[node.name] = node
        place = self._random.randrange(len(self._order) + 1)
        self._order.append(node)
        self._order[place], self._order[-1] = node, self._order[place]
        self.live_count += not node.is_gone
        return True

    def set_state(self, node: SwimNode, state: NodeState, now: float) -> None:
        """The state changes; whoever becomes anything but suspect is not suspected any more."""
        self.live_count += (state < DEAD) - (node.state < DEAD)
        node.state, node.changed_at = state, now
        if state is not SUSPECT:
            node.suspicion = None

    def next_to_probe(self, now: float) -> SwimNode | None:
        """The next of the others that is not gone; None when all are."""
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
        """At most `count` of the others that are wanted, each once, at random."""
        order, own, random = self._order, self._own, self._random.random
        size = len(order)
        chosen: list[SwimNode] = []
        # Where few of many are wanted, drawing would take too long. So it ends, and the rest is chosen from a list.
        for _ in range(min(3 * size, 64) if size > 3 * count else 0):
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
