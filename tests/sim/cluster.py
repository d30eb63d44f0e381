"""A simulated cluster for gossip benchmarks. Nodes run only membership, so a thousand fit into one process.

Nodes join through a running member, by the real protocol. The cluster then runs until it is idle: all broadcast queues
are empty. Measurements run in forks of the process, so that each starts from the same idle cluster.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from kvmesh.discovery.gossip.membership import GossipMembership
from kvmesh.discovery.gossip.swim.machine import Swim
from kvmesh.discovery.gossip.swim.profile import Profile
from kvmesh.discovery.gossip.wire.messages import NodeState
from kvmesh.discovery.membership import MemberFailed
from tests.sim.event_queue import EventQueue
from tests.sim.kinds import gossip_kind
from tests.sim.network import Network, NetworkFaults
from tests.sim.process import GOSSIP_PORT, Node, Start, dotted, ip_of
from tests.sim.wire import Wire

JOIN_AT_ONCE = 50
"""The number of nodes that join per second while a cluster forms."""
DELAY_S = 0.001


class Cluster:
    """A converged, idle cluster of `size` gossip nodes."""

    def __init__(self, size: int, profile: Profile, *, seed: int, wire: Wire | None = None) -> None:
        self.profile = profile
        self.random = Random(seed)
        self.event_queue = EventQueue()
        self.network = Network(self.event_queue, self.random, NetworkFaults(delay_s=DELAY_S), wire)
        self.nodes: list[Node] = []
        self.watchers: list[Callable[[Node, object], None]] = []
        """Callbacks that are called as `callback(node, event)` whenever a node emits a membership event."""
        self._kind = gossip_kind(profile)
        self._starts = 0

        for first in range(0, size, JOIN_AT_ONCE):
            for _ in range(first, min(first + JOIN_AT_ONCE, size)):
                self.join()
            self.event_queue.run_for(1.0)

        assert self.event_queue.run_until_true(self.has_converged, within_s=300.0, step_s=1.0), (
            "the cluster never formed"
        )
        assert self.event_queue.run_until_true(self.is_idle, within_s=300.0, step_s=1.0), "the cluster never rested"

    def join(self, *, name: str | None = None, ip: bytes | None = None) -> Node:
        """Start a node that joins a random running member."""
        self._starts += 1
        number = self._starts
        running = [node for node in self.nodes if node.running]
        seeds = [f"{dotted(self.random.choice(running).ip)}:{GOSSIP_PORT}"] if running else []
        start = Start(name or f"n{number}", number, ip or ip_of(number), seeds)
        node = Node(start, self._kind, self.network, self.random, self._on_notice)
        self.nodes.append(node)
        node.begin()
        return node

    def crash(self, node: Node, *, host_up: bool = True) -> None:
        """Crash a node and remove it from `nodes`."""
        node.crash(host_up=host_up)
        self.nodes.remove(node)

    def has_converged(self) -> bool:
        """Whether every node sees exactly the cluster's nodes as alive."""
        names = {node.name for node in self.nodes}
        return all(alive_at(node) == names for node in self.nodes)

    def all_have_timers(self) -> bool:
        """Whether every running node has a timer set. A node without one has silently stopped probing."""
        return not any(node.lacks_timer for node in self.nodes)

    def is_idle(self) -> bool:
        """Whether all broadcast queues are empty."""
        return not any(rumours_of(node) for node in self.nodes)

    @property
    def sent_bytes(self) -> int:
        """The total bytes that the current nodes have sent."""
        return sum(node.sent_bytes for node in self.nodes)

    def _on_notice(self, viewer: Node, event: object) -> None:
        for watcher in self.watchers:
            watcher(viewer, event)


def alive_at(node: Node) -> set[str]:
    """Return the names of the members that `node` sees as alive, including itself.

    Reads the SWIM member table directly, because `Membership.members()` is too slow for 1,000 nodes.
    """
    return {known.name for known in swim_of(node).table if known.state is NodeState.ALIVE}


def swim_of(node: Node) -> Swim:
    """Return a node's SWIM state machine."""
    assert isinstance(node.membership, GossipMembership)
    return node.membership.swim


def rumours_of(node: Node) -> int:
    """Return the length of a node's broadcast queue."""
    return swim_of(node).rumours


class FalseDeaths:
    """Records each time that a running node is declared failed."""

    def __init__(self, cluster: Cluster) -> None:
        self._by_name = {node.name: node for node in cluster.nodes}
        self.reports: list[tuple[float, str, str]] = []
        """(time, reporting node, accused node) for each time that a running node was declared failed."""
        self._cluster = cluster
        cluster.watchers.append(self._on_notice)

    def _on_notice(self, viewer: Node, event: object) -> None:
        if isinstance(event, MemberFailed):
            victim = self._by_name.get(event.member.name)
            if victim is not None and victim.running:
                self.reports.append((self._cluster.event_queue.now, viewer.name, victim.name))
