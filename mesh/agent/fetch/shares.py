"""Load balancing across holders: assigns each holder its next batch of chunks to send (its *share*).

Each chunk goes to the holder that is expected to deliver it first. So the first chunks are spread over all holders by
their bandwidth (*rate*), and the received prefix grows at their combined rate. If a busy holder would deliver a chunk
sooner than an idle slow one, the chunk waits.

Not all chunks are assigned at once. A holder gets at most half of what its rate entitles it to, and the next share
shortly before it has delivered this one. So a wrong rate corrects itself, and the last shares are small enough for all
holders to end together. A holder of unknown rate, beside others that are known, first gets a small share from the far
end, where nobody waits for it soon.

Pure functions and numbers for `kvmesh.agent.fetch.plan`: the time comes in as `now`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from kvmesh.base.units import MIB
from kvmesh.cost.price import DEADLINE_OPTIMISM

PLAN_READS_PER_HOLDER_MAX: Final = 2
"""The pipeline depth: open reads per holder in one plan. Two allow for one that is nearly done, and the next."""
PLAN_RATE_ASSUMED_BYTES_PER_S: Final = 125_000_000
"""The bandwidth assumed for an unmeasured holder when ranking holders: 1 Gbit/s, the slowest link of a cluster."""
PLAN_FIRST_SHARE_BYTES: Final = 4 * MIB
"""The size of the first batch for an unmeasured holder when there are several holders: large enough to measure its
bandwidth, and small enough to re-read quickly from another holder."""
PLAN_SHARE_CHUNKS_MAX: Final = 512
"""The maximum chunks per read when there is only one holder. The next read starts when half of them have arrived."""
PLAN_SHARE_S_MIN: Final = 0.002
"""The minimum transfer time of a batch. Smaller batches would balance better, but per-read overhead outweighs that."""
PLAN_LATE_S_MIN: Final = 0.02
"""A chunk that is late by less than this does not count as late: its sender may only have waited for a CPU."""
PLAN_PRIOR_S_MIN: Final = 0.01
"""After a holder has sent for this long, its rate in this plan weighs as much as its prior rate."""
PLAN_LATE_FACTOR: Final = 3
"""A chunk is late when it takes this many times as long as expected, and `PLAN_LATE_S_MIN` longer."""
RELAY_FIRST_BYTES: Final = MIB // 2
"""The limit on bytes in flight (at least one chunk) from a sole holder while the query for a relay is unanswered."""
RELAY_SHARE_BYTES: Final = MIB
"""The size of one read from a relay (at least one chunk). Small, since a one-sided read waits for all of its chunks."""
RELAY_READS_MAX: Final = 4
RELAY_LATE_S_MIN: Final = 0.25

_ABOUT_AS_GOOD = 1.25
"""Holders whose expected times differ by less than this factor are tied, and are chosen in the given order. That order
is random among equivalent holders; without a tolerance there would be no ties, since measured rates always differ."""
_PROBE_PART = 4
"""The trial batch that measures a new holder's bandwidth takes at most 1/`_PROBE_PART` of the unassigned chunks."""


