"""Runs a `ReadPlan`, which splits a fetch among peers, against simulated peers: deterministically, in virtual time.

A peer serves one chunk at a time at `bytes_per_s`, round-robin over its open reads. Each message takes half a round
trip.
"""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from kvmesh.agent.fetch.events import (
    Action,
    ChunkFailed,
    ChunksReceived,
    CommitChunks,
    Event,
    FailChunks,
    FetchStarted,
    FinishFetch,
    Holder,
    ReadFinished,
    SetTimer,
    StartRead,
    StopRead,
    TimerFired,
)
from kvmesh.agent.fetch.plan import ReadPlan
from kvmesh.protocol.reasons import Reason

MIB = 1 << 20


@dataclass
class SimHolder:
    """A simulated peer that serves chunks at `bytes_per_s`. `estimate` is the bandwidth that the read plan assumes."""

    bytes_per_s: float
    rtt_s: float = 0.001
    estimate: float | None = None
    spans: tuple[range, ...] | None = None
    """The ranges of chunk indexes that the peer advertises. None means all chunks of the fetch."""
    not_held: frozenset[int] = frozenset()
    """The chunks that the peer advertises but does not hold."""
    dies_at: float = float("inf")
    """The simulated time, in seconds, from which reads from this peer fail."""
    stalls_at: float = float("inf")
    """The simulated time, in seconds, from which this peer stops sending without reporting an error."""
    jitter: Sequence[float] = (1.0,)
    """Multipliers for the transfer times of successive chunks, used cyclically."""
    open: dict[int, list[int]] = field(default_factory=dict)
    serving: bool = False
    served: int = 0


class PlanSimulation:
    """A discrete-event simulation of one fetch, in which a `ReadPlan` schedules chunk reads from simulated peers."""

    def __init__(
        self,
        chunks: int,
        holders: Sequence[SimHolder],
        *,
        deadline: float = 60.0,
        size: int = MIB,
        plan: ReadPlan | None = None,
    ) -> None:
        """By default, `plan` is a `ReadPlan` that assumes each peer's `estimate` as its bandwidth."""
        self.now = 0.0
        self.chunks = chunks
        self.size = size
        self.holders = holders
        self.deadline = deadline

        everything = (range(chunks),)
        self.plan = plan or ReadPlan(
            chunks,
            size,
            [
                Holder(everything if holder.spans is None else holder.spans, holder.estimate, holder.rtt_s)
                for holder in holders
            ],
            deadline,
        )

        self.starts: list[tuple[float, StartRead]] = []
        self.cancels: list[tuple[float, StopRead]] = []
        self.commits: dict[int, float] = {}
        self.lost: dict[int, Reason] = {}
        self.failures: Counter[int] = Counter()
        """For each chunk, the number of reads that failed to deliver it."""
        self.stopped: Counter[int] = Counter()
        """For each chunk, the number of reads that the plan cancelled before delivery. Included in `failures`."""
        self.finished_at = -1.0
        self.on_start: Callable[[StartRead], None] = lambda _start: None
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._reads: dict[int, tuple[int, set[int]]] = {}
        self._wake_number = 0

    @property
    def prefix_times(self) -> list[float]:
        """For each chunk, the simulated time by which it and all earlier chunks had arrived."""
        return list(itertools.accumulate((self.commits[chunk] for chunk in range(self.chunks)), max))

    def run(self) -> PlanSimulation:
        self.handle(FetchStarted())
        while self.finished_at < 0:
            assert self._queue, "the plan waits for something that will never come"
            self.now, _, call = heapq.heappop(self._queue)
            call()
        return self

    def handle(self, event: Event) -> None:
        for action in self.plan.handle(event, self.now):
            self._do(action)

    def _at(self, when: float, call: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (max(when, self.now), next(self._numbers), call))

    def _do(self, action: Action) -> None:
        assert self.finished_at < 0, "nothing follows FinishFetch"
        match action:
            case StartRead():
                self._start(action)
            case CommitChunks(read, chunks):
                assert chunks
                assert read in self._reads
                for chunk in chunks:
                    assert chunk not in self.commits
                    assert chunk not in self.lost
                    self.commits[chunk] = self.now
            case StopRead(read):
                self.cancels.append((self.now, action))
                holder, pending = self._reads.pop(read)
                for counter in (self.failures, self.stopped):
                    counter.update(chunk for chunk in pending if chunk not in self.commits)
                self._at(self.now + self.holders[holder].rtt_s / 2, lambda: self._stop(holder, read))
            case FailChunks(chunks, reason):
                assert chunks
                for chunk in chunks:
                    assert chunk not in self.lost
                    assert chunk not in self.commits
                    self.lost[chunk] = reason
            case SetTimer(at):
                self._wake_number = number = next(self._numbers)
                self._at(at, lambda: self._wake(number))
            case FinishFetch():
                self.finished_at = self.now

    def _start(self, action: StartRead) -> None:
        assert action.chunks
        self.starts.append((self.now, action))
        self._reads[action.read] = (action.holder, set(action.chunks))
        holder = self.holders[action.holder]
        self._at(self.now + holder.rtt_s / 2, lambda: self._arrive(action))
        self._at(max(holder.dies_at, self.now) + holder.rtt_s, lambda: self._end(action.read))
        self.on_start(action)

    def _wake(self, number: int) -> None:
        if number == self._wake_number:
            self.handle(TimerFired())

    def _arrive(self, action: StartRead) -> None:
        holder = self.holders[action.holder]
        holder.open[action.read] = list(action.chunks)
        self._serve(holder)

    def _stop(self, holder: int, read: int) -> None:
        self.holders[holder].open.pop(read, None)

    def _serve(self, holder: SimHolder) -> None:
        if holder.serving or not holder.open or self.now >= min(holder.dies_at, holder.stalls_at):
            return

        holder.serving = True
        read, chunks = next(iter(holder.open.items()))
        chunk = chunks.pop(0)
        del holder.open[read]
        if chunks:
            holder.open[read] = chunks  # requeue the read at the end, for round-robin order

        missing = chunk in holder.not_held
        took_s = 0.0 if missing else self.size / holder.bytes_per_s * holder.jitter[holder.served % len(holder.jitter)]
        holder.served += not missing
        self._at(self.now + took_s, lambda: self._served(holder, read, chunk, missing))

    def _served(self, holder: SimHolder, read: int, chunk: int, missing: bool) -> None:
        holder.serving = False
        if self.now < min(holder.dies_at, holder.stalls_at):
            event = ChunkFailed(read, chunk) if missing else ChunksReceived(read, [chunk])
            self._at(self.now + holder.rtt_s / 2, lambda: self._deliver(event))
            self._serve(holder)

    def _deliver(self, event: ChunksReceived | ChunkFailed) -> None:
        if event.read in self._reads:
            chunks = (event.chunk,) if isinstance(event, ChunkFailed) else event.chunks
            self._reads[event.read][1].difference_update(chunks)
            self.failures.update(chunks if isinstance(event, ChunkFailed) else ())
        self.handle(event)

    def _end(self, read: int) -> None:
        if read in self._reads:
            self.failures.update(self._reads[read][1])
            self.handle(ReadFinished(read))
            self._reads.pop(read, None)
