"""Large clusters in virtual time: a cluster index at its capacity, and polling the journals of many nodes."""

from collections import Counter
from random import Random

import pytest

from kvmesh.discovery.core import Core
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.journal.pacing import POLLS_PER_S, SMALL_SNAPSHOT_COPIES, SNAPSHOTS_READ_MAX
from kvmesh.discovery.limits import SLOW_POLL_S
from kvmesh.discovery.messages import EntriesRequest, SnapshotRequest, decode_request
from tests.discovery.support import SIZE, SPACE
from tests.sim.event_queue import EventQueue
from tests.sim.kinds import gossip_kind
from tests.sim.network import Network, NetworkFaults
from tests.sim.process import GOSSIP_PORT, Process, Start, dotted, ip_of


class ViewedCluster:
    """A cluster in which only `viewer` replicates journals. `asked` records its requests, with time and target."""

    def __init__(self, nodes, stock=0, *, seed=0, loss=0.0, entries_max=1 << 30):
        self.clock, self.random, self.asked = EventQueue(), Random(seed), []
        self.network = Network(self.clock, self.random, NetworkFaults(delay_s=0.001, loss=loss))
        self.nodes = [self.start(4 * number + 1, 0, stock) for number in range(nodes)]
        for node in self.nodes:
            node.core._follow = lambda *_: []
        self.clock.run_for(5)
        self.viewer = self.start(4 * nodes + 1, entries_max, 0)
        request = self.network.request

        def watched(source, target, call, data):
            message = decode_request(data)
            self.asked.append((self.clock.now, target, message))
            request(source, target, call, data)

        self.network.request = watched
        self.clock.run_for(40)

    def start(self, number, entries_max, stock):
        start = Start(f"n{number}", 1000, ip_of(number), [f"{dotted(ip_of(1))}:{GOSSIP_PORT}"])
        node = Process(
            start, gossip_kind(), self.network, self.random, lambda *_: None, lambda _: None, ring_entries=1024
        )
        node.map = ClusterMap(random=self.random, entries_max=entries_max)
        node.core = Core(start.name, node.membership, node.map, node.journal, self.random)
        node._handle = node.core.handle
        node.begin()
        self.put(node, stock)
        return node

    def put(self, node, count):
        keys = [self.random.randbytes(32) for _ in range(count)]
        node.journal.admit_all(keys, SPACE, SIZE, "ram")
        return keys

    def held(self):
        return {node.name: node.totals.chunks for node in self.viewer.map.summary().nodes if node.totals.chunks}

    def polls_in(self, seconds):
        self.asked.clear()
        self.clock.run_for(seconds)
        return sum(isinstance(request, EntriesRequest) for _, _, request in self.asked)


@pytest.mark.long
@pytest.mark.parametrize(("seed", "loss"), [(0, 0.0), (1, 0.05), (2, 0.1)])
def test_cluster_index_at_capacity_indexes_each_node_completely_or_not_at_all(seed, loss):
    stock = SMALL_SNAPSHOT_COPIES + 1000
    mesh = ViewedCluster(10, stock, seed=seed, loss=loss, entries_max=int(4.5 * stock))
    assert list(mesh.held().values()) == [stock] * 4
    assert mesh.viewer.core.missing_for_room() == 6 * stock
    if not loss:
        assert mesh.viewer.core.follower_counters.snapshot_chunks == 4 * stock
        began = Counter(round(at, 4) for at, _, request in mesh.asked if isinstance(request, SnapshotRequest))
        assert max(began.values()) <= SNAPSHOTS_READ_MAX
    followed = [node for node in mesh.nodes if node.name in mesh.held()]
    followed[-1].crash()
    mesh.clock.run_for(60)
    assert list(mesh.held().values()) == [stock] * 4
    mesh.put(followed[0], stock)  # this node's chunks outgrow the map's capacity
    mesh.clock.run_for(60)
    counts = {node.name: node.journal.holdings.count for node in mesh.nodes}
    assert len(mesh.held()) >= 3
    assert mesh.held().items() <= counts.items()


def test_idle_journals_are_polled_rarely_but_report_changes_at_once():
    mesh = ViewedCluster(6)
    assert mesh.polls_in(3 * SLOW_POLL_S) <= 4 * 6
    [key] = mesh.put(mesh.nodes[3], 1)
    mesh.clock.run_for(0.02)
    assert mesh.viewer.map.has(mesh.nodes[3].name, key)


@pytest.mark.long  # dozens of busy nodes
@pytest.mark.parametrize(("nodes", "delay_s"), [(4, 0.3), (48, 1.0)])
def test_busy_journals_share_a_poll_rate_limit(nodes, delay_s):
    mesh = ViewedCluster(nodes)
    for tick in range(100):
        for node in mesh.nodes:
            mesh.clock.after(tick / 10, mesh.put, node, 1)
    assert mesh.polls_in(10) <= 11 * POLLS_PER_S + nodes
    mesh.clock.run_for(delay_s)
    assert list(mesh.held().values()) == [100] * nodes