@dataclass(slots=True)
class HolderState:
    """A read plan's per-holder state: outstanding chunks, observed bandwidth and failures."""

    index: int
    chunk_bytes: int
    prior_bytes_per_s: float | None
    """The holder's rate before this plan, if it was known."""
    rtt_s: float
    landed: int = 0
    in_flight: int = 0
    """Chunks that were requested from the holder and have not arrived."""
    refill_below: int = 0
    """Low-water mark: the holder gets its next batch when `in_flight` has dropped to this many chunks."""
    reads: int = 0
    failed: bool = False
    doubtful: bool = False
    """The holder lacked a chunk that the map lists for it. So the map may be wrong about its other chunks, too."""
    asked: bool = False
    busy_s: float = 0.0
    """How long the holder has been sending, up to when it was last idle."""
    busy_since: float = 0.0
    last_progress: float = 0.0
    """When the holder last delivered a chunk, or could first have done so."""
    bit: int = field(init=False)

    def __post_init__(self) -> None:
        self.bit = 1 << self.index

    def ask(self, chunks: int, now: float) -> None:
        """Count a new read of `chunks` chunks."""
        if not self.in_flight:
            self.busy_since = self.last_progress = now + self.rtt_s
        self.in_flight += chunks
        self.reads += 1
        self.asked = True

    def settle(self, now: float, chunks: int = 1, *, landed: bool = False) -> None:
        """Count `chunks` chunks as no longer in flight. `landed`: they were delivered."""
        self.in_flight -= chunks
        if landed:
            self.landed += chunks
            self.last_progress = now
        if not self.in_flight:
            self.busy_s += max(0.0, now - self.busy_since)

    def is_due(self, *, urgent: bool) -> bool:
        """Whether the holder may get another batch of chunks now. `urgent`: see `assign_chunks`."""
        if urgent:
            return self.reads <= PLAN_READS_PER_HOLDER_MAX
        return self.reads < PLAN_READS_PER_HOLDER_MAX and self.in_flight <= self.refill_below

    def rate(self, now: float) -> float | None:
        """Bytes a second: the prior rate and the rate in this plan, weighted by time. None: both are unknown."""
        busy_s = self._busy_s(now)
        seen = self.landed * self.chunk_bytes
        prior = self.prior_bytes_per_s
        if prior is not None:
            weight_s = max(PLAN_PRIOR_S_MIN, 2 * self.chunk_bytes / prior)
            return (prior * weight_s + seen) / (weight_s + busy_s)
        if seen:
            return seen / max(busy_s, 1e-6)

        # No chunk has arrived yet, so one chunk in `busy_s` is an upper bound of the rate.
        return self.chunk_bytes / busy_s if busy_s > PLAN_LATE_S_MIN else None

    def chunk_s(self, now: float) -> float:
        """The expected transfer time of one chunk from this holder."""
        return self.chunk_bytes / (self.rate(now) or PLAN_RATE_ASSUMED_BYTES_PER_S)

    def least_chunk_s(self, now: float) -> float:
        """The transfer time of one chunk for deadline checks; 0 if the rate is unknown. An assumed rate must not rule
        a holder out, because a holder that is never asked is never measured."""
        return 0.0 if self.rate(now) is None else self.chunk_s(now)

    def late_chunk_s(self, now: float) -> float:
        """A pessimistic time per chunk for a late holder: its mean in this plan, or the time since its last chunk if
        that is longer. A holder that has been silent for so long may well be silent for as long again."""
        return max(self._busy_s(now) / (self.landed + 1), now - self.last_progress)

    def _busy_s(self, now: float) -> float:
        if not self.in_flight:
            return self.busy_s
        return self.busy_s + max(0.0, now - self.busy_since)


class OpenRead:
    """An open read: its outstanding chunks, and when they are expected."""

    __slots__ = ("ahead", "chunk_s", "hedge", "holder", "id", "owed", "positions", "started")

    def __init__(self, id_: int, holder: HolderState, chunks: Sequence[int], now: float, *, hedge: bool) -> None:
        self.id = id_
        self.holder = holder
        self.hedge = hedge
        self.started = now
        self.ahead = holder.in_flight
        """How many chunks of other reads the holder sends before those of this one."""
        self.chunk_s = holder.chunk_s(now)
        self.owed = dict.fromkeys(chunks)
        self.positions = {chunk: position for position, chunk in enumerate(chunks, 1)}

    def due(self, chunk: int) -> float:
        """The time after which the chunk is late."""
        expected_s = (self.ahead + self.positions[chunk]) * self.chunk_s
        return self.started + self.holder.rtt_s + PLAN_LATE_FACTOR * expected_s + PLAN_LATE_S_MIN


