"""Rates: the bandwidth and the round-trip time of each peer, as measured by this node's own reads.

A *path* is (peer, backend): shared memory and TCP to the same peer are two paths. The rate of a path is measured in
*windows*: the bytes received by all reads on the path, divided by the time during which at least one was open.
So the rates of simultaneous reads add up. A window that is too short to measure is extended as more chunks arrive.

| the window | what it does |
|---|---|
| enough bytes in enough time | a sample: it moves the average by `RATE_NEW_SHARE` |
| few bytes in a short time | nothing |
| few bytes in a long time, or the read was given up as late | a *lapse*: for a while the path is no faster than that |

The average is kept in seconds per byte, because a plan needs times. A read at a hundredth of the usual rate is thus
weighted by the time it costs. After `RATE_STALE_S` without a sample, the next one replaces the average.

The lanes of a read deliver their chunks at about the same time, so a window counts too few or too many. No bytes are
under way when the path becomes idle. Then the mean of the whole *burst* replaces the average, unless it shows a stall.

A path that looks slow is avoided, so no sample corrects a wrong rate. And a connection's set-up or a stall of either
process makes one sample far too slow. So the average is *unconfirmed* until a sample agrees with it. If it is
still unconfirmed after `RATE_LAPSE_S`, the faster of the two disagreeing values is used; a lone sample is ignored.

Without a recent sample, the last *confirmed* rate applies, from a fetch or from a probe (`kvmesh.agent.link_probe`). A
sample that disagrees with the average does not replace it: chunks of parallel reads can arrive together, which looks
like a far faster link. If a request is priced by that rate and no fetch follows, the rate may be refusing loads. It is
then *in doubt*, and is probed first. A confirmed rate that nothing renews expires, so that its path is tried again.

Paths from other hosts share this node's *link*. A path that is read beside another one gets only a share of it, which
is a lower bound of its rate. Such samples count only until the path has been measured alone. The rates of several paths
add up to at most the link's, which a probe measures by reading from several peers at once.

A lapse says little about the bandwidth. Most often the peer was stopped or away, and is soon back. So it does not
change the average. The path counts as slow for `RATE_LAPSE_S`, and for twice as long if another lapse follows. As soon
as data arrives without delay, the average applies again.

Bounded: `RATE_PATHS_MAX` paths; the least recently used one is removed first. Sans-IO: the time comes in as `now`
(monotonic seconds).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Container
from typing import Final, NamedTuple, Self

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.units import MIB
from kvmesh.protocol.responses.agent_stats import OWN_DISK, PathRow
from kvmesh.transport.limits import PEERS_MAX
from kvmesh.transport.zmq.lanes import LANE_BYTES_MIN

RATE_PATHS_MAX: Final = PEERS_MAX
"""The maximum number of `PeerPath`s whose measurements are kept."""

RATE_NEW_SHARE: Final = 0.3
"""The weight of a new sample in the average of a rate."""
RATE_SAMPLE_BYTES_MIN: Final = 1 * MIB
RATE_SAMPLE_S_MIN: Final = 0.002
"""A smaller or shorter sample would measure this process's scheduling jitter rather than the peer's bandwidth."""
RATE_BURST_BYTES_MIN: Final = 2 * LANE_BYTES_MIN
"""A smaller burst has one lane, and is too short to replace an average."""
RATE_BURST_TOLERANCE: Final = 0.1
"""An average this close to the mean of its burst stays, since it is the more recent."""
RATE_AGREES_FACTOR: Final = 2.0
"""A sample within this factor of the average confirms it."""
RATE_STALE_S: Final = 30.0
"""After this long without a sample, the confirmed rate applies."""
RATE_CONFIRMED_S: Final = 600.0
"""How long the confirmed rate of a path without probes lasts, such as that of a disk."""
RATE_PROBED_S: Final = 3600.0
"""The same for a path that is probed. With 64 hosts, a round of probes may take 20 minutes."""
RATE_DOUBTED_S: Final = 180.0
"""How long a confirmed rate lasts once it is in doubt. An agent that is always fetching makes no probes."""
RATE_LAPSE_S: Final = 1.0
"""How long a peer that did not deliver in time is expected to be late again. Most stopped peers are back by then."""
RATE_WINDOW_S_LONG: Final = 0.1
"""If a measurement window lasts this long with too few bytes for a sample, the peer is temporarily rated as slow."""


class PeerPath(NamedTuple):
    """A peer, with the backend and tier that its chunks are read through."""

    peer: str
    backend: str
    tier: str = ""
    """"disk" if the peer has to read from there first, which takes longer."""

    @classmethod
    def of(cls, peer: str, backend: str, tier: str) -> Self:
        """The path to chunks that a peer has on `tier`."""
        return cls(peer, backend, tier if tier == "disk" else "")

    @property
    def is_remote(self) -> bool:
        """Whether its bytes cross this node's link."""
        return self.peer != OWN_DISK and self.backend != "shm"


