"""Measures how long membership and the nodes' chunk indexes take to converge after a network partition heals."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from kvmesh.discovery.gossip.swim.profile import Profile
from kvmesh.discovery.membership import MemberState
from tests.sim.event_queue import EventQueue
from tests.sim.invariants import differences
from tests.sim.kinds import gossip_kind
from tests.sim.network import Network, NetworkFaults
from tests.sim.process import GOSSIP_PORT, Process, Start, dotted, ip_of

NAMESPACE = bytes(range(16))
CHUNKS = 20
CHANGES_PER_S = 5.0
NEVER_S = float("inf")
WATCH_S = 300.0


@dataclass
class Healed:
    """Recovery times, measured from the end of the partition."""

    alive_s: float
    """The time until every node sees all others as alive."""
    equal_s: float
    """The time until all nodes see each other as alive, and every node's index lists exactly its peers' chunks."""
    split_seen: bool
    """Whether, by the end of the partition, every node had declared all nodes on the other side failed."""


def split_and_heal(size: int, profile: Profile, *, seed: int, for_s: float, loss: float = 0.0) -> Healed:
    """Partition a cluster into halves for `for_s` while its nodes keep adding chunks, then time the recovery."""
    random = Random(seed)
    event_queue = EventQueue()
    network = Network(event_queue, random, NetworkFaults())
    kind = gossip_kind(profile)

    processes: list[Process] = []
    for number in range(1, size + 1):
        seeds = [f"{dotted(ip_of(1))}:{GOSSIP_PORT}"] if number > 1 else []
        start = Start(f"n{number}", number, ip_of(number), seeds)
        process = Process(start, kind, network, random, _ignore, _ignore, ring_entries=1024)
        processes.append(process)
        process.begin()
        event_queue.run_for(0.02)
        for _ in range(CHUNKS):
            process.journal.admit(random.randbytes(32), NAMESPACE, 4096, "ram")
    assert event_queue.run_until_true(lambda: _all_alive(processes) and _all_equal(processes), within_s=120.0)

    network.faults.loss = loss
    half = size // 2
    group = processes[:half]
    others = processes[half:]
    network.split([process.ip for process in group], [process.ip for process in others])
    end = event_queue.now + for_s
    while event_queue.now < end:
        event_queue.run_for(random.expovariate(CHANGES_PER_S))
        random.choice(processes).journal.admit(random.randbytes(32), NAMESPACE, 4096, "ram")

    names = {process.name for process in group}
    seen = all(
        member.state is MemberState.FAILED
        for process in processes
        for member in process.membership.members()
        if (member.name in names) != (process.name in names)
    )

    network.cut.clear()
    healed_at = event_queue.now
    alive_s = equal_s = NEVER_S
    while event_queue.now < healed_at + WATCH_S and equal_s == NEVER_S:
        event_queue.run_for(0.1)
        if alive_s == NEVER_S and _all_alive(processes):
            alive_s = event_queue.now - healed_at
        if alive_s < NEVER_S and _all_equal(processes):
            equal_s = event_queue.now - healed_at
    return Healed(alive_s, equal_s, seen)


def _ignore(*_: object) -> None:
    pass


def _all_alive(processes: list[Process]) -> bool:
    return all(
        sum(member.state is MemberState.ALIVE for member in process.membership.members()) == len(processes) - 1
        for process in processes
    )


def _all_equal(processes: list[Process]) -> bool:
    return not any(differences(process, processes) for process in processes)
