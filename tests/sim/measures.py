"""Measurements of a simulated cluster. Each function needs a fresh, idle cluster, and modifies it.

    journal_changes   the time until the other nodes learn of a change in a node's journal (its log of cached chunks)
    joins             the time until the other nodes learn of a new node
    crashes           the time until each other node declares a crashed node failed
    egress            the bytes that a node sends per second
    one_way           member state changes during a one-way partition of two nodes
    stopped           false failures and the recovery time after one node's SIGSTOP
    long_run          false failures and propagation times during hours of packet loss

`tests.sim.healing` measures the recovery from a partition.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from kvmesh.discovery.membership import HeadReceived, MemberChanged, MemberFailed, MemberJoined, MemberLeft, MemberState
from tests.sim.cluster import Cluster, FalseDeaths, alive_at
from tests.sim.network import NetworkFaults
from tests.sim.process import Node
from tests.sim.slowness import Stalls

WARM_UP_S = 30.0
"""How long to simulate packet loss before measuring, so that gossip already carries suspicions and refutations."""
NEVER_S = float("inf")
DUPLICATION = 0.05
LATE = 0.05
LATE_S = 0.5


def lossy_faults(loss: float) -> NetworkFaults:
    """Return network faults that drop the fraction `loss` of packets, and duplicate and delay some others."""
    return NetworkFaults(loss=loss, duplication=DUPLICATION, late=LATE, late_s=LATE_S, delay_s=0.001)


def quantile(values: Sequence[float], share: float) -> float:
    """Return the quantile of `values` without interpolation, or NaN if there are none."""
    ordered = sorted(values)
    return ordered[min(int(share * len(ordered)), len(ordered) - 1)] if ordered else float("nan")


# --- propagation -----------------------------------------------------------------------------------------------------


@dataclass
class Spread:
    """The propagation of one gossiped update to `wanted` nodes. `delays_s` has the delay at each node reached."""

    started_at: float
    wanted: int
    delays_s: list[float] = field(default_factory=list)

    def until(self, share: float) -> float:
        """Return the seconds until the fraction `share` of the nodes had the update, or infinity if too few got it."""
        needed = max(1, -(-int(self.wanted * share * 1000) // 1000))
        ordered = sorted(self.delays_s)
        return ordered[needed - 1] if len(ordered) >= needed else NEVER_S


class Rumours:
    """Measures how fast gossip spreads a node's new head: the digest of its journal of cached chunks."""

    def __init__(self, cluster: Cluster) -> None:
        self.spreads: list[Spread] = []
        self._cluster = cluster
        self._open: dict[str, tuple[int, Spread, set[str]]] = {}
        """The updates being timed, by origin node: (sequence number, measured delays, names of the nodes reached)."""
        cluster.watchers.append(self._on_notice)

    def start(self, node: Node) -> Spread:
        """Simulate a change in the cache contents of `node`, and start timing the spread of the update by gossip."""
        spread = Spread(self._cluster.event_queue.now, len(self._cluster.nodes) - 1)
        self.spreads.append(spread)
        seq = 1 if node.head is None else node.head.seq + 1
        self._open[node.name] = (seq, spread, set())
        node.change_head()
        return spread

    def _on_notice(self, viewer: Node, event: object) -> None:
        if isinstance(event, HeadReceived) and (timed := self._open.get(event.name)) is not None:
            seq, spread, informed = timed
            if event.head.seq >= seq and viewer.name not in informed:
                informed.add(viewer.name)
                spread.delays_s.append(self._cluster.event_queue.now - spread.started_at)


def journal_changes(
    cluster: Cluster, loss: float, *, changes: int, every_s: float = 1.0, watch_s: float = 30.0
) -> list[Spread]:
    """Simulate a cache update on each of `changes` random nodes, `every_s` apart, and time how gossip spreads each."""
    cluster.network.faults = lossy_faults(loss) if loss else NetworkFaults()
    if loss:
        cluster.event_queue.run_for(WARM_UP_S)
    rumours = Rumours(cluster)
    for node in cluster.random.sample(cluster.nodes, changes):
        rumours.start(node)
        cluster.event_queue.run_for(every_s)
    _until_all_know(cluster, rumours.spreads, watch_s)
    return rumours.spreads


def joins(cluster: Cluster, loss: float, *, count: int, every_s: float = 1.0, watch_s: float = 30.0) -> list[Spread]:
    """Add `count` nodes in turn, and time how fast the original nodes learn of each."""
    cluster.network.faults = lossy_faults(loss) if loss else NetworkFaults()
    if loss:
        cluster.event_queue.run_for(WARM_UP_S)

    others = {node.name for node in cluster.nodes}
    spreads: dict[str, Spread] = {}
    seen: dict[str, set[str]] = {}

    def on_notice(viewer: Node, event: object) -> None:
        if not isinstance(event, MemberJoined) or viewer.name not in others:
            return
        name = event.member.name
        if name in spreads and viewer.name not in seen[name]:
            seen[name].add(viewer.name)
            spreads[name].delays_s.append(cluster.event_queue.now - spreads[name].started_at)

    cluster.watchers.append(on_notice)
    for _ in range(count):
        name = f"new{len(spreads)}"
        spreads[name] = Spread(cluster.event_queue.now, len(others))
        seen[name] = set()
        cluster.join(name=name)
        cluster.event_queue.run_for(every_s)

    _until_all_know(cluster, list(spreads.values()), watch_s)
    return list(spreads.values())


