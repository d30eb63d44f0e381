"""Fetching: copies chunks from peers into this node's arena, and deduplicates concurrent fetches of a chunk.

    fetch ── survey ── price ── driver ── plan
                                  └── read, read, …      received chunks → plan → commit

`Fetcher.fetch` asks which peers hold the missing chunks of a chain (`kvmesh.agent.fetch.survey`) and whether fetching
them is faster than a prefill (`kvmesh.cost.price`). A driver (`kvmesh.agent.fetch.driver`) does the rest, as its plan
decides. A chunk that is on its way already is not fetched again (`kvmesh.agent.fetch.flights`).

A peer's failure never raises an exception: a chunk that has not arrived by the deadline is a miss. Runs on the agent's
event loop.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Sequence
from typing import Final

from msgspec.structs import replace

from kvmesh.agent.fetch.driver import FetchDriver, NamedHolders
from kvmesh.agent.fetch.flights import Flight, FlightTable
from kvmesh.agent.fetch.rates import RATE_LAPSE_S
from kvmesh.agent.fetch.read import OnPeerRead, ReadRegistry
from kvmesh.agent.fetch.relay import Referrals
from kvmesh.agent.fetch.survey import NO_SURVEY, HolderMap, Reach, Survey, Surveyor
from kvmesh.agent.store.store import Owner, Store
from kvmesh.base import limits_reached
from kvmesh.cost.estimates import Estimate, FetchRequest
from kvmesh.cost.price import PrefillCost, Stretch, chunks_worth_fetching, chunks_worth_loading, fetch_s, prefix_costs_s
from kvmesh.discovery.journal.index import Run
from kvmesh.keys.namespace import Namespace, part_key, with_parents
from kvmesh.keys.namespace_set import AttentionWindow
from kvmesh.protocol.arena import Arena, page_aligned
from kvmesh.protocol.histogram import Histogram
from kvmesh.protocol.reasons import Reason
from kvmesh.protocol.responses.agent_stats import FetchStats
from kvmesh.transport.interface import Reader
from kvmesh.transport.limits import DEADLINE_MAX_S

FETCHES_MAX: Final = 1024
"""The maximum number of concurrent fetches on one node. Beyond it, requested chunks are reported as misses."""
PREFETCHES_SHARE: Final = 1 / 2
"""No prefetch starts beyond this share of `FETCHES_MAX`, which leaves the rest to loads."""
SETTLED_S: Final = 1.1 * RATE_LAPSE_S
SETTLE_SHARE: Final = 1 / 4
"""See `Fetcher._estimated_at`."""
SURVEYS_MAX: Final = 16
"""The maximum number of holder lookups (`Survey`s) in one estimate."""
DURATION_BUCKETS_S: Final = (
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 60.0, 180.0,
)  # fmt: skip
"""The bounds of the fetch histogram, from a few chunks on the same host to a long prompt over a slow link."""

log = logging.getLogger(__name__)


class Fetcher:
    """All fetches of one node."""

    def __init__(
        self,
        store: Store,
        arena: Arena,
        transport: Reader,
        holders: HolderMap,
        reach: Reach,
        *,
        node: str,
        shuffle: Callable[[list[Run]], None],
        clock: Callable[[], float],
        referrals: Referrals | None = None,
        named: NamedHolders | None = None,
        on_peer_read: OnPeerRead | None = None,
    ) -> None:
        """Construct on the event loop that will run it.

        `node`: the name of this node, which is never read from.
        """
        self.flights = FlightTable(store, clock)
        self.reads = ReadRegistry(store, arena, transport, holders, clock, on_peer_read)
        self._store = store
        self._clock = clock
        self._referrals = referrals
        self._named = named
        self._surveyor = Surveyor(holders, self.reads.rates, transport.backend, reach, shuffle, node)
        self._fetches: dict[FetchDriver, float] = {}
        """The running fetches, each with its start time."""
        self._durations = Histogram(DURATION_BUCKETS_S)
        self.is_closed = False
        """If set, no new fetch is started."""

    def fetch(self, owner: Owner | None, keys: Sequence[bytes], request: FetchRequest) -> dict[bytes, Flight]:
        """Start to fetch the longest prefix of `keys` that peers have and that is worth fetching.

        `keys`: the keys of whole chunks, even if only slices are fetched.
        `owner`: gets a lease on each chunk that arrives, and must `leave` each returned `Flight`. None for a prefetch,
        which takes no leases.

        Returns a `Flight` for each chunk being fetched, including those that were already in flight. If the last one
        is already done, it carries the miss reason that explains why no more is fetched.
        """
        stored = _stored(keys, request)
        fresh = [key for key, name in zip(keys, stored, strict=True) if name not in self.flights]
        now = self._clock()
        survey, count = self._look(fresh, request, now)

        refusal = None
        if survey.chunks > 0 and not count:
            refusal = Reason.DEADLINE
            if now < request.deadline:
                refusal = Reason.SLOWER_THAN_COMPUTING
                self.reads.counts["refused_by_price"] += 1
        if owner is None:  # without leases, more chunks than fit would evict their own prefix
            count = min(count, self._store.room_bytes() // page_aligned(request.size_bytes))

        begun: dict[bytes, Flight] = {}
        joined: dict[bytes, Flight] = {}
        for key, name in zip(keys, stored, strict=True):
            flight = self.flights.get(name)
            if flight is None:
                if refusal is not None:
                    joined[key] = _refused_flight(name, request, refusal)
                    break
                if len(begun) == count:
                    break
                flight = begun[key] = Flight(name, request)

            joined[key] = flight
            if owner is not None:
                flight.waiters.append(owner)
            else:
                flight.is_prefetch = True

        if begun:
            self._begin(begun, survey, request)
        return joined

    def prefetch(self, chain: Sequence[bytes], request: FetchRequest, parent: bytes = b"") -> int:
        """Start to fetch the missing chunks of a chain before anybody waits for them. Returns how many are on their
        way. `parent`: the key before `chain`."""
        if len(self._fetches) >= PREFETCHES_SHARE * FETCHES_MAX:
            return 0

        missing = [key for key in with_parents(chain, parent) if self._store.get(key) is None]
        flights = self.fetch(None, missing, request).values()
        return sum(not flight.is_done for flight in flights)  # a `Flight` that is already done marks a refused fetch

    def prefetch_set(
        self,
        chains: Sequence[tuple[Namespace, Sequence[bytes], AttentionWindow]],
        stall_s: float,
        tokens_per_s: float | None,
    ) -> int:
        """`prefetch` for one prompt in all namespaces of an engine, with one cost estimate: it fetches the same prefix
        in each. Its deadline is the estimated prefill time, but at least `stall_s`."""
        chunk_tokens = chains[0][0].chunk_tokens
        if len(self._fetches) + len(chains) > PREFETCHES_SHARE * FETCHES_MAX:
            return 0

        # The chunk sizes of the namespaces with full attention, which need the whole prefix.
        full_sizes = [page_aligned(space.chunk_bytes) for space, _, window in chains if window.reach is None] or [1]
        length = min(self._store.room_bytes() // sum(full_sizes), *(len(keys) for _, keys, _ in chains))

        prefill = None
        prefill_s = 0.0
        if tokens_per_s is not None:
            prefill = PrefillCost(tokens_per_s)
            prefill_s = prefill.seconds(0, length * chunk_tokens)
        within_s = min(max(prefill_s, stall_s), DEADLINE_MAX_S)

        deadline = self._clock() + within_s
        requests = [replace(FetchRequest.of(space, deadline), stall_s=stall_s) for space, _, _ in chains]
        times = []
        for request, (_, keys, window) in zip(requests, chains, strict=True):
            times.append((window, self.fetch_times(keys, range(length), replace(request, shards=len(full_sizes)))))

        count = chunks_worth_loading(prefix_costs_s(times, length, chunk_tokens), chunk_tokens, prefill, within_s)
        return sum(
            self.prefetch(keys[window.needed_chunks(count, chunk_tokens).start : count], request)
            for request, (_, keys, window) in zip(requests, chains, strict=True)
        )

    def estimate(self, keys: Sequence[bytes], request: FetchRequest, node: str = "") -> Estimate:
        """The result that a get of `keys` would have now. Leases and fetches nothing.

        `node`: the get is made at that other node, which is assumed to fetch as fast as this one would.
        """
        missing, to_fetch = self._missing(keys, request, node)
        fresh = [keys[index] for index in to_fetch]

        stretches: list[Stretch] = []
        count = 0
        rtt_s = 0.0
        now = self._estimated_at(request)
        for _ in range(SURVEYS_MAX):  # like a get, look up holders again once the previous ones have sent all they have
            survey, chunks = self._look(fresh[count:], request, now)
            stretches += survey.stretches
            if not count:
                rtt_s = survey.rtt_s
            count += chunks

            transfer_s = sum(
                fetch_s(stretch.chunks * request.size_bytes, stretch.bytes_per_s, 0.0) for stretch in survey.stretches
            )
            now += survey.rtt_s + transfer_s
            if not chunks or chunks < survey.chunks:
                break

        if count == len(to_fetch):
            return Estimate(len(keys), None, missing, to_fetch, stretches, rtt_s)
        reason = self.refusal(fresh[count:], request) if chunks < survey.chunks else Reason.ABSENT
        return Estimate(to_fetch[count], reason, missing, to_fetch, stretches, rtt_s)

    def refusal(self, keys: Sequence[bytes], request: FetchRequest) -> Reason:
        """The miss reason for `keys` that peers hold but that are not worth fetching: `SLOWER_THAN_COMPUTING` if a
        prefill wins even with the longest deadline, otherwise `DEADLINE`."""
        if request.prefill_tokens_per_s is not None:
            patient = replace(request, deadline=self._clock() + DEADLINE_MAX_S)
            _, count = self._look(keys, patient, self._clock())
            if not count:
                return Reason.SLOWER_THAN_COMPUTING
        return Reason.DEADLINE

    @property
    def is_full(self) -> bool:
        """Whether `FETCHES_MAX` fetches are running, so that no further one starts."""
        return len(self._fetches) >= FETCHES_MAX

    def fetch_times(
        self,
        keys: Sequence[bytes],
        missing: Sequence[int],
        request: FetchRequest,
        node: str = "",
    ) -> list[float]:
        """For each of `keys`, the seconds that it adds to a fetch; infinite if no reachable node has it. `missing` and
        `node`: as in `estimate`."""
        stored = _stored(keys, request)
        now = self._estimated_at(request)
        sent_s = 0.0  # the time to send a local chunk to `node`
        if node:
            sent_s = fetch_s(request.size_bytes, self._surveyor.bytes_per_s(node, now, request.shards), 0.0)

        times = [0.0] * len(keys)
        remote = []
        for index in missing:
            if self._store.get(keys[index]) or self._store.get(stored[index]) or stored[index] in self.flights:
                times[index] = sent_s
            else:
                remote.append(index)

        rates = self._surveyor.rates([keys[index] for index in remote], now, request.shards)
        for index, rate in zip(remote, rates, strict=True):
            times[index] = math.inf if rate == 0 else fetch_s(request.size_bytes, rate, 0.0)
        return times

    def stats(self) -> FetchStats:
        """Counters and fetch durations since the start, and the measured rates of the paths to peers."""
        return {**self.reads.stats(), "flights": len(self.flights), "duration": self._durations.document()}

    def cancel(self, keys: Collection[bytes]) -> None:
        """Cancel the running fetches of these deleted chunks, which would otherwise store them again."""
        for fetch in list(self._fetches):
            if fetch.brings(keys):
                fetch.stop(Reason.EVICTED)

    async def close(self) -> None:
        """Cancel all fetches, reject new ones, and wait until nothing writes to the arena any more."""
        self.is_closed = True
        for fetch in list(self._fetches):
            fetch.stop()
        await self.reads.close()

    def _begin(self, flights: dict[bytes, Flight], survey: Survey, request: FetchRequest) -> None:
        fetch = FetchDriver(
            reads=self.reads,
            table=self.flights,
            flights=flights,
            holders=survey.holders,
            request=request,
            on_end=self._on_end,
            referrals=self._referrals,
            named=self._named,
        )
        self._fetches[fetch] = self._clock()
        fetch.begin()

    def _on_end(self, fetch: FetchDriver) -> None:
        """Record the duration of a fetch, whatever its outcome."""
        began_s = self._fetches.pop(fetch, None)
        if began_s is not None:  # an internal error may end a fetch a second time
            self._durations.add(self._clock() - began_s)

    def _missing(self, keys: Sequence[bytes], request: FetchRequest, node: str) -> tuple[list[int], list[int]]:
        """Compute the fields `missing` and `to_fetch` of an `Estimate`, as indexes into `keys`."""
        get = self._store.get
        stored = _stored(keys, request)
        missing = to_fetch = [index for index, key in enumerate(keys) if not (get(key) or get(stored[index]))]

        if node:
            is_held_there = self._surveyor.held_by(node, keys)
            missing_here = set(missing)
            missing = [index for index in range(len(keys)) if not is_held_there[index]]
            to_fetch = [index for index in missing if index in missing_here]

        return missing, [index for index in to_fetch if stored[index] not in self.flights]

    def _estimated_at(self, request: FetchRequest) -> float:
        """The point in time at which an estimate evaluates peer bandwidths: now, or slightly later.

        After a stall of either agent, the peer is briefly rated as slow. A load with a long deadline can wait that
        out and must not be refused for it, so it is evaluated `SETTLED_S` ahead.
        """
        now = self._clock()
        can_wait = SETTLE_SHARE * (request.deadline - now) >= SETTLED_S
        return now + SETTLED_S if can_wait else now

    def _look(self, keys: Sequence[bytes], request: FetchRequest, now: float) -> tuple[Survey, int]:
        """Which nodes hold `keys`, and the length of the prefix that is worth fetching."""
        if not keys or self.is_closed:
            return NO_SURVEY, 0
        if self.is_full:
            limits_reached.reached("fetches", FETCHES_MAX, log)
            return NO_SURVEY, 0

        survey = self._surveyor.survey(keys, now, request.shards)
        return survey, chunks_worth_fetching(
            survey.stretches,
            chunk_bytes=request.size_bytes,
            chunk_tokens=request.chunk_tokens,
            rtt_s=survey.rtt_s,
            prefill_tokens_per_s=request.prefill_tokens_per_s,
            left_s=request.deadline - now,
        )


def _refused_flight(key: bytes, request: FetchRequest, reason: Reason) -> Flight:
    """An already completed `Flight` that only carries the reason why its chunk is not fetched."""
    flight = Flight(key, request)
    flight.is_done = True
    flight.reason = reason
    return flight


def _stored(keys: Sequence[bytes], request: FetchRequest) -> Sequence[bytes]:
    """The keys under which the chunks, or the wanted parts of them, are stored."""
    part = request.part
    if part is None:
        return keys
    return [part_key(key, part) for key in keys]
