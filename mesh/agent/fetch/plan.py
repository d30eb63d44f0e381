"""The read plan: from which holders a chain is read, in which reads, and what happens if they do not deliver.

The states of a chunk: *waiting* (no holder was asked) → *asked* (one or more reads have it) → *done*, or *lost* with a
`Reason`. `kvmesh.agent.fetch.shares` decides which holder sends which chunks next. This module handles what goes wrong:

| event | reaction |
|---|---|
| a holder lacks a chunk, or its copy is corrupt | ask another holder, if possible one that is already sending; |
| | ask the first one for further chunks only if no other can send them |
| a read ends early: the holder is dead, or refuses | drop the holder, and ask others for all that it owed |
| the *front* chunk is *late*, and another holder is faster | a *hedge*: ask that one for the first chunks as well |
| a late holder is *slow*: the others would be done sooner | ask it only for chunks that no other can send |
| a relay fails a chunk, or is late | go back to the holders for all that it owed |
| two holders failed a chunk, or no other one has it | the chunk is lost, with those that wait behind it |
| two holders lacked a chunk, and no other one is sending | the chunk is lost, with those that wait behind it |
| there is no room to receive a chunk | the chunk is lost, with those that wait behind it |
| the deadline passes | all chunks that are not done are lost |
| no holder can deliver the front by the deadline | all those are lost at once, since waiting has a cost, too |

A holder *owes* the chunks that were requested from it and have not arrived.
The *front* is the first chunk that is neither done nor lost. Late: a chunk took `PLAN_LATE_FACTOR` times as long as
expected. Slow: a holder needs `PLAN_SLOW_FACTOR` times as long for its remaining chunks as the others would need for
their own and for these. A plan has at most one hedge, and the first holder that delivers a chunk wins. If a chunk is
lost, the later chunks that still wait are lost, too: they are useless without their prefix. Chunks that were already
requested still arrive.

So a plan always ends, at its deadline at the latest, and a chunk is read at most 1 + hedge + relay + failed or
slow holders times.

Sans-IO: events and the time (monotonic seconds) go in, actions come out. It sees neither bytes nor extents, and names
holders by their indexes in its list. The driver is `kvmesh.agent.fetch.driver`; the tests run the plan in virtual time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final

from kvmesh.agent.fetch.events import (
    Action,
    ChunkAlreadyStored,
    ChunkFailed,
    ChunksReceived,
    CommitChunks,
    Event,
    FailChunks,
    FetchStarted,
    FinishFetch,
    Holder,
    ReadEvent,
    ReadFinished,
    Referred,
    ReservationFailed,
    SetTimer,
    StartRead,
    StopRead,
    TimerFired,
)
from kvmesh.agent.fetch.shares import (
    PLAN_FIRST_SHARE_BYTES,
    PLAN_LATE_S_MIN,
    PLAN_SHARE_S_MIN,
    RELAY_FIRST_BYTES,
    RELAY_READS_MAX,
    RELAY_SHARE_BYTES,
    HolderState,
    OpenRead,
    Relay,
    assign_chunks,
)
from kvmesh.base.units import MIB
from kvmesh.cost.price import DEADLINE_OPTIMISM
from kvmesh.protocol.reasons import Reason

FETCH_FAILED_HOLDERS_MAX: Final = 2
"""A chunk is a miss after this many holders have failed to deliver it, which bounds the cost of a stale cluster index.
Exception: a holder that is already sending for this fetch is still tried. Otherwise a chunk that it holds would be a
miss if two other holders had just evicted it."""
PLAN_SLOW_FACTOR: Final = 2
"""A late holder is slow if the others would deliver its remaining chunks this many times sooner."""
PLAN_HEDGE_BYTES_MAX: Final = 4 * MIB
"""The maximum size of a hedged read (at least one chunk). It duplicates only a late read's first pending chunks."""


_WAITING, _ASKED, _DONE, _LOST = range(4)