class _PathState:
    """The bandwidth and round-trip estimates of one `PeerPath`, and its current measurement window."""

    __slots__ = (
        "active",
        "best_s_per_byte",
        "burst_at",
        "burst_bytes",
        "burst_expected_s_per_byte",
        "burst_s",
        "bytes",
        "confirmed_at",
        "confirmed_bytes_per_s",
        "doubted_at",
        "first",
        "is_lower_bound",
        "is_probed",
        "is_shared",
        "lapse_s_per_byte",
        "lapse_until",
        "lapses_s",
        "prolonged_at",
        "rtt_s",
        "s_per_byte",
        "sampled_at",
        "total_bytes",
        "window_at",
    )

    def __init__(self) -> None:
        self.s_per_byte: float | None = None
        self.best_s_per_byte: float | None = None
        """The estimate used once the last sample is `RATE_LAPSE_S` old: the average if that sample agreed with it,
        otherwise the faster of the two. None after only one sample."""
        self.sampled_at = 0.0
        self.confirmed_bytes_per_s: float | None = None
        self.confirmed_at = -math.inf
        self.prolonged_at = -math.inf
        self.doubted_at = math.inf
        self.is_probed = False
        self.is_shared = False
        """Another remote path has been read since this one was last idle."""
        self.is_lower_bound = False
        """The confirmed rate is only the path's share of the link."""
        self.rtt_s: float | None = None
        self.active = 0
        self.window_at = 0.0
        self.bytes = 0
        self.burst_at = 0.0
        self.burst_bytes = 0
        self.burst_expected_s_per_byte = math.inf
        self.burst_s = 0.0
        """The time from the start of the burst to its latest bytes."""
        self.first = 0.0
        """For timing a round trip: the start time of an unanswered read that began on an idle path; otherwise 0."""
        self.total_bytes = 0
        self.lapse_s_per_byte = 0.0
        self.lapse_until = 0.0
        self.lapses_s = 0.0
        """How long the latest stall marks the path as slow (exponential backoff); 0 once data arrives on time."""

    def confirm(self, bytes_per_s: float, now: float, *, is_lower_bound: bool = False) -> None:
        self.confirmed_bytes_per_s = bytes_per_s
        self.is_lower_bound = is_lower_bound
        self.confirmed_at = now
        self.doubted_at = math.inf

    def confirmed(self, now: float) -> float | None:
        """The confirmed rate, unless it has expired."""
        lasts_s = RATE_PROBED_S if self.is_probed else RATE_CONFIRMED_S
        has_expired = now > min(max(self.confirmed_at, self.prolonged_at) + lasts_s, self.doubted_at + RATE_DOUBTED_S)
        return None if has_expired else self.confirmed_bytes_per_s

    def takes_samples(self, now: float) -> bool:
        """Whether the open reads tell more about the rate than is known."""
        return not self.is_shared or self.is_lower_bound or self.confirmed(now) is None

    def sampled_pace(self, now: float) -> float | None:
        """Seconds per byte, by the samples that are recent and not older than the last probe."""
        age_s = now - self.sampled_at
        if age_s > RATE_STALE_S or self.confirmed_at > self.sampled_at:
            return None
        return self.best_s_per_byte if age_s > RATE_LAPSE_S else self.s_per_byte

    def pace(self, now: float) -> float | None:
        """Seconds per byte; None if it is unknown, or too old."""
        known = self.sampled_pace(now)
        if known is None and (confirmed := self.confirmed(now)):
            known = 1 / confirmed

        if now >= self.lapse_until:
            return known
        return self.lapse_s_per_byte if known is None else max(known, self.lapse_s_per_byte)


