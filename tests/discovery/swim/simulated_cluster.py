"""A SWIM cluster in virtual time, whose messages a test can drop, duplicate, delay and reorder."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from kvmesh.discovery.events import NEVER, Event, Notify, SetTimer, Started, Stopping, TimerFired
from kvmesh.discovery.gossip.swim.events import (
    AnswerPushPull,
    LeaveFinished,
    PacketReceived,
    PushPullAnswered,
    PushPullReceived,
    RefusePushPull,
    ResolveSeed,
    SaveMembers,
    SeedResolved,
    SendPacket,
    SendStreamPing,
    StartPushPull,
    StreamFailed,
    StreamPingAnswered,
)
from kvmesh.discovery.gossip.swim.machine import Swim
from kvmesh.discovery.gossip.swim.profile import Profile
from kvmesh.discovery.gossip.wire.messages import VERSIONS, Alive, Endpoint
from tests.discovery.swim.support import RecordingApp, at

DELAY_S = 0.002
"""The one-way network delay of every message while `SimulatedCluster.calm` delivers messages in order."""


@dataclass(eq=False)
class Process:
    """One simulated process of a SWIM node, from its start until it crashes or leaves the cluster."""

    name: str
    endpoint: Endpoint
    start: int
    swim: Swim
    wake_at: float = NEVER
    state: str = "runs"
    """The process's lifecycle state: "runs", "is paused", "crashed" or "departed" (left gracefully)."""
    tokens: dict[int, Callable[[Event | None], None]] = field(default_factory=dict)
    """Callbacks that respond to pending inbound push/pulls, by request token. Passing None fails the TCP stream."""
    waiting: list[Event] = field(default_factory=list)
    """The events that arrived while the process was paused."""


@dataclass(eq=False)
class InFlight:
    """A message in flight, with callbacks for its delivery and for its loss."""

    arrive: Callable[[], None]
    lose: Callable[[], None] = lambda: None
    due_at: float = 0.0