class ReadPlan:
    """The plan for `chunks` chunks of equal size. `holders`: the preferred ones first, equal ones in random order."""

    def __init__(self, chunks: int, chunk_bytes: int, holders: Sequence[Holder], deadline: float) -> None:
        self._chunk_bytes = chunk_bytes
        self._deadline = deadline
        self._holders = [
            HolderState(index, chunk_bytes, holder.bytes_per_s, holder.rtt_s) for index, holder in enumerate(holders)
        ]

        self._masks = [0] * chunks
        """For each chunk, a bitmask of the holders that may be asked for it."""
        for state, holder in zip(self._holders, holders, strict=True):
            for span in holder.spans:
                for chunk in span[: max(0, chunks - span.start)]:
                    self._masks[chunk] |= state.bit
        self._spares: dict[int, int] = {}
        """Chunk -> bitmask of its fallback holders (slow, or lacked another chunk), asked only if the others fail."""
        self._window: int | None = None
        """The limit on chunks in flight while the query for a relay is unanswered; None: no limit."""
        self._relay: Relay | None = None

        self._states = bytearray(chunks)
        self._askers = bytearray(chunks)
        """For each chunk, the number of open reads that have requested it."""
        self._failures: dict[int, tuple[int, int]] = {}
        """Chunk -> (the number of holders that died or refused, the number that lacked it or had a corrupt copy)."""
        self._waiting = list(range(chunks))
        self._open = chunks
        """How many chunks are neither done nor lost."""
        self._front = 0
        """All chunks before this one are done or lost."""
        self._hole = chunks
        """The index of the first failed chunk. No chunk after it is requested any more."""

        self._reads: dict[int, OpenRead] = {}
        self._next_read = 0
        self._check_from = deadline
        """From this time on, each arrival triggers a check of whether the next chunk can still meet the deadline."""
        self.hedges = 0
        self.reassigned = 0
        """Chunks that were asked for again because a holder was dead or slow, or did not have them."""

    def await_referral(self) -> None:
        """Throttle reads until the query for a relay is answered (the `Referred` event).

        With several holders, the limit is just enough to measure each one's bandwidth.
        """
        each_bytes = RELAY_FIRST_BYTES if len(self._holders) == 1 else PLAN_FIRST_SHARE_BYTES
        self._window = max(1, each_bytes // self._chunk_bytes) * len(self._holders)

    def handle(self, event: Event, now: float) -> list[Action]:
        """The actions that `event` calls for. Events of closed reads, and all events after `FinishFetch`, are
        ignored."""
        if not self._open:
            return []

        actions: list[Action] = []
        match event:
            case ChunksReceived():
                self._take(event, now, actions)
            case TimerFired():
                self._tick(now, actions)
            case FetchStarted():
                self._lose([chunk for chunk, mask in enumerate(self._masks) if not mask], Reason.ABSENT, actions)
                self._fill(now, actions)
                if self._open:
                    self._wake(now, actions)
            case Referred():
                self._refer(event, now, actions)
            case _:
                read = self._reads.get(event.read)
                if read is not None:
                    self._handle_change(event, read, now, actions)

        if not self._open:
            actions += [StopRead(read.id, late=False) for read in self._reads.values()]
            self._reads.clear()
            actions.append(FinishFetch())
        return actions

    # --- received chunks: the fast path ------------------------------------------------------------------------------
    def _take(self, event: ChunksReceived, now: float, actions: list[Action]) -> None:
        read = self._reads.get(event.read)
        if read is None:
            return

        holder = read.holder
        owed = read.owed
        states = self._states
        askers = self._askers
        settled = len(owed)
        received: list[int] = []
        raced: list[int] = []
        for chunk in event.chunks:
            if chunk not in owed:
                continue
            del owed[chunk]
            askers[chunk] -= 1
            # With a hedge, two reads owe the chunk. Only the first to deliver commits it.
            if states[chunk] == _ASKED:
                states[chunk] = _DONE
                received.append(chunk)
                if askers[chunk]:
                    raced.append(chunk)

        settled -= len(owed)
        if not settled:
            return

        holder.settle(now, settled, landed=True)
        if not owed:
            self._close(read)
        if received:
            self._open -= len(received)
            actions.append(CommitChunks(read.id, received))
        # The loser of a race would only take bandwidth from the chunks that are still missing.
        for chunk in raced:
            self._drop_useless(chunk, now, actions)

        if self._waiting and holder.in_flight <= holder.refill_below:
            self._fill(now, actions)
        if now >= self._check_from:
            self._tick(now, actions)

    def _settle(self, read: OpenRead, chunk: int, now: float) -> None:
        """Remove an undelivered chunk from the read's outstanding chunks, and close the read if none remain."""
        del read.owed[chunk]
        self._askers[chunk] -= 1
        read.holder.settle(now)
        if not read.owed:
            self._close(read)

    def _close(self, read: OpenRead) -> None:
        del self._reads[read.id]
        read.holder.reads -= 1

    def _drop_useless(self, chunk: int, now: float, actions: list[Action]) -> None:
        """Cancel the duplicate reads of a chunk that has arrived, unless they cover other chunks still needed."""
        for read in [read for read in self._reads.values() if chunk in read.owed]:
            if all(self._states[other] != _ASKED for other in read.owed):
                self._cancel(read, now, actions, late=not read.hedge)

    # --- what goes wrong ---------------------------------------------------------------------------------------------
    def _handle_change(self, event: ReadEvent, read: OpenRead, now: float, actions: list[Action]) -> None:
        match event:
            # A relay only passes on what it is fetching itself, so after one failure the holders are the safer source.
            case ChunkFailed() | ReadFinished() if self._is_relayed(read):
                self._relay = None
                ended = read if type(event) is ReadFinished else None
                self._take_back(read.holder, now, actions, late=False, ended=ended)
            case ChunkFailed() if event.chunk in read.owed:
                self._settle(read, event.chunk, now)
                self._doubt(read.holder)
                self._ask_again([event.chunk], read.holder, actions, event.reason)
            case ChunkAlreadyStored() if event.chunk in read.owed:
                self._settle(read, event.chunk, now)
                if self._states[event.chunk] == _ASKED:
                    self._states[event.chunk] = _DONE
                    self._open -= 1
            case ReservationFailed():
                for chunk in event.chunks:
                    self._settle(read, chunk, now)
                # A hedge only doubles a read: the first one has its room, and may still deliver.
                if not read.hedge:
                    self._lose(event.chunks, Reason.NO_ROOM, actions)
            case ReadFinished() if now >= self._deadline:
                self._give_up(now, actions)
            case ReadFinished():
                self._leave(read, now, actions)

        if self._open:
            self._fill(now, actions)
            self._wake(now, actions)

    def _leave(self, ended: OpenRead, now: float, actions: list[Action]) -> None:
        """Drop the holder of a read that has ended early, and reassign its outstanding chunks to other holders."""
        ended.holder.failed = True
        owed = self._cancel_all(ended.holder, now, actions, late=False, ended=ended)
        self._ask_again(owed, ended.holder, actions, Reason.HOLDER_GONE)

    def _set_aside(self, holder: HolderState, now: float, actions: list[Action]) -> None:
        """Use a slow holder only for the chunks that no other one has."""
        for chunk in range(self._front, len(self._masks)):
            if any(other is not holder for other in self._others(chunk)):
                self._make_spare(chunk, holder)
        self._take_back(holder, now, actions, late=True, ended=None)

    def _make_spare(self, chunk: int, holder: HolderState) -> None:
        if self._masks[chunk] & holder.bit:
            self._masks[chunk] &= ~holder.bit
            self._spares[chunk] = self._spares.get(chunk, 0) | holder.bit

    def _take_back(
        self, holder: HolderState, now: float, actions: list[Action], *, late: bool, ended: OpenRead | None
    ) -> None:
        """Requeue the outstanding chunks of a slow holder or a relay. This does not count as a failure."""
        owed = set(self._cancel_all(holder, now, actions, late=late, ended=ended))
        again = [chunk for chunk in owed if self._states[chunk] == _ASKED and not self._askers[chunk]]
        for chunk in again:
            self._states[chunk] = _WAITING
        self.reassigned += len(again)
        self._waiting = sorted([*again, *self._waiting])

        lost = [chunk for chunk in again if chunk > self._hole or not any(self._others(chunk))]
        self._lose(lost, Reason.HOLDER_GONE, actions)

    def _cancel_all(
        self, holder: HolderState, now: float, actions: list[Action], *, late: bool, ended: OpenRead | None
    ) -> list[int]:
        """Cancel a holder's reads, and return their outstanding chunks. `ended`: a read that needs no `StopRead`."""
        owed: list[int] = []
        for read in [read for read in self._reads.values() if read.holder is holder]:
            owed += read.owed
            self._cancel(read, now, actions, late=late, stop=read is not ended)
        return owed

    def _cancel(self, read: OpenRead, now: float, actions: list[Action], *, late: bool, stop: bool = True) -> None:
        for chunk in read.owed:
            self._askers[chunk] -= 1
        read.holder.settle(now, len(read.owed))
        read.owed.clear()
        self._close(read)
        if stop:
            actions.append(StopRead(read.id, late))

    def _ask_again(self, chunks: Sequence[int], failed: HolderState, actions: list[Action], why: Reason) -> None:
        """Requeue the chunks that the holder `failed` did not deliver, or fail them if no other holder may be tried."""
        for chunk in chunks:
            self._masks[chunk] &= ~failed.bit

        affected = list(self._spares) if failed.failed else chunks
        for chunk in affected:
            if not any(self._others(chunk)):
                self._masks[chunk] |= self._spares.pop(chunk, 0)

        lost: list[int] = []
        again: list[int] = []
        for chunk in chunks:
            failures, misses = self._failures.get(chunk, (0, 0))
            if why is Reason.HOLDER_GONE:
                failures += 1
            else:  # counted separately: a miss at the holder costs only a round trip
                misses += 1
            self._failures[chunk] = failures, misses

            if self._askers[chunk] or self._states[chunk] != _ASKED:
                continue  # hedged: the duplicate read is still pending, or has delivered the chunk
            if self._retry(chunk, failures, misses):
                again.append(chunk)
            else:
                lost.append(chunk)

        if again:
            self.reassigned += len(again)
            self._waiting = sorted([*again, *self._waiting])
        if failed.failed:  # the chunks that only this holder had
            lost += [chunk for chunk in self._waiting if not any(self._others(chunk))]
        self._lose(lost, why, actions)

    def _retry(self, chunk: int, failures: int, misses: int) -> bool:
        """Mark a failed chunk as waiting for another holder. False if none may be tried."""
        # Prefer holders that are already sending for this plan: the cluster index has been right about them so far.
        sending = sum(
            other.bit for other in self._others(chunk) if not other.doubtful and (other.landed or other.in_flight)
        )
        tried = failures if sending else failures + misses
        if tried >= FETCH_FAILED_HOLDERS_MAX or chunk > self._hole or not any(self._others(chunk)):
            return False

        if sending:
            self._masks[chunk] = sending
        self._states[chunk] = _WAITING
        return True

    def _doubt(self, holder: HolderState) -> None:
        """Demote a holder that lacked a chunk: use it only as a fallback for chunks that other holders also have."""
        if holder.doubtful:
            return
        holder.doubtful = True
        for chunk in self._waiting:
            if any(not other.doubtful for other in self._others(chunk)):
                self._make_spare(chunk, holder)

    def _lose(self, chunks: Sequence[int], reason: Reason, actions: list[Action]) -> None:
        """Fail these chunks, and all not yet requested chunks after the first of them."""
        gone = {chunk for chunk in chunks if self._states[chunk] < _DONE and not self._askers[chunk]}
        if not gone:
            return

        self._hole = min(self._hole, *gone)
        gone.update(chunk for chunk in self._waiting if chunk > self._hole)
        for chunk in gone:
            self._states[chunk] = _LOST

        self._open -= len(gone)
        self._waiting = [chunk for chunk in self._waiting if chunk not in gone]
        actions.append(FailChunks(tuple(sorted(gone)), reason))

    def _others(self, chunk: int) -> Iterator[HolderState]:
        """The holders that may be asked for the chunk."""
        return (holder for holder in self._holders if self._masks[chunk] & holder.bit and not holder.failed)

    # --- assigning chunks --------------------------------------------------------------------------------------------
    def _fill(self, now: float, actions: list[Action]) -> None:
        """Start reads of the waiting chunks, at each holder that is ready for its next batch."""
        if not self._waiting:
            return
        if not self._reads and self._too_late(self._waiting[0], None, now):
            self._give_up(now, actions)
            return

        live = [holder for holder in self._holders if not holder.failed]
        first = 0
        if self._relay is not None:
            first = self._fill_relay(self._relay, now, actions)
        end = None
        if self._window is not None:
            end = max(0, self._window - sum(holder.in_flight for holder in live))

        offered = self._waiting[first:end]
        if offered:
            urgent = offered[0] == self._first_open() and bool(self._reads)
            shares, rest = assign_chunks(offered, self._masks, live, now, self._deadline - now, urgent=urgent)
            self._waiting[first:end] = rest
            for holder, share in shares:
                self._start(holder, share, now, actions)

        self._set_thresholds(live, now)
        if self._waiting and not self._reads:
            self._give_up(now, actions)

    def _set_thresholds(self, live: Sequence[HolderState], now: float) -> None:
        """Set each holder's low-water mark for its next batch, and the time from which arrivals check the deadline."""
        for holder in live:
            # At most half of its outstanding chunks, so that a small batch does not trigger a refill on every arrival.
            holder.refill_below = holder.in_flight // 2
            rate = holder.rate(now) if len(live) > 1 else None
            if rate is not None:
                soon = int(rate * (holder.rtt_s + PLAN_SHARE_S_MIN) / self._chunk_bytes)
                holder.refill_below = min(holder.refill_below, soon)

        self._check_from = self._deadline - max((holder.chunk_s(now) for holder in live), default=0.0)

    def _refer(self, event: Referred, now: float, actions: list[Action]) -> None:
        self._window = None
        if event.chunks:
            state = HolderState(len(self._holders), self._chunk_bytes, None, 0.0)
            self._relay = Relay(state, self._holders[event.holder], event.chunks, event.depth, now)

        for holder in self._holders:
            holder.refill_below = holder.in_flight
        self._fill(now, actions)
        if self._open:
            self._wake(now, actions)

    def _fill_relay(self, relay: Relay, now: float, actions: list[Action]) -> int:
        """Start reads from the relay. Returns the number of leading unrequested chunks still reserved for the relay."""
        left = bisect_left(self._waiting, relay.chunks)
        share_max = max(1, RELAY_SHARE_BYTES // self._chunk_bytes)
        while left and relay.state.reads < RELAY_READS_MAX:
            count = min(left, share_max)
            self._start(relay.state, self._waiting[:count], now, actions)
            del self._waiting[:count]
            left -= count
        relay.state.refill_below = relay.state.in_flight
        return left

    def _is_relayed(self, read: OpenRead) -> bool:
        return self._relay is not None and read.holder is self._relay.state

    def _start(
        self, holder: HolderState, chunks: Sequence[int], now: float, actions: list[Action], *, hedge: bool = False
    ) -> None:
        read = OpenRead(self._next_read, holder, chunks, now, hedge=hedge)
        self._next_read += 1
        self._reads[read.id] = read
        holder.ask(len(chunks), now)
        for chunk in chunks:
            self._states[chunk] = _ASKED
            self._askers[chunk] += 1
        actions.append(StartRead(read.id, holder.index, tuple(chunks), hedge))

    # --- time --------------------------------------------------------------------------------------------------------
    def _first_open(self) -> int:
        states = self._states
        front = self._front
        while states[front] >= _DONE:
            front += 1
        self._front = front
        return front

    def _reader(self, chunk: int) -> OpenRead | None:
        """The most recently started open read that is waiting for this chunk, if any."""
        latest = None
        for read in self._reads.values():
            if chunk in read.owed:
                latest = read
        return latest

    def _tick(self, now: float, actions: list[Action]) -> None:
        if not self._open:
            return
        if now >= self._deadline:
            self._give_up(now, actions)
            return

        front = self._first_open()
        read = self._reader(front)
        if self._too_late(front, read, now):
            self._give_up(now, actions)
            return

        if read is not None and front < self._hole and now >= self._due(read, front, now):
            self._handle_late(read, front, now, actions)
        if self._open:
            self._wake(now, actions)

    def _wake(self, now: float, actions: list[Action]) -> None:
        front = self._first_open()
        read = self._reader(front)
        at = self._deadline
        if read is not None and front < self._hole and (len(self._holders) > 1 or self._relay):
            at = min(at, max(self._due(read, front, now), now + PLAN_LATE_S_MIN))
        actions.append(SetTimer(at))

    def _due(self, read: OpenRead, chunk: int, now: float) -> float:
        if self._relay is not None and self._is_relayed(read):
            return self._relay.due(chunk, now, self._deadline)
        return read.due(chunk)

    def _handle_late(self, read: OpenRead, front: int, now: float, actions: list[Action]) -> None:
        """Handle an overdue first pending chunk (`front`): hedge it on another holder, or reassign it to one."""
        holder = read.holder
        if self._is_relayed(read):
            self._relay = None
            self._take_back(holder, now, actions, late=False, ended=None)
            self._fill(now, actions)
            return

        others = [other for other in self._others(front) if other is not holder]
        if not others:
            return

        best = min(others, key=lambda other: other.rtt_s + other.chunk_s(now))
        if not self.hedges and 2 * (best.rtt_s + best.chunk_s(now)) < holder.late_chunk_s(now):
            self.hedges += 1
            hedged_max = max(1, PLAN_HEDGE_BYTES_MAX // self._chunk_bytes)
            hedged = sorted(
                chunk
                for chunk in read.owed
                if chunk >= front and self._masks[chunk] & best.bit and self._states[chunk] == _ASKED
            )
            self._start(best, hedged[:hedged_max], now, actions, hedge=True)
            return

        others_bytes_per_s = sum(self._chunk_bytes / other.chunk_s(now) for other in others)
        rest_s = (holder.in_flight + sum(other.in_flight for other in others)) * self._chunk_bytes / others_bytes_per_s
        if holder.in_flight * holder.late_chunk_s(now) > PLAN_SLOW_FACTOR * (rest_s + best.rtt_s):
            self._set_aside(holder, now, actions)
            if self._open:
                self._fill(now, actions)

    def _too_late(self, front: int, read: OpenRead | None, now: float) -> bool:
        """Whether no holder can deliver chunk `front` by the deadline, even at `DEADLINE_OPTIMISM` times its rate."""
        left_s = (self._deadline - now) * DEADLINE_OPTIMISM
        if left_s <= 0:
            return True
        if read is not None and read.holder.least_chunk_s(now) <= left_s:
            return False
        return all(other.rtt_s + other.least_chunk_s(now) > left_s for other in self._others(front))

    def _give_up(self, now: float, actions: list[Action]) -> None:
        """Fail all open chunks, because the deadline has passed or cannot be met."""
        reason = Reason.DEADLINE if now >= self._deadline else Reason.SLOWER_THAN_COMPUTING
        lost = tuple(chunk for chunk in range(self._first_open(), len(self._states)) if self._states[chunk] < _DONE)

        actions += [StopRead(read.id, late=True) for read in self._reads.values()]
        self._reads.clear()
        self._waiting = []
        self._open = 0
        actions.append(FailChunks(lost, reason))
