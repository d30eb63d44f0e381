"""Stateful property test of several SWIM nodes under packet loss, duplication, partitions, crashes and pauses.

No node raises an exception, sends a packet to itself, or has a pending timer without a scheduled wakeup. Once the
faults stop, all nodes converge on the correct membership.
"""

from __future__ import annotations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from kvmesh.discovery.gossip.swim.profile import KVMESH_LAN, LAN
from tests.discovery.swim.simulated_cluster import SimulatedCluster

CALM_S = 400.0
"""The time allowed for convergence. Suspicions and push/pull intervals take about 30 s, and seed retries a minute."""
WHO = st.integers(0, 9)


class SwimClusterModel(RuleBasedStateMachine):
    """Injects faults into a `SimulatedCluster`. Rules pick nodes and messages by index, so failures shrink well."""

    cluster: SimulatedCluster

    @initialize(size=st.integers(2, 4), ours=st.booleans(), seed=st.integers(0, 99), joined=st.booleans())
    def begin(self, size: int, ours: bool, seed: int, joined: bool) -> None:
        self.cluster = SimulatedCluster(size, KVMESH_LAN if ours else LAN, seed)
        if joined:
            self.cluster.calm(5.0)

    # --- the network ----------------------------------------------------------------------------------------------

    @rule(place=st.integers(0, 1000))
    def arrives(self, place: int) -> None:
        if (message := self.cluster.take(place)) is not None:
            message.arrive()

    @rule(place=st.integers(0, 1000))
    def arrives_and_comes_again(self, place: int) -> None:
        if (message := self.cluster.take(place, keep=True)) is not None:
            message.arrive()

    @rule(place=st.integers(0, 1000))
    def is_lost(self, place: int) -> None:
        if (message := self.cluster.take(place)) is not None:
            message.lose()

    @rule()
    def all_is_lost(self) -> None:
        lost, self.cluster.flight = self.cluster.flight, []
        for message in lost:
            message.lose()

    @rule(seconds=st.sampled_from([0.05, 0.3, 1.0, 6.0]))
    def nothing_arrives_for_a_while(self, seconds: float) -> None:
        self.cluster.pass_time(seconds)

    @rule(seconds=st.sampled_from([0.1, 1.0, 10.0]), loss=st.sampled_from([0.0, 0.3, 0.7]))
    def time_passes(self, seconds: float, loss: float) -> None:
        self.cluster.calm(seconds, loss=loss)

    @rule(who=WHO, seconds=st.sampled_from([3.0, 30.0]))
    def is_cut_off_for_a_while(self, who: int, seconds: float) -> None:
        cluster = self.cluster
        cluster.cut_off = {cluster.names[who % len(cluster.names)]}
        cluster.calm(seconds)
        cluster.cut_off = set()

    # --- the hosts ------------------------------------------------------------------------------------------------

    @rule(who=WHO)
    def crashes(self, who: int) -> None:
        running = self.cluster.running()
        if len(running) > 1:
            running[who % len(running)].state = "crashed"

    @rule(who=WHO)
    def leaves(self, who: int) -> None:
        running = self.cluster.running()
        if len(running) > 1:
            self.cluster.stop(running[who % len(running)])

    @rule(who=WHO, elsewhere=st.booleans(), louder=st.booleans())
    @precondition(
        lambda self: any(process.state in ("crashed", "departed") for process in self.cluster.processes.values())
    )
    def starts_again(self, who: int, elsewhere: bool, louder: bool) -> None:
        gone = [process for process in self.cluster.processes.values() if process.state in ("crashed", "departed")]
        incarnation = 10 * self.cluster._starts if louder else 1
        self.cluster.start(gone[who % len(gone)].name, elsewhere=elsewhere, incarnation=incarnation)

    @rule(who=WHO, elsewhere=st.booleans(), after_s=st.sampled_from([0.0, 1.0, 20.0]))
    def crashes_and_starts_again(self, who: int, elsewhere: bool, after_s: float) -> None:
        names = self.cluster.names
        process = self.cluster.processes[names[who % len(names)]]
        process.state = "crashed"
        self.cluster.calm(after_s)
        self.cluster.start(process.name, elsewhere=elsewhere, incarnation=1)

    @rule(who=WHO)
    def is_paused(self, who: int) -> None:
        running = self.cluster.running()
        if len(running) > 1:
            running[who % len(running)].state = "is paused"

    @rule(who=WHO)
    @precondition(lambda self: any(process.state == "is paused" for process in self.cluster.processes.values()))
    def goes_on(self, who: int) -> None:
        paused = [process for process in self.cluster.processes.values() if process.state == "is paused"]
        self.cluster.resume(paused[who % len(paused)])

    # --- convergence ----------------------------------------------------------------------------------------------

    def teardown(self) -> None:
        if not hasattr(self, "cluster"):
            return
        cluster = self.cluster
        for process in cluster.processes.values():
            if process.state == "is paused":
                cluster.resume(process)
        until = cluster.now + CALM_S
        while cluster.now < until:
            cluster.calm(2.0)
            if not cluster.disagreements():
                return
        assert cluster.disagreements() == []


TestMesh = SwimClusterModel.TestCase
TestMesh.settings = settings(max_examples=settings.default.max_examples // 2, stateful_step_count=40)
TestMesh = pytest.mark.slow(TestMesh)  # 50 clusters, or 300 in the nightly run: fewer miss some bugs