@dataclass(slots=True)
class Relay:
    """A reader that is ahead of this one. It sends the first `chunks` chunks in place of `holder`."""

    state: HolderState
    holder: HolderState
    chunks: int
    depth: int
    began_s: float

    def due(self, chunk: int, now: float, deadline: float) -> float:
        """The time at which a relayed chunk is overdue. Estimated from the original holder's rate, but capped so that
        half of the remaining time is left for falling back to that holder."""
        first = max(1, RELAY_FIRST_BYTES // self.holder.chunk_bytes)
        expected_s = (chunk + (self.depth + 1) * first) * self.holder.chunk_s(now)
        late_at = self.began_s + RELAY_LATE_S_MIN + PLAN_LATE_FACTOR * expected_s
        return min(late_at, (self.state.last_progress + deadline) / 2)


def assign_chunks(
    waiting: list[int], masks: Sequence[int], holders: Sequence[HolderState], now: float, left_s: float, *, urgent: bool
) -> tuple[list[tuple[HolderState, list[int]]], list[int]]:
    """Return the next batch of chunks for each holder that is ready for one, and the chunks that remain unassigned.

    `masks`: for each chunk, a bitmask of its holders.
    `urgent`: the first chunk still needed is unassigned. A holder may then get a batch before finishing its last one.
    """
    if len(holders) == 1:
        holder = holders[0]
        if not holder.is_due(urgent=urgent):
            return [], waiting

        # The first read is short: while its chunks are on their way the next read is prepared, which takes time if the
        # chunks are small and many.
        share = PLAN_SHARE_CHUNKS_MAX if holder.asked else PLAN_SHARE_CHUNKS_MAX // 2
        return [(holder, waiting[:share])], waiting[share:]

    assignment = _Assignment(len(waiting), holders, now, left_s, urgent=urgent)
    holder_of_all = assignment.undivided(waiting, masks)
    if holder_of_all is not None:
        return [(holder_of_all, waiting)], []
    return assignment.divide(waiting, masks, left_s)


class _Assignment:
    """The state of one call of `assign_chunks`. The lists are by index in `holders`."""

    def __init__(
        self, waiting: int, holders: Sequence[HolderState], now: float, left_s: float, *, urgent: bool
    ) -> None:
        self._holders = holders
        rates = [holder.rate(now) for holder in holders]
        self._pace_s = [holder.chunk_s(now) for holder in holders]
        self._ready_s = [
            holder.rtt_s + holder.in_flight * pace_s for holder, pace_s in zip(holders, self._pace_s, strict=True)
        ]
        """When each holder can begin to send another chunk."""

        self._unknown = [index for index, rate in enumerate(rates) if rate is None]
        self._known = [index for index, rate in enumerate(rates) if rate is not None]
        if self._unknown:  # holders that are known to be too slow must not hide those of unknown rate
            soon_s = left_s * DEADLINE_OPTIMISM
            self._known = [index for index in self._known if self._ready_s[index] + self._pace_s[index] <= soon_s]

        self._least: list[int] = []
        """For each holder, the smallest batch (in chunks) that justifies the overhead of a read."""
        self._quota: list[int] = []
        """For each holder, the largest batch (in chunks) that it may get; 0 if it is not ready for another."""
        self._size_shares(waiting, rates, urgent=urgent)

    def _size_shares(self, waiting: int, rates: Sequence[float | None], *, urgent: bool) -> None:
        total = sum(rates[index] or 0.0 for index in self._known)
        for index, (holder, rate) in enumerate(zip(self._holders, rates, strict=True)):
            least = quota = 0
            if rate is None:
                least = quota = max(1, PLAN_FIRST_SHARE_BYTES // holder.chunk_bytes)
            elif index in self._known:
                least = math.ceil(max(holder.rtt_s, PLAN_SHARE_S_MIN) / self._pace_s[index])
                quota = max(least, math.ceil(waiting * rate / total / 2))

            self._least.append(least)
            self._quota.append(quota if holder.is_due(urgent=urgent) else 0)

    def undivided(self, waiting: Sequence[int], masks: Sequence[int]) -> HolderState | None:
        """The holder that takes all waiting chunks, if they are too few to divide."""
        count = len(waiting)
        candidates = [
            index for index in self._known or self._unknown if self._quota[index] and count <= self._least[index]
        ]
        if not candidates:
            return None

        common = -1
        for chunk in waiting:
            common &= masks[chunk]
        done_s = {index: self._done_s(index, count) for index in candidates if common & self._holders[index].bit}
        if not done_s:
            return None

        limit_s = min(done_s.values()) * _ABOUT_AS_GOOD
        if any(not self._quota[index] and self._done_s(index, count) < limit_s for index in self._known):
            return None  # a busy holder would deliver sooner, so `divide` lets the chunks wait for it
        return next(self._holders[index] for index, seconds in done_s.items() if seconds <= limit_s)

    def divide(
        self, waiting: Sequence[int], masks: Sequence[int], left_s: float
    ) -> tuple[list[tuple[HolderState, list[int]]], list[int]]:
        """Give each chunk to the holder that would deliver it first. Returns what `assign_chunks` returns."""
        holders = self._holders
        quota = self._quota
        shares: list[list[int]] = [[] for _ in holders]
        rest: list[int] = []
        below_quota = {index for index in self._known or self._unknown if quota[index]}

        for position, chunk in enumerate(waiting):
            if not below_quota:
                rest += waiting[position:]
                break

            index, soonest_s = self._soonest(masks[chunk], self._known)
            if index < 0:
                index, _ = self._soonest(masks[chunk], self._unknown)
                soonest_s = math.inf if index < 0 else holders[index].rtt_s  # see `HolderState.least_chunk_s`
            if soonest_s >= left_s * DEADLINE_OPTIMISM:
                rest += waiting[position:]
                break

            self._ready_s[index] += self._pace_s[index]
            if len(shares[index]) < quota[index]:
                shares[index].append(chunk)
                if len(shares[index]) == quota[index]:
                    below_quota.discard(index)
            else:
                rest.append(chunk)

        if self._known:
            self._add_probes(shares, rest, masks)
        return [(holder, share) for holder, share in zip(holders, shares, strict=True) if share], rest

    def _add_probes(self, shares: list[list[int]], rest: list[int], masks: Sequence[int]) -> None:
        """Give each unmeasured holder that has no chunks yet a small trial batch from the end of `rest`."""
        for index in self._unknown:
            holder = self._holders[index]
            if not holder.asked and not shares[index]:
                shares[index] = self._probe(holder, rest, masks)

    def _done_s(self, index: int, chunks: int) -> float:
        """When a holder would have delivered `chunks` further chunks."""
        return self._ready_s[index] + chunks * self._pace_s[index]

    def _soonest(self, mask: int, indexes: Sequence[int]) -> tuple[int, float]:
        """The holder among `indexes` and in `mask` that would deliver a chunk first, and when. -1 if there is none."""
        best = -1
        best_s = math.inf
        for index in indexes:
            if mask & self._holders[index].bit:
                done_s = self._ready_s[index] + self._pace_s[index]
                if done_s < best_s:
                    best = index
                    best_s = done_s
        return best, best_s

    @staticmethod
    def _probe(holder: HolderState, rest: list[int], masks: Sequence[int]) -> list[int]:
        """Pop a small trial batch of chunks that `holder` has from the end of the unassigned chunks `rest`."""
        share_max = min(max(1, PLAN_FIRST_SHARE_BYTES // holder.chunk_bytes), len(rest) // _PROBE_PART)
        share: list[int] = []
        while rest and len(share) < share_max and masks[rest[-1]] & holder.bit:
            share.append(rest.pop())
        return share[::-1]
