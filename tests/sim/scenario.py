"""A seeded fault scenario for discovery. After the cluster has formed, it has three phases:

    steady     messages are lost, duplicated and delayed, but no node fails. Each new chunk is timed until it
               appears in every other node's cluster index
    chaos      crashes and restarts (at the same or a new address), address changes, pauses, slow processes, one-way
               and two-way partitions, leaves, joins, and bursts of updates that overflow the ring buffer of a node's
               chunk journal. Some nodes never return
    recovery   no faults. At the end, every member list must be correct, and no index may have a missing or stale chunk

With gossip, half of the scenarios pass all packets and streams through the product's codec, some with encryption.
`tests.sim.invariants` checks the invariants throughout.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from kvmesh.discovery.gossip.wire.messages import Endpoint
from kvmesh.discovery.membership import MemberFailed, MemberState
from tests.sim.event_queue import EventQueue
from tests.sim.invariants import Invariants, differences
from tests.sim.kinds import gossip_kind, static_kind
from tests.sim.network import Network, NetworkFaults
from tests.sim.process import GOSSIP_PORT, MESH_PORT, Kind, Node, Process, Start, dotted, ip_of
from tests.sim.slowness import be_slow
from tests.sim.wire import Encoded

TIERS = ("gpu", "ram", "disk")
NAMESPACE = bytes(range(16))
GROWTH = 2
"""Joins can grow the cluster to this multiple of its initial size."""


@dataclass(frozen=True, slots=True)
class Lengths:
    """The durations of a scenario's phases and timeouts, in virtual seconds."""

    find_s: float
    """The time allowed for the cluster to form from one seed address.

    It covers the slowest of 1,000 random scenarios at 30 % packet loss.
    """
    steady_s: float
    chaos_s: float
    recovery_s: float
    """The length of the final, fault-free phase, within which all member lists and chunk indexes must converge."""
    excuse_s: float
    """The grace period after a crash, pause or partition, in which a failure report is not a false positive."""
    leave_s: float
    """The time within which a graceful leave must finish."""


LENGTHS = {
    "static": Lengths(find_s=15.0, steady_s=20.0, chaos_s=40.0, recovery_s=20.0, excuse_s=8.0, leave_s=0.0),
    "gossip": Lengths(find_s=40.0, steady_s=20.0, chaos_s=50.0, recovery_s=60.0, excuse_s=40.0, leave_s=10.0),
}


@dataclass
class Report:
    """The results of one seed's scenario."""

    seed: int
    nodes: int
    membership: str = "static"
    loss: float = 0.0
    virtual_s: float = 0.0
    delays_s: list[float] = field(default_factory=list)
    """For each chunk added before node faults begin: the delay until it was in every other node's cluster index."""
    unseen: int = 0
    """The number of new chunks that had not reached every node's cluster index by the time that node faults began."""
    false_failures: int = 0
    """The number of failure reports that no recent crash, pause or partition explains."""
    messages: int = 0
    problems: list[str] = field(default_factory=list)
    """Descriptions of the checks that failed. Empty if the scenario passed."""

    @property
    def replay(self) -> str:
        """The shell command that replays this scenario with the same random seed."""
        return (
            f"python -m tests.sim --membership {self.membership} --first {self.seed} --seeds 1 "
            f"--nodes {self.nodes} --loss {self.loss}"
        )


@dataclass
class _Probe:
    owner: str
    key: bytes
    at: float
    waiting: set[str]