class SimulatedCluster:
    """SWIM nodes named ``n1``, ``n2``, … and the messages in flight between them."""

    def __init__(self, size: int, profile: Profile, seed: int) -> None:
        self.profile = profile
        self.random = Random(seed)
        self.now = 100.0
        self.names = [f"n{number}" for number in range(1, size + 1)]
        self.processes: dict[str, Process] = {}
        self.flight: list[InFlight] = []
        self.cut_off: set[str] = set()
        """The names of the nodes that are partitioned from all others."""
        self._starts = 0
        for name in self.names:
            self.start(name, elsewhere=False, incarnation=1)

    # --- processes ------------------------------------------------------------------------------------------------

    def start(self, name: str, *, elsewhere: bool, incarnation: int) -> None:
        """Start a process for a node that is down. With `elsewhere`, the node uses its alternate IP address."""
        self._starts += 1
        number = int(name[1:]) + (100 if elsewhere else 0)
        own = Alive(incarnation, name, at(number).ip, at(number).port, b"%d" % self._starts, VERSIONS)
        random = Random(self.random.random())
        swim = Swim(own, RecordingApp(), profile=self.profile, random=random, seeds=self.names)
        self.processes[name] = Process(name, at(number), self._starts, swim)
        self.feed(self.processes[name], Started())

    def running(self) -> list[Process]:
        return [process for process in self.processes.values() if process.state == "runs"]

    def feed(self, process: Process, event: Event) -> None:
        """Pass an event to a process's SWIM state machine, and perform the resulting actions.

        Asserts that the next timer is scheduled and that no member's incarnation has decreased. A paused process queues
        all events except timer events.
        """
        if process.state == "is paused" and not isinstance(event, TimerFired):
            process.waiting.append(event)
        if process.state != "runs":
            return

        if process.wake_at <= self.now:
            process.wake_at = NEVER
        before = {node.name: node.incarnation for node in process.swim.table}
        actions = process.swim.handle(event, self.now)
        for action in actions:
            if isinstance(action, SetTimer):
                process.wake_at = action.at

        assert process.wake_at == process.swim._context.timers.next_at(), "a timer without an alarm"
        assert all(node.incarnation >= before.get(node.name, 0) for node in process.swim.table)
        for action in actions:
            self._perform(process, action)

    def tick(self, process: Process) -> None:
        self.feed(process, TimerFired())

    # --- actions --------------------------------------------------------------------------------------------------

    def _perform(self, process: Process, action: object) -> None:
        match action:
            case SendPacket(target, messages):
                assert target != process.endpoint, "a packet to itself"
                assert messages
                self._send(
                    lambda: self._deliver(target, PacketReceived(process.endpoint, messages)),
                    between=(process.endpoint, target),
                )
            case StartPushPull(number, target, state, _):
                assert target != process.endpoint, "an exchange with itself"
                failed = StreamFailed(number, f"{target.ip.hex('.')}: nobody is there")
                self._send(
                    lambda: self._pull(process, target, state, number),
                    lambda: self.feed(process, failed),
                    between=(process.endpoint, target),
                )
            case SendStreamPing(number, target, ping):
                self._send(
                    lambda: self._stream_ping(process, target, ping.node, number),
                    lambda: self.feed(process, StreamFailed(number, "lost")),
                    between=(process.endpoint, target),
                )
            case AnswerPushPull(token, state):
                process.tokens.pop(token)(PushPullAnswered(0, state))
            case RefusePushPull(token):
                process.tokens.pop(token)(None)
            case ResolveSeed(seed):
                endpoints = (self.processes[seed].endpoint,) if seed in self.processes else ()
                self._send(
                    lambda: self.feed(process, SeedResolved(seed, endpoints)),
                    lambda: self.feed(process, SeedResolved(seed, (), "the name service does not answer")),
                )
            case LeaveFinished():
                process.state = "departed"
            case _:
                assert isinstance(action, SetTimer | SaveMembers | Notify)

    def _send(
        self,
        arrive: Callable[[], None],
        lose: Callable[[], None] = lambda: None,
        between: tuple[Endpoint, ...] = (),
    ) -> None:
        is_cut = any(f"n{end.ip[3] % 100}" in self.cut_off for end in between)
        self.flight.append(InFlight(lose if is_cut else arrive, lose, self.now + DELAY_S))

    def _running_at(self, target: Endpoint) -> Process | None:
        return next((process for process in self.running() if process.endpoint == target), None)

    def _deliver(self, target: Endpoint, event: Event) -> None:
        for process in list(self.processes.values()):
            if process.endpoint == target:
                self.feed(process, event)  # a paused process queues the event

    def _pull(self, requester: Process, target: Endpoint, state: object, number: int) -> None:
        process = self._running_at(target)
        if process is None:
            self._send(lambda: self.feed(requester, StreamFailed(number, "refused")))
            return

        def answer(event: Event | None) -> None:
            failed = StreamFailed(number, "no answer")
            result = PushPullAnswered(number, event.state) if isinstance(event, PushPullAnswered) else failed
            self._send(lambda: self.feed(requester, result), lambda: self.feed(requester, failed))

        token = len(process.tokens)
        process.tokens[token] = answer
        self.feed(process, PushPullReceived(token, requester.endpoint, state))  # type: ignore[arg-type]
        assert token not in process.tokens, "a peer that waits for ever"

    def _stream_ping(self, requester: Process, target: Endpoint, name: str, number: int) -> None:
        process = self._running_at(target)
        is_target = process is not None and process.name == name
        event: Event = StreamPingAnswered(number) if is_target else StreamFailed(number, "nobody is there")
        self._send(lambda: self.feed(requester, event))

    # --- time and the network -------------------------------------------------------------------------------------

    def take(self, index: int, *, keep: bool = False) -> InFlight | None:
        """Remove and return a message in flight; `index` wraps around. With `keep`, a duplicate stays in flight."""
        if not self.flight:
            return None
        index %= len(self.flight)
        return self.flight[index] if keep else self.flight.pop(index)

    def pass_time(self, seconds: float) -> None:
        """Advance time and fire timers, but deliver no messages."""
        until = self.now + seconds
        while (timer_at := min((process.wake_at for process in self.running()), default=NEVER)) <= until:
            self.now = max(self.now, timer_at)
            for process in self.running():
                if process.wake_at <= self.now:
                    self.tick(process)
        self.now = until

    def calm(self, seconds: float, *, loss: float = 0.0) -> None:
        """Advance time, fire timers and deliver messages in order, dropping each with probability `loss`."""
        until = self.now + seconds
        for message in self.flight:
            message.due_at = min(message.due_at, self.now)

        while True:
            timer_at = min((process.wake_at for process in self.running()), default=NEVER)
            arrival_at = self.flight[0].due_at if self.flight else NEVER
            if min(timer_at, arrival_at) > until:
                break
            self.now = max(self.now, min(timer_at, arrival_at))
            if arrival_at <= timer_at:
                message = self.flight.pop(0)
                (message.lose if loss and self.random.random() < loss else message.arrive)()
            else:
                for process in self.running():
                    if process.wake_at <= self.now:
                        self.tick(process)
        self.now = until

    def stop(self, process: Process) -> None:
        """Begin a graceful leave."""
        self.feed(process, Stopping())

    def resume(self, process: Process) -> None:
        """Resume a paused process: fire its overdue timer, then deliver its queued events."""
        process.state = "runs"
        if process.wake_at <= self.now:
            self.tick(process)
        waiting, process.waiting = process.waiting, []
        for event in waiting:
            self.feed(process, event)

    # --- convergence ----------------------------------------------------------------------------------------------

    def disagreements(self) -> list[str]:
        """List where the running nodes' membership views differ from the processes' real states or from each other."""
        found = []
        running = self.running()
        for name in self.names:
            subject = self.processes[name]
            views = {viewer.name: viewer.swim.table.get(name) for viewer in running if viewer.name != name}
            if subject.state == "runs":
                own = subject.swim.own
                for other, node in views.items():
                    if node is None or node.alive() != own.alive() or node.state != own.state:
                        found.append(f"{other} takes {name} for {node}")
            else:
                known = [node for node in views.values() if node is not None]
                if any(not node.is_gone for node in known):
                    found.append(f"{name} is gone, and somebody takes it to be there")
                if len({(node.incarnation, node.state) for node in known}) > 1:
                    found.append(f"of {name}, which is gone, there are several views")
        return found