def _until_all_know(cluster: Cluster, spreads: list[Spread], within_s: float) -> None:
    cluster.event_queue.run_until_true(
        lambda: all(len(spread.delays_s) >= spread.wanted for spread in spreads), within_s=within_s
    )


# --- crashes ---------------------------------------------------------------------------------------------------------


def crashes(cluster: Cluster, loss: float, *, count: int, every_s: float, watch_s: float = 60.0) -> list[float]:
    """Crash `count` nodes in turn. Return each survivor's detection time for each crash, or infinity if undetected."""
    cluster.network.faults = lossy_faults(loss) if loss else NetworkFaults()
    if loss:
        cluster.event_queue.run_for(WARM_UP_S)

    crashed: dict[str, float] = {}
    delays: dict[tuple[str, str], float] = {}

    def on_notice(viewer: Node, event: object) -> None:
        if isinstance(event, MemberFailed) and (at := crashed.get(event.member.name)) is not None:
            delays.setdefault((event.member.name, viewer.name), cluster.event_queue.now - at)

    cluster.watchers.append(on_notice)
    victims = cluster.random.sample(cluster.nodes, count)
    for victim in victims:
        crashed[victim.name] = cluster.event_queue.now
        cluster.crash(victim, host_up=cluster.random.random() < 0.5)
        cluster.event_queue.run_for(every_s)

    pairs = [(victim.name, node.name) for victim in victims for node in cluster.nodes]
    cluster.event_queue.run_until_true(lambda: all(pair in delays for pair in pairs), within_s=watch_s)
    return [delays.get(pair, NEVER_S) for pair in pairs]


# --- egress ----------------------------------------------------------------------------------------------------------


def egress(cluster: Cluster, changes_per_s: float, *, for_s: float, warm_up_s: float = 5.0) -> float:
    """Return the gossip bytes sent per node and second, at `changes_per_s` cache updates in the whole cluster.

    The cluster must have been created with a `wire`; otherwise packet bytes are not counted.
    """
    begin = cluster.event_queue.now

    def change() -> None:
        cluster.random.choice(cluster.nodes).change_head()

    total = int(changes_per_s * (warm_up_s + for_s))
    if changes_per_s < len(cluster.nodes):
        for number in range(total):
            cluster.event_queue.at(begin + (number + cluster.random.random()) / changes_per_s, change)
    else:
        for node in cluster.nodes:
            for second in range(int(warm_up_s + for_s)):
                cluster.event_queue.at(begin + second + cluster.random.random(), node.change_head)

    cluster.event_queue.run_for(warm_up_s)
    before = cluster.sent_bytes
    cluster.event_queue.run_for(for_s)
    return (cluster.sent_bytes - before) / for_s / len(cluster.nodes)


# --- one-way partitions and process pauses ---------------------------------------------------------------------------


@dataclass
class OneWay:
    """The effects of a one-way partition between two nodes."""

    pair_changes_per_minute: float
    """How often one of the two partitioned nodes saw the other's member state change; the higher of the two rates."""
    worst_changes_per_minute: float
    """The highest rate at which any node saw the member state of one of the two partitioned nodes change."""
    failures: int
    """How many times any node declared one of the two partitioned nodes failed."""


def one_way(cluster: Cluster, loss: float, *, minutes: float) -> OneWay:
    """Drop all traffic from one random node to another for `minutes`, and count member state changes."""
    cluster.network.faults = lossy_faults(loss) if loss else NetworkFaults()
    if loss:
        cluster.event_queue.run_for(WARM_UP_S)

    a, b = cluster.random.sample(cluster.nodes, 2)
    states: dict[tuple[str, str], MemberState] = {}
    changes: dict[tuple[str, str], int] = {}
    failures = 0

    def on_notice(viewer: Node, event: object) -> None:
        nonlocal failures
        if isinstance(event, (MemberJoined, MemberChanged, MemberFailed, MemberLeft)) and event.member.name in (
            a.name,
            b.name,
        ):
            view = (viewer.name, event.member.name)
            if event.member.state is not states.get(view, MemberState.ALIVE):
                changes[view] = changes.get(view, 0) + 1
            states[view] = event.member.state
            failures += isinstance(event, MemberFailed)

    cluster.watchers.append(on_notice)
    cluster.network.cut.add((a.ip, b.ip))
    cluster.event_queue.run_for(minutes * 60)
    pair = max(changes.get((a.name, b.name), 0), changes.get((b.name, a.name), 0))
    return OneWay(pair / minutes, max(changes.values(), default=0) / minutes, failures)


