"""The load report that an agent sends to routers: the queues, throughput, models and status of its engines.

`engine_loads` builds the report, and `loads` polls it. No I/O, no clock.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Iterable
from statistics import fmean, median
from typing import Annotated, Final

import msgspec

from kvmesh.disk import OWN_DISK
from kvmesh.fetch.price import PrefillCost
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.protocol.engine_report import EngineReport, read_report

Positive = Annotated[float, msgspec.Meta(gt=0)]


class RelayedReport(msgspec.Struct):
    """An `EngineReport` as its agent got it, `age_s` ago."""

    url: str
    age_s: Annotated[float, msgspec.Meta(ge=0)]
    report: msgspec.Raw


class EngineStatus(msgspec.Struct, frozen=True):
    """An engine as its agent sees it."""

    url: str
    model: str
    state: str
    """``up``; ``leaving``; ``stalled``: no step or report for `STALLED_S`; ``down``: it has disconnected; ``absent``:
    ``--engine`` names it, but it has never reported."""


NO_REPORT: Final = EngineReport()


class NodeLoad(msgspec.Struct, omit_defaults=True, dict=True):
    """What a node reports of its engines: their mean, and each one's own figures (`of`). None: unknown."""

    queue_tokens: Annotated[float, msgspec.Meta(ge=0)] | None = None
    prefill_tokens_per_s: Positive | None = None
    paths: dict[str, Positive] = {}
    """Bytes a second from peers, and from the node's own disks (`OWN_DISK`), as the node measured them."""
    serves: dict[str, str] = {}
    """The models of its engines, by their names in requests: the namespace of each, as JSON."""
    engines: tuple[str, ...] = ()
    """The URLs at which they take requests."""
    open_requests: Annotated[int, msgspec.Meta(ge=0)] = 0
    """Requests that wait, prefill or decode. Older agents neither send nor read it."""
    serves_with_lookahead: dict[str, str] = {}
    """On the wire, the entries of `serves` with `lookahead_tokens`. Older nodes refuse such a namespace, and ignore
    this field."""
    roles: dict[str, str] = {}
    """The role of its engines by their URLs; under "" that of those which report none. Empty if all are "both"."""
    by_engine: dict[str, NodeLoad] = {}
    """By URL, if the node has several engines that report theirs. `serves` is left out where it equals the node's."""
    is_draining: bool = False
    """The agent neither stores nor fetches chunks any more."""
    sets: tuple[NamespaceSet, ...] = ()
    """The namespaces of each engine configuration. Older nodes neither send nor read it."""
    reports: tuple[RelayedReport, ...] = ()
    """One for each running process. Older nodes neither send nor read it."""
    statuses: tuple[EngineStatus, ...] = ()
    """Older nodes neither send nor read it."""
    ranks: Annotated[int, msgspec.Meta(ge=1)] = 1
    """The processes of which this is the mean."""
    prompt_seq: Annotated[int, msgspec.Meta(ge=0)] = 0
    """See `ReportedPrompts.seq`. Older nodes neither send nor read it."""
    evicted_share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    """See `MemoryPressure`. Older nodes neither send nor read it."""
    report: EngineReport = NO_REPORT
    """In the result of `of`: that engine's report. Like `reported_at`, it is not sent."""
    reported_at: float = 0.0
    """On this process's clock."""

    def of(self, url: str, rank: int = 0) -> NodeLoad:
        """The load of the engine at `url`; that of the node, if its engines cannot be told apart."""
        return self._by_rank.get((url, rank)) or self.by_engine.get(url, self)

    def ranks_at(self, url: str) -> list[int]:
        """The data-parallel ranks of this node that a request to `url` can select."""
        return [rank for own, rank in self._by_rank if own == url] or [0]

    @functools.cached_property
    def _by_rank(self) -> dict[tuple[str, int], NodeLoad]:
        """Ranks that cannot be selected, as those of older releases, count as one engine."""
        groups: dict[tuple[str, int], list[tuple[float, EngineReport]]] = {}
        for one in self.reports:
            if one.url and (report := read_report(one.report)) is not None:
                groups.setdefault((one.url, report.rank), []).append((one.age_s, report))
        found = {}
        for (url, rank), own in groups.items():
            (age_s, newest), shared = min(own, key=lambda one: one[0]), self.by_engine.get(url, self)
            older_rate = shared.prefill_tokens_per_s if newest.measured_tokens is None else None
            found[url, rank] = msgspec.structs.replace(
                shared,
                queue_tokens=fmean(report.queue_tokens for _, report in own),
                open_requests=round(fmean(report.open_requests for _, report in own)),
                prefill_tokens_per_s=newest.prefill_tokens_per_s or older_rate,
                by_engine={},
                ranks=len(own),
                report=newest,
                reported_at=self.reported_at - age_s,
            )
        return found

    @functools.cached_property
    def newest_report(self) -> EngineReport:
        """That of this engine; for a node, the newest of its engines."""
        if self.report is not NO_REPORT or not self.reports:
            return self.report
        return read_report(min(self.reports, key=lambda one: one.age_s).report) or NO_REPORT

    @functools.cached_property
    def link_bytes_per_s(self) -> float:
        """The median of its measured paths from peers; 0 if it has measured none."""
        rates = [rate for source, rate in self.paths.items() if source != OWN_DISK]
        return median(rates) if rates else 0.0

    def prefill_cost(self, slowdown: float | None = None) -> PrefillCost | None:
        """None if it has reported no rate. `slowdown`: by default its own."""
        if not self.prefill_tokens_per_s:
            return None

        report = self.newest_report
        slowdown = (report.prefill_slowdown or 0.0) if slowdown is None else slowdown
        return PrefillCost.measured_at(report.measured_position, self.prefill_tokens_per_s, slowdown)

    def queue_work(self, slowdown: float) -> float:
        """`queue_tokens`, as the number of tokens at the start of a prompt that take as long."""
        return (self.queue_tokens or 0.0) * (1 + slowdown * self.newest_report.queue_position)

    def role_of(self, url: str) -> str | None:
        """The role of the engine at `url`. None: no engine has reported lately."""
        return None if self.queue_tokens is None else self.roles.get(url, self.roles.get("", "both"))

    @property
    def is_down(self) -> bool:
        """Whether the node had engines, and all have disconnected."""
        return {engine.state for engine in self.statuses} - {"absent"} == {"down"}

    @property
    def only_prefills(self) -> bool:
        """Whether no engine of the node decodes."""
        return set(self.roles.values()) == {"prefill"}

    def __post_init__(self) -> None:
        if self.serves_with_lookahead:
            self.serves, self.serves_with_lookahead = self.serves | self.serves_with_lookahead, {}
        for own in self.by_engine.values():
            own.paths, own.is_draining, own.serves = self.paths, self.is_draining, own.serves or self.serves
            own.sets, own.evicted_share = self.sets, self.evicted_share
            own.prefill_tokens_per_s = own.prefill_tokens_per_s or self.prefill_tokens_per_s

    def encode(self) -> bytes:
        """As JSON, for other processes."""
        sent = copy.copy(self)
        newer = {name: one for name, one in self.serves.items() if '"lookahead_tokens"' in one}
        sent.serves = {name: one for name, one in self.serves.items() if name not in newer}
        sent.serves_with_lookahead = newer
        sent.by_engine = {
            url: msgspec.structs.replace(own, paths={}, sets=(), serves={} if own.serves == self.serves else own.serves)
            for url, own in self.by_engine.items()
        }
        return msgspec.json.encode(sent)


NO_LOAD: Final = NodeLoad()


def common_slowdown(loads: Iterable[NodeLoad]) -> float:
    """The `PrefillCost.slowdown` of engines that serve one model. Those that have prefilled long prompts know it."""
    known = [slowdown for load in loads if (slowdown := load.newest_report.prefill_slowdown) is not None]
    return median(known) if known else 0.0


def common_link_bytes_per_s(loads: Iterable[NodeLoad]) -> float:
    """The bandwidth between these nodes; 0 if none has measured it."""
    known = [load.link_bytes_per_s for load in loads if load.link_bytes_per_s]
    return median(known) if known else 0.0