class Scenario:
    """Runs one seeded fault scenario. `kind` overrides the membership factory, for example to inject a bug."""

    def __init__(
        self, seed: int, *, nodes: int, loss: float, membership: str = "static", kind: Kind | None = None
    ) -> None:
        self.report = Report(seed, nodes, membership, loss)
        self._lengths = LENGTHS[membership]
        self._is_gossip = membership == "gossip"
        self._random = Random(seed)
        self._event_queue = EventQueue()
        self._faults = NetworkFaults(loss=loss, duplication=0.05, late=0.05)
        if self._is_gossip:
            self._faults.late_s = self._random.choice((0.5, 3.0))
            self._faults.forgotten = 0.01

        wire = None
        if self._is_gossip and self._random.random() < 0.5:
            wire = Encoded(key=self._random.choice((None, bytes(range(16)), bytes(range(32)))))

        self._kind = kind or (gossip_kind(encrypted=wire is not None) if self._is_gossip else static_kind)
        self._network = Network(self._event_queue, self._random, self._faults, wire)
        self._invariants = Invariants(self._event_queue, self._expect)
        if self._is_gossip:
            self._network.tap = self._invariants.on_packet

        self.on_notice: list[Callable[[Node, object], None]] = [self._invariants.on_notice, self._count_failures]
        """Callbacks that are called as `callback(node, event)` whenever a node emits a membership event."""
        self._processes: dict[str, Process] = {}
        """The latest process of each node, by name."""
        self._probes: list[_Probe] = []
        self._excused_until: dict[str, float] = {}
        """The time until which an injected fault justifies declaring a node failed.

        The key is the node's name, or "observer>node" for a one-way partition.
        """
        self._epoch = self._host = 0
        self._gone: dict[str, MemberState] = {}
        """The nodes that never return, with the state in which their peers must finally see them."""
        self._remembered: dict[str, tuple[Endpoint, ...]] = {}
        """By node name: the peer addresses that the node saved to disk, through which it rejoins after a restart."""
        self._ring_entries = self._random.choice((16, 64, 1024))
        for number in range(nodes):
            self._start(f"n{number}", at=number * 0.05)

    def run(self) -> Report:
        begin = self._event_queue.now
        nodes = self.report.nodes
        self._event_queue.run_for(self._lengths.find_s)
        self._expect(self._has_converged(), f"not everybody found everybody of {nodes} in {self._lengths.find_s} s")
        self._steady()
        self._chaos()
        self._recovery()
        self.report.virtual_s = self._event_queue.now - begin
        self.report.messages = self._network.sent
        return self.report

    @property
    def now(self) -> float:
        """The virtual time."""
        return self._event_queue.now

    # --- phases --------------------------------------------------------------------------------------------------

    def _steady(self) -> None:
        end = self._event_queue.now + self._lengths.steady_s
        while self._event_queue.now < end - 5.0:
            self._event_queue.run_for(self._random.expovariate(3.0))
            self._change(probe=True)
        self._event_queue.run_until(end)
        self.report.unseen = len(self._probes)
        self._probes.clear()

    def _chaos(self) -> None:
        end = self._event_queue.now + self._lengths.chaos_s
        steps: list[tuple[Callable[[], None], int]] = [
            (self._change, 40), (self._burst, 6), (self._crash, 4), (self._stop, 3), (self._cut, 4), (self._leave, 1),
        ]  # fmt: skip

        if self._is_gossip:
            steps += [
                (self._move, 1),
                (self._split, 1),
                (self._slow, 2),
                (self._join, 1),
                (self._crash_for_good, 1),
                (self._retire, 1),
            ]

        while self._event_queue.now < end:
            self._event_queue.run_for(self._random.expovariate(2.0))
            step = self._random.choices([step for step, _ in steps], [weight for _, weight in steps])[0]
            step()

    def _recovery(self) -> None:
        self._event_queue.run_for(6.0)  # let crashed nodes restart
        self._network.cut.clear()
        self._network.faults = NetworkFaults()
        self._event_queue.run_for(self._lengths.recovery_s)

        running = self._running()
        for viewer in running:
            for problem in (*self._disagreements(viewer), *differences(viewer, running)):
                self._expect(False, f"{viewer.name}: {problem}")
            self._invariants.check_final_state(viewer, self._network)

        for name in self._gone:
            seen = {(member.state, member.epoch) for viewer in running if (member := viewer.membership.member(name))}
            self._expect(len(seen) <= 1, f"{name} is gone, and seen differently: {seen}")

    # --- faults and journal changes ------------------------------------------------------------------------------

    def _start(self, name: str, *, at: float = 0.0, ip: bytes | None = None) -> None:
        if name in self._gone:
            return

        self._epoch += 1000  # an epoch is a process's start time in ms; simulate starts one second apart
        if ip is None:
            self._host += 1
            ip = ip_of(self._host)

        epoch = self._epoch
        host_ip = ip
        others = [self._seed_of(process) for process in self._running() if process.name != name]
        seeds = self._random.sample(others, min(len(others), 3))

        def start() -> None:
            parameters = Start(name, epoch, host_ip, seeds, self._remembered.get(name, ()))
            process = Process(
                parameters, self._kind, self._network, self._random, self._on_notice, self._on_event,
                ring_entries=self._ring_entries,
            )  # fmt: skip
            self._processes[name] = process
            self._invariants.on_start(process)
            process.begin()

        if at:
            seeds = [f"{dotted(ip_of(1))}:{GOSSIP_PORT if self._is_gossip else MESH_PORT}"]  # join via the first node
            self._event_queue.after(at, start)
        else:
            start()

    def _seed_of(self, process: Process) -> str:
        return f"{dotted(process.ip)}:{GOSSIP_PORT}" if self._is_gossip else process.address

    def _running(self) -> list[Process]:
        return [process for process in self._processes.values() if process.running]

    def _pick_process(self) -> Process | None:
        running = [process for process in self._running() if not process.is_stopped and not process.leaving]
        return self._random.choice(running) if running else None

    def _pick_removable(self, *, for_good: bool = False) -> Process | None:
        """Pick a random process to crash or to leave the cluster, or return None if too few would remain running."""
        others = len(self._running())
        enough = others >= 3 and (not for_good or others > 1 + self.report.nodes // 2)
        return self._pick_process() if enough else None

    def _change(self, *, probe: bool = False) -> None:
        process = self._pick_process()
        if process is None:
            return

        held = list(process.journal.holdings.items())
        if held and not probe and self._random.random() < 0.45:
            key, record = self._random.choice(held)
            process.journal.evict(key, self._random.choice([t for i, t in enumerate(TIERS) if record.tiers >> i & 1]))
        elif held and self._random.random() < 0.2:
            key, record = self._random.choice(held)
            process.journal.admit(key, NAMESPACE, 4096, self._random.choice(TIERS))
        else:
            key = bytes([self._random.randrange(4)]) + self._random.randbytes(31)
            if probe:
                others = {other.name for other in self._running() if other is not process}
                self._probes.append(_Probe(process.name, key, self._event_queue.now, others))
            process.journal.admit(key, NAMESPACE, 4096, self._random.choice(TIERS))

    def _burst(self) -> None:
        for _ in range(self._random.randrange(10, 60)):
            self._change()

    def _crash(self) -> None:
        """Crash a random process, and restart it later with no cached chunks, at the same address or a new one."""
        process = self._pick_removable()
        if process is None:
            return
        self._end(process)
        away_s = self._random.choice((0.05, 1.0, 6.0))
        self._excuse(process.name, away_s)
        ip = process.ip if self._random.random() < 0.5 else None
        self._event_queue.after(away_s, self._start_again, process.name, ip)

    def _end(self, process: Process) -> None:
        """Crash `process`. Choose at random whether its peer list is saved for a restart, and its host powered off."""
        if self._random.random() < 0.5:
            self._remembered[process.name] = tuple(process.remembered)
        process.crash(host_up=not self._is_gossip or self._random.random() < 0.7)

    def _start_again(self, name: str, ip: bytes | None) -> None:
        if not self._processes[name].running:
            self._start(name, ip=ip)

    def _crash_for_good(self) -> None:
        process = self._pick_removable(for_good=True)
        if process is not None:
            self._end(process)
            self._excuse(process.name, 1000.0)
            self._gone[process.name] = MemberState.FAILED

    def _leave(self) -> None:
        process = self._pick_removable()
        if process is not None:
            self._begin_leave(process)
            self._excuse(process.name, 3.0 + self._lengths.leave_s)
            self._event_queue.after(3.0 + self._lengths.leave_s / 3, self._start_again, process.name, None)

    def _retire(self) -> None:
        process = self._pick_removable(for_good=True)
        if process is not None and self._can_announce(process):
            self._gone[process.name] = MemberState.LEFT
            self._begin_leave(process)
            self._excuse(process.name, 1000.0)

    def _can_announce(self, process: Process) -> bool:
        """Whether `process` could gossip its departure or its new address to the cluster.

        That requires at least two live peers, and no network partition.
        """
        peers = [other.name for other in self._running() if other is not process and not other.is_stopped]
        known = [name for name in peers if (m := process.membership.member(name)) and m.state is MemberState.ALIVE]
        return len(known) >= 2 and not self._network.cut

    def _begin_leave(self, process: Process) -> None:
        process.leave()
        if not self._is_gossip:
            process.crash()
        self._event_queue.after(self._lengths.leave_s, self._must_have_left, process)

    def _must_have_left(self, process: Process) -> None:
        self._expect(not process.running or process.is_stopped, f"{process.name} left, and never said that it had")

    def _join(self) -> None:
        if len(self._processes) < GROWTH * self.report.nodes:
            name = f"n{len(self._processes)}"
            self._excuse(name, 5.0)
            self._start(name)

    def _stop(self) -> None:
        process = self._pick_process()
        if process is None:
            return
        for_s = self._random.choice((1.0, 3.0, 6.0, 15.0) if self._is_gossip else (1.0, 3.0, 6.0))
        process.stop()
        self._excuse(process.name, for_s)
        self._event_queue.after(for_s, process.resume)

    def _move(self) -> None:
        """Change the IP address of a running process.

        Its peers must be able to learn of the change: if all nodes moved unnoticed, they could not find each other.
        """
        process = self._pick_process()
        if process is not None and self._can_announce(process):
            self._host += 1
            process.move(ip_of(self._host), self._random.random())
            self._excuse(process.name, 1.0)

    def _slow(self) -> None:
        process = self._pick_process()
        if process is not None:
            for_s = self._random.uniform(3.0, 10.0)
            self._excuse(process.name, for_s + 1.5)
            be_slow(process, self._event_queue, self._random, for_s)

    def _cut(self) -> None:
        source = self._pick_process()
        other = self._pick_process()
        if source is None or other is None or source is other:
            return

        link = (source.ip, other.ip)
        for_s = self._random.uniform(1.0, 6.0)
        self._network.cut.add(link)
        for pair in (f"{source.name}>{other.name}", f"{other.name}>{source.name}"):
            self._excuse(pair, for_s)
        self._event_queue.after(for_s, self._network.cut.discard, link)

    def _split(self) -> None:
        """Partition the cluster into two random groups for 1 to 20 s."""
        running = self._running()
        self._random.shuffle(running)
        count = self._random.randrange(1, len(running)) if len(running) > 1 else 0
        group = [p.ip for p in running[:count]]
        others = [p.ip for p in running[count:]]

        before = set(self._network.cut)
        self._network.split(group, others)
        new = self._network.cut - before
        for_s = self._random.uniform(1.0, 20.0)
        for process in running:
            self._excuse(process.name, for_s)
        self._event_queue.after(for_s, self._network.cut.difference_update, new)

    def _excuse(self, what: str, for_s: float) -> None:
        until = self._event_queue.now + for_s + self._lengths.excuse_s
        self._excused_until[what] = max(until, self._excused_until.get(what, 0.0))

    # --- observations and checks ---------------------------------------------------------------------------------

    def _on_notice(self, viewer: Node, event: object) -> None:
        for call in self.on_notice:
            call(viewer, event)

    def _count_failures(self, viewer: Node, event: object) -> None:
        if isinstance(event, MemberFailed):
            now = self._event_queue.now
            name = event.member.name
            excuses = (self._excused_until.get(name, 0.0), self._excused_until.get(f"{viewer.name}>{name}", 0.0))
            if max(excuses) < now:
                self.report.false_failures += 1

    def _on_event(self, viewer: Process) -> None:
        self._invariants.on_event(viewer)
        for probe in list(self._probes):
            if viewer.name in probe.waiting and viewer.map.has(probe.owner, probe.key):
                probe.waiting.discard(viewer.name)
                if not probe.waiting:
                    self.report.delays_s.append(self._event_queue.now - probe.at)
                    self._probes.remove(probe)

    def _expect(self, holds: bool, problem: str) -> None:
        if not holds:
            self.report.problems.append(problem)

    def _has_converged(self) -> bool:
        names = set(self._processes)
        live_states = (MemberState.ALIVE, MemberState.SUSPECT)
        return all(
            {member.name for member in process.membership.members() if member.state in live_states}
            == names - {process.name}
            for process in self._processes.values()
        )

    def _disagreements(self, viewer: Process) -> list[str]:
        """List the differences between `viewer`'s membership and the processes' true states."""
        problems = []
        for owner in self._processes.values():
            if owner is viewer:
                continue
            member = viewer.membership.member(owner.name)
            if not owner.running and owner.name not in self._gone:
                problems.append(f"{owner.name} did not come back")
            elif member is None:
                if owner.running:  # `viewer` need not know a node that has exited, as it may have started later
                    problems.append(f"does not know {owner.name}")
            elif owner.running:
                if member.state is not MemberState.ALIVE:
                    problems.append(f"sees {owner.name} {member.state}")
                if (member.epoch, member.address) != (owner.epoch, owner.address):
                    problems.append(f"sees the start {member.epoch} of {owner.name} at {member.address}: it is "
                                    f"{owner.epoch} at {owner.address}")  # fmt: skip
            elif member.epoch == owner.epoch and member.state is not self._gone[owner.name]:
                problems.append(f"sees {owner.name} {member.state}, not {self._gone[owner.name]}")
            elif member.state not in (MemberState.FAILED, MemberState.LEFT):
                problems.append(f"sees {owner.name} {member.state}: it is gone")
        return problems