@dataclass
class Stopped:
    """The effects of pausing and resuming one node."""

    failures_by_it: int
    """How many times the paused node wrongly declared a running peer failed."""
    failures_of_others: int
    """How many times a node that was never paused wrongly declared another such node failed."""
    alive_again_s: float
    """The time from SIGCONT until the paused node and all others see each other as alive."""


def stopped(cluster: Cluster, loss: float, *, for_s: float) -> Stopped:
    """Pause a random node for `for_s`, as with SIGSTOP. Count false failure detections, and time the recovery."""
    cluster.network.faults = lossy_faults(loss) if loss else NetworkFaults()
    if loss:
        cluster.event_queue.run_for(WARM_UP_S)

    victim = cluster.random.choice(cluster.nodes)
    deaths = FalseDeaths(cluster)
    victim.stop()
    cluster.event_queue.run_for(for_s)
    victim.resume()
    at = cluster.event_queue.now
    names = {node.name for node in cluster.nodes}

    def has_recovered() -> bool:
        return alive_at(victim) == names and all(victim.name in alive_at(node) for node in cluster.nodes)

    recovered = cluster.event_queue.run_until_true(has_recovered, within_s=120.0)
    took_s = cluster.event_queue.now - at if recovered else NEVER_S
    cluster.event_queue.run_for(60.0)  # wait for any late false failure detections, so that they are counted
    reports = [(viewer, name) for _, viewer, name in deaths.reports]
    return Stopped(
        failures_by_it=sum(viewer == victim.name for viewer, _ in reports),
        failures_of_others=sum(victim.name not in pair for pair in reports),
        alive_again_s=took_s,
    )


# --- the long run ----------------------------------------------------------------------------------------------------


@dataclass
class LongRun:
    """The results of a long run with packet loss and some slow nodes."""

    hours: float
    deaths_healthy: int = 0
    """How many times a healthy node was wrongly declared failed. An incident counts once, however many nodes saw it."""
    deaths_slow: int = 0
    """How many times a running node was wrongly declared failed during or shortly after a period of CPU starvation."""
    reports_healthy: int = 0
    """How many times a healthy node was wrongly declared failed, counting each observer's report separately."""
    reports_slow: int = 0
    t50_s: list[float] = field(default_factory=list)
    """For each timed cache update (one per minute): the time until gossip had spread it to half of the nodes."""
    t99_s: list[float] = field(default_factory=list)
    t100_s: list[float] = field(default_factory=list)
    packets: int = 0

    def add(self, other: LongRun) -> None:
        """Merge the results of `other` into this run's."""
        self.hours += other.hours
        self.deaths_healthy += other.deaths_healthy
        self.deaths_slow += other.deaths_slow
        self.reports_healthy += other.reports_healthy
        self.reports_slow += other.reports_slow
        self.packets += other.packets
        self.t50_s += other.t50_s
        self.t99_s += other.t99_s
        self.t100_s += other.t100_s


SLOW_SHARE = 0.05
"""The fraction of nodes that are intermittently slow."""
SLOW_S = (5.0, 30.0)
WELL_S = (30.0, 120.0)
SAME_DEATH_S = 30.0
"""Failure reports about one node that are at most this far apart count as one false failure."""


def long_run(cluster: Cluster, loss: float, *, hours: float) -> LongRun:
    """Simulate `hours` of packet loss, with some nodes intermittently starved of CPU.

    Count false failure detections, and time how fast gossip spreads one cache update per minute.
    """
    cluster.network.faults = lossy_faults(loss)
    event_queue = cluster.event_queue
    random = cluster.random
    slow = random.sample(cluster.nodes, round(SLOW_SHARE * len(cluster.nodes)))
    stalls = {node.name: Stalls(node, event_queue, random, slow_s=SLOW_S, well_s=WELL_S) for node in slow}
    event_queue.run_for(WARM_UP_S)

    result = LongRun(hours)
    deaths = FalseDeaths(cluster)
    rumours = Rumours(cluster)
    reported: dict[str, float] = {}
    before = cluster.network.sent
    end = event_queue.now + hours * 3600

    while event_queue.now < end:
        healthy = [node for node in cluster.nodes if node.name not in stalls]
        rumours.start(random.choice(healthy))
        event_queue.run_until(min(event_queue.now + 60.0, end))
        for at, _, victim in deaths.reports:
            # A recently slow node counts as slow: gossip about its failure may still be spreading.
            was_slow = victim in stalls and at < stalls[victim].slow_until + SAME_DEATH_S
            is_new = at - reported.get(victim, float("-inf")) > SAME_DEATH_S
            reported[victim] = at
            if was_slow:
                result.deaths_slow += is_new
                result.reports_slow += 1
            else:
                result.deaths_healthy += is_new
                result.reports_healthy += 1
        deaths.reports.clear()

    result.packets = cluster.network.sent - before
    for spread in rumours.spreads:
        result.t50_s.append(spread.until(0.5))
        result.t99_s.append(spread.until(0.99))
        result.t100_s.append(spread.until(1.0))
    return result
