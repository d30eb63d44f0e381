"""The invariants that are checked during a simulated fault scenario, and the final checks of each process.

At all times, in every process:
    a member's epoch (its process generation) never decreases: delayed messages from before a restart are ignored
    a higher epoch immediately removes that member's old chunks from the cluster index
    the incarnation that the process gossips for one epoch of a member never decreases
    no name conflict is reported, because a scenario runs one process per name at a time
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvmesh.discovery.gossip.membership import GossipMembership
from kvmesh.discovery.gossip.meta import NodeMeta, decode_meta
from kvmesh.discovery.gossip.swim.context import RUMOURS_MAX
from kvmesh.discovery.gossip.wire.messages import Alive, Dead, Message, Suspect
from kvmesh.discovery.membership import Conflict, MemberChanged, MemberJoined
from tests.sim.event_queue import EventQueue
from tests.sim.network import Network
from tests.sim.process import Node, Process

TIMERS_PER_NODE_MAX = 20
PACKET_BYTES_MAX = 1400
"""The packet size limit of memberlist's profiles."""


class Invariants:
    """Checks that epochs and incarnations never decrease, no names conflict, and a restart clears a node's chunks.

    An epoch is a node's process generation. Violations are reported by calling `expect(False, description)`.
    """

    def __init__(self, event_queue: EventQueue, expect: Callable[[bool, str], None]) -> None:
        self._event_queue = event_queue
        self._expect = expect
        self._epochs: dict[Node, dict[str, int]] = {}
        self._gossiped: dict[Node, dict[str, tuple[int, int]]] = {}
        """By sender and member: the highest (process generation, SWIM incarnation) that the sender has gossiped."""
        self._to_check: list[str] = []
        """The members that just joined or changed. `on_event` checks the cluster index for their pre-restart chunks."""

    def on_start(self, node: Node) -> None:
        """Begin tracking the members' process generations and incarnations that a new process sees and gossips."""
        self._epochs[node] = {}
        self._gossiped[node] = {}

    def on_notice(self, viewer: Node, event: object) -> None:
        """Report a violation if `event` is a node name conflict, or lowers a member's epoch (process generation)."""
        if isinstance(event, Conflict):
            self._report(f"{viewer.name} saw a conflict of names: {event}")
        elif isinstance(event, (MemberJoined, MemberChanged)):
            name = event.member.name
            epoch = event.member.epoch
            epochs = self._epochs[viewer]
            if epoch < epochs.get(name, 0):
                self._report(f"{viewer.name} went back from epoch {epochs[name]} of {name} to {epoch}")
            epochs[name] = max(epoch, epochs.get(name, 0))
            self._to_check.append(name)

    def on_event(self, viewer: Process) -> None:
        """Check that `viewer`'s cluster index has dropped the old chunks of any member that it just saw restart."""
        while self._to_check:
            name = self._to_check.pop()
            if viewer.leaving:  # a leaving process has stopped updating its cluster index
                continue
            table = viewer.map.replica(name)
            epoch = self._epochs[viewer].get(name, 0)
            if table is not None and table.epoch < epoch and len(table.holdings):
                self._report(f"{viewer.name} keeps {len(table.holdings)} chunks of epoch {table.epoch} of {name}: "
                             f"it is at {epoch}")  # fmt: skip

    def on_packet(self, sender: Node, messages: Iterable[Message]) -> None:
        """Check that no alive, suspect or dead message is older than `sender`'s earlier gossip about that member."""
        gossiped = self._gossiped[sender]
        for message in messages:
            if isinstance(message, (Alive, Suspect, Dead)):
                name = message.node
                before = gossiped.get(name, (0, 0))
                epoch = before[0] if not isinstance(message, Alive) else _epoch(message)
                if (epoch, message.incarnation) < before:
                    self._report(
                        f"{sender.name} went back from epoch {before[0]}, incarnation {before[1]} of {name} to "
                        f"{type(message).__name__} {epoch}, {message.incarnation}"
                    )
                gossiped[name] = max(before, (epoch, message.incarnation))

    def check_final_state(self, process: Process, network: Network) -> None:
        """Check that no packet was oversized or undecodable, and that `process` still has a timer set.

        Also check that the process has not accumulated timers, broadcasts, indirect pings or push/pulls.
        """
        self._expect(network.largest_packet_bytes <= PACKET_BYTES_MAX, f"{network.largest_packet_bytes} B in a packet")
        unreadable = network.unreadable + (network.wire.left_out if network.wire is not None else 0)
        self._expect(unreadable == 0, f"{unreadable} packets and messages could not be read")
        self._expect(not process.tokens, f"{process.name} left push/pulls without an answer: {len(process.tokens)}")
        self._expect(not process.lacks_timer, f"{process.name} asked for no further tick")

        membership = process.membership
        if isinstance(membership, GossipMembership):
            swim = membership.swim
            nodes = len(swim.table)
            timers = len(swim._context.timers._heap)
            self._expect(timers <= TIMERS_PER_NODE_MAX * nodes, f"{process.name} has {timers} timers")
            self._expect(swim.rumours <= RUMOURS_MAX, f"{process.name} has {swim.rumours} rumours")
            self._expect(len(swim._prober._relays) <= nodes, f"{process.name} has {len(swim._prober._relays)} relays")
            self._expect(len(swim._push_pull._pending) <= 4, f"{process.name} has exchanges without an end")

    def _report(self, problem: str) -> None:
        self._expect(False, f"{problem} (at {self._event_queue.now:.3f})")


def _epoch(message: Alive) -> int:
    meta = decode_meta(message.meta)
    assert isinstance(meta, NodeMeta)
    return meta.epoch


def differences(viewer: Process, running: list[Process]) -> list[str]:
    """List the differences between `viewer`'s cluster index and the chunks that the other running processes hold."""
    problems = []
    for owner in running:
        if owner is viewer:
            continue
        table = viewer.map.replica(owner.name)
        if table is None:
            problems.append(f"has no table of {owner.name}")
            continue
        truth = dict(owner.journal.holdings.items())
        seen = dict(table.holdings.items())
        if truth != seen:
            phantoms = len(seen.keys() - truth.keys())
            missing = len(truth.keys() - seen.keys())
            problems.append(f"of {owner.name}: {phantoms} phantom, {missing} missing chunks")
        elif table.holdings.fingerprint != owner.journal.holdings.fingerprint:
            problems.append(f"of {owner.name}: equal chunks, another fingerprint")
        elif not table.synced:
            problems.append(f"of {owner.name}: equal, but not known to be")

    if viewer.map.entries != sum(len(p.journal.holdings) for p in running if p is not viewer):
        problems.append("counts another number of entries than there are")
    return problems