class Rates:
    """The measured rates of all paths to peers."""

    def __init__(self) -> None:
        self._paths: BoundedDict[PeerPath, _PathState] = BoundedDict(RATE_PATHS_MAX)  # least recently used first
        self._on_link: dict[PeerPath, _PathState] = {}
        """The remote paths that have open reads."""
        self._link_used_at = -math.inf
        self._link = _PathState()
        self._link.is_probed = True
        self.next_probe_at = -math.inf
        """No path is probed before this time, so that probes keep to their share of the time."""

    # --- events of reads ---------------------------------------------------------------------------------------------
    def began(self, path: PeerPath, now: float, rtt_s_max: float = math.inf) -> None:
        """Record the start of a read. `ended` must follow.

        `rtt_s_max`: the round trip by pings. That by reads is too long if their first chunk waits for other lanes.
        """
        state = self._paths.get(path)
        if state is None:
            state = _PathState()
        self._paths.put(path, state)

        state.active += 1
        if state.active == 1:
            state.bytes = state.burst_bytes = 0
            state.first = now
            state.window_at = state.burst_at = now + min(state.rtt_s or 0.0, rtt_s_max)
            state.burst_expected_s_per_byte = state.pace(now) or math.inf
            if path.is_remote:
                self._on_link[path] = state
                for rival in self._on_link.values():
                    rival.is_shared |= len(self._on_link) > 1

    def answered(self, path: PeerPath, size_bytes: int, now: float) -> None:
        """Record that `size_bytes` have arrived; 0 for a response without bytes."""
        state = self._paths.get(path)
        if state is None:
            return
        if state.first:
            self._time_trip(state, size_bytes, now)
        if not size_bytes:
            return

        state.bytes += size_bytes
        state.total_bytes += size_bytes
        state.burst_bytes += size_bytes
        state.burst_s = now - state.burst_at

        window_s = now - state.window_at
        if state.bytes < RATE_SAMPLE_BYTES_MIN and window_s >= RATE_WINDOW_S_LONG:
            self._lapse(state, state.bytes, now)
            return

        state.lapses_s = state.lapse_until = 0.0
        if state.bytes >= RATE_SAMPLE_BYTES_MIN and window_s >= RATE_SAMPLE_S_MIN:
            self._sample(state, state.bytes, now)

    def ended(self, path: PeerPath, now: float, *, late_bytes: int = 0) -> None:
        """Record the end of a read. `late_bytes`: the size of the chunk that it waited for, if it was given up because
        it took too long."""
        state = self._paths.get(path)
        if state is None:
            self._on_link.pop(path, None)
            return

        if late_bytes and now - state.window_at >= RATE_SAMPLE_S_MIN:
            if now >= state.lapse_until:  # otherwise this stall is already recorded
                self._lapse(state, state.bytes + late_bytes, now)
            state.window_at = now
            state.bytes = 0

        state.active = max(0, state.active - 1)
        if not state.active:
            self._sample_burst(state, now)
            state.first = 0.0
            state.is_shared = False
            if self._on_link.pop(path, None):
                self._link_used_at = now

    def keep_only(self, peers: Container[str]) -> None:
        """Drop the paths from all other peers, once their reads have ended."""
        for path in [path for path, state in self._paths.items() if path.peer not in peers and not state.active]:
            del self._paths[path]

    def confirm(self, path: PeerPath, bytes_per_s: float, now: float) -> None:
        """Record the result of a probe."""
        state = self._paths.get(path) or _PathState()
        self._paths.put(path, state)
        state.confirm(bytes_per_s, now)
        state.is_probed = True

    def confirm_at_most(self, path: PeerPath, bytes_per_s: float, now: float) -> None:
        """Record a probe that has timed out, and so gives only an upper bound."""
        state = self._paths.get(path) or _PathState()
        self.confirm(path, min(bytes_per_s, state.confirmed(now) or math.inf), now)

    def confirm_link(self, bytes_per_s: float, now: float) -> None:
        """Record the result of a probe of several peers at once."""
        self._link.confirm(bytes_per_s, now)

    def prolong(self, now: float) -> None:
        """Start the lifetime of the probed rates anew, while probes pause. Those in doubt still expire."""
        for state in (self._link, *self._paths.values()):
            if state.is_probed and not state.is_lower_bound and state.confirmed(now):
                state.prolonged_at = now

    def is_link_used_since(self, since: float) -> bool:
        """Whether a fetch has read from another host since that time, and so has slowed a probe down."""
        return bool(self._on_link) or self._link_used_at > since

    def is_doubted(self, path: PeerPath, now: float) -> bool:
        """Whether a path's confirmed rate is in doubt or only a lower bound, and has not expired yet."""
        state = self._paths.get(path)
        if state is None or state.confirmed(now) is None:
            return False
        return state.doubted_at < math.inf or state.is_lower_bound

    def confirmed_at(self, path: PeerPath) -> float:
        """When a path's rate was last confirmed; -inf if never, or only as a lower bound."""
        state = self._paths.get(path)
        return -math.inf if state is None or state.is_lower_bound else state.confirmed_at

    # --- estimates for plans -----------------------------------------------------------------------------------------
    def bytes_per_s(self, path: PeerPath, now: float) -> float | None:
        """The rate of all reads on the path together; None if it is unknown, or too old."""
        state = self._paths.get(path)
        if state is None:
            return None

        pace = state.pace(now)
        return None if pace is None else 1.0 / pace

    def one_more(self, path: PeerPath, now: float, reads: int = 1) -> float | None:
        """The bytes/s that a new load of `reads` parallel reads can expect, sharing the path with the open reads.

        If that rests on a confirmed rate, the rate is in doubt until a fetch or a probe renews it. The doubt counts
        from when a probe may run: after one of a slow link on eight lanes, that is later than `RATE_DOUBTED_S`.
        """
        rate = self.bytes_per_s(path, now)
        if rate is None:
            return None

        state = self._paths[path]
        if state.sampled_pace(now) is None:
            state.doubted_at = min(state.doubted_at, max(now, self.next_probe_at))
        return rate / (1 + state.active / reads)

    def link_bytes_per_s(self, now: float) -> float | None:
        """The rate of all remote paths together; None if it is unknown, or too old."""
        return self._link.confirmed(now)

    def link_factor(self, paths: Collection[PeerPath], now: float, reads: int = 1) -> float:
        """The part of `one_more` that the link leaves to each remote path of a new load that uses all of `paths`."""
        link_rate = self.link_bytes_per_s(now)
        remote_rates = [self.bytes_per_s(path, now) or 0.0 for path in paths if path.is_remote]
        if link_rate is None or not remote_rates:
            return 1.0

        demand = sum(remote_rates)
        for path, state in self._on_link.items():
            if path not in paths:
                demand += (state.confirmed(now) or 0.0) * min(state.active / reads, 1.0)

        capacity = max(link_rate, *remote_rates)  # one path may have shown that the link has become faster
        return capacity / max(demand, capacity)

    def rtt_s(self, path: PeerPath, pinged_s: float | None) -> float:
        """The round-trip time: the minimum of the reads' response time and the membership ping (`pinged_s`), since
        noise only ever inflates it. 0 if both are unknown."""
        state = self._paths.get(path)
        read_s = state.rtt_s if state is not None else None
        if pinged_s is None or read_s is None:
            return pinged_s or read_s or 0.0
        return min(pinged_s, read_s)

    def document(self, now: float) -> list[PathRow]:
        """The measurements for display: one row for each path, sorted by peer."""
        return [
            {
                "peer": path.peer,
                "backend": path.backend,
                "tier": path.tier or "ram",
                "bytes_per_s": self.bytes_per_s(path, now),
                "confirmed_bytes_per_s": state.confirmed(now),
                "confirmed_age_s": None if state.confirmed(now) is None else now - state.confirmed_at,
                "rtt_s": state.rtt_s,
                "age_s": now - state.sampled_at if state.s_per_byte is not None else None,
                "reads": state.active,
                "bytes": state.total_bytes,
            }
            for path, state in sorted(self._paths.items())
        ]

    # --- internals -------------------------------------------------------------------------------------------------
    def _time_trip(self, state: _PathState, size_bytes: int, now: float) -> None:
        took_s = max(0.0, now - state.first - size_bytes * (state.s_per_byte or 0.0))
        state.first = 0.0
        if size_bytes >= RATE_SAMPLE_BYTES_MIN and state.s_per_byte is None:  # their transfer time is unknown
            return

        old = state.rtt_s
        if old is None or took_s < old:
            state.rtt_s = took_s
        else:  # rise slowly: one slow response means a busy peer; many mean that the network route has changed
            state.rtt_s = old + RATE_NEW_SHARE * RATE_NEW_SHARE * (took_s - old)

    def _sample(self, state: _PathState, size_bytes: int, now: float) -> None:
        s_per_byte = (now - state.window_at) / size_bytes
        state.window_at = now
        state.bytes = 0
        if not state.takes_samples(now):
            return

        old = state.s_per_byte
        if old is None or now - state.sampled_at > RATE_STALE_S:
            state.s_per_byte = s_per_byte
            state.best_s_per_byte = None
        else:
            state.s_per_byte = old + RATE_NEW_SHARE * (s_per_byte - old)
            fast, slow = sorted((old, s_per_byte))
            agrees = slow <= RATE_AGREES_FACTOR * fast
            state.best_s_per_byte = state.s_per_byte if agrees else fast
            if agrees or state.confirmed(now) is None:
                state.confirm(1 / state.best_s_per_byte, now, is_lower_bound=state.is_shared)

        state.sampled_at = now

    def _sample_burst(self, state: _PathState, now: float) -> None:
        is_sampled = state.sampled_at > state.burst_at and state.takes_samples(now)
        is_usable = state.burst_bytes >= RATE_BURST_BYTES_MIN and 0 < state.burst_s < RATE_STALE_S
        if state.s_per_byte is None or not (is_sampled and is_usable):
            return

        s_per_byte = state.burst_s / state.burst_bytes
        has_stalled = s_per_byte > RATE_AGREES_FACTOR * min(state.s_per_byte, state.burst_expected_s_per_byte)
        estimates = state.s_per_byte, state.best_s_per_byte or state.s_per_byte
        if has_stalled or all(math.isclose(s_per_byte, old, rel_tol=RATE_BURST_TOLERANCE) for old in estimates):
            return

        state.s_per_byte = s_per_byte
        if state.best_s_per_byte is not None:
            state.best_s_per_byte = s_per_byte
            state.confirm(1 / s_per_byte, state.sampled_at, is_lower_bound=state.is_shared)

    def _lapse(self, state: _PathState, size_bytes: int, now: float) -> None:
        if now >= state.lapse_until:
            state.lapses_s = min(RATE_STALE_S, 2 * state.lapses_s) or RATE_LAPSE_S
            state.lapse_until = now + state.lapses_s

        sharing_paths = max(len(self._on_link), 1) if state.is_shared else 1  # alone, it could be this much faster
        state.lapse_s_per_byte = (now - state.window_at) / size_bytes / sharing_paths
