"""The load report that an agent sends to routers: the queues, throughput, models and status of its engines.

`engine_loads` builds the report, and `loads` polls it. No I/O, no clock.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Iterable, Mapping
from statistics import fmean, median
from typing import Annotated, Final

import msgspec

from kvmesh.cost.price import PrefillCost
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.protocol.engine_report import REFUSAL, EngineReport, read_report
from kvmesh.protocol.responses.agent_stats import OWN_DISK
from kvmesh.protocol.responses.nodes import EngineRow

type Positive = Annotated[float, msgspec.Meta(gt=0)]


class RelayedReport(msgspec.Struct):
    """An `EngineReport` that an agent received `age_s` seconds ago and forwards unchanged."""

    url: str
    age_s: Annotated[float, msgspec.Meta(ge=0)]
    report: msgspec.Raw


class EngineStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """An engine as its agent sees it."""

    url: str
    model: str
    state: str
    """A `ReportedState`; ``down``: it has disconnected; ``absent``: ``--engine`` names it, but it never reported."""
    has_left: bool = False
    """It is down after an orderly exit."""
    is_forgotten: bool = False
    """No view lists it. Routers still know its model, and that the node has no engine for it."""


NO_REPORT: Final = EngineReport()


class NodeLoad(msgspec.Struct, omit_defaults=True, dict=True):
    """The load of a node's engines: their mean, and the values of each engine (`of`). None means unknown."""

    queue_tokens: Annotated[float, msgspec.Meta(ge=0)] | None = None
    prefill_tokens_per_s: Positive | None = None
    paths: dict[str, Positive] = {}
    """The bandwidth that the node has measured, in bytes per second: from peers, and from its own disks
    (`OWN_DISK`)."""
    serves: dict[str, str] = {}
    """The models of its engines, by their names in requests: the namespace of each, as JSON."""
    engines: tuple[str, ...] = ()
    """The URLs at which its engines take requests."""
    open_requests: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The number of requests that are waiting, prefilling or decoding."""
    roles: dict[str, str] = {}
    """The role of its engines by their URLs; under "" the role of engines without a URL. Empty if all are "both"."""
    by_engine: dict[str, NodeLoad] = {}
    """Each engine's load by its URL, if the node has several engines that report a URL. `serves` is left out where it
    equals the node's."""
    is_draining: bool = False
    """The agent neither stores nor fetches chunks any more."""
    sets: tuple[NamespaceSet, ...] = ()
    """The namespaces of each engine configuration."""
    reports: tuple[RelayedReport, ...] = ()
    """The last report of each running process."""
    statuses: tuple[EngineStatus, ...] = ()
    """The status of each engine."""
    ranks: Annotated[int, msgspec.Meta(ge=1)] = 1
    """The number of processes over which this load is averaged."""
    prompt_seq: Annotated[int, msgspec.Meta(ge=0)] = 0
    """See `ReportedPrompts.seq`."""
    evicted_share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    """See `MemoryPressure`."""
    disk_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The size of the node's working disks."""
    total_bytes_per_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    """The bandwidth from all other hosts together; 0 if it is unknown."""
    report: EngineReport = NO_REPORT
    """The engine's own report; set only on per-engine loads returned by `of`. Like `reported_at`, it is not sent."""
    reported_at: float = 0.0
    """When the load was reported, on this process's clock."""

    def of(self, url: str, rank: int = 0) -> NodeLoad:
        """The load of the engine at `url`; that of the node, if its engines cannot be told apart."""
        return self._by_rank.get((url, rank)) or self.by_engine.get(url, self)

    def ranks_at(self, url: str) -> list[int]:
        """The data-parallel ranks of this node that a request to `url` can select."""
        return [rank for rank_url, rank in self._by_rank if rank_url == url] or [0]

    @functools.cached_property
    def decoded_reports(self) -> list[tuple[RelayedReport, EngineReport]]:
        """The valid ones of `reports`, each with its content."""
        decoded = ((relayed, read_report(relayed.report)) for relayed in self.reports)
        return [(relayed, report) for relayed, report in decoded if report is not None]

    @property
    def has_unassigned_engines(self) -> bool:
        """Whether some URL lacks a report while a connector reports without a URL: the agent cannot pair them."""
        if {relayed.url for relayed in self.reports}.issuperset(self.engines):
            return False
        return any(
            not relayed.url and report.tag_header and not report.is_headless for relayed, report in self.decoded_reports
        )

    def with_servers(self, server_urls: Mapping[str, str]) -> NodeLoad:
        """This load with each headless rank at its server's URL. `server_urls`: by `EngineReport.server_id`."""
        reports = []
        moves = []
        for relayed, report in self.decoded_reports:
            url = server_urls.get(report.server_id, relayed.url) if report.is_headless else relayed.url
            reports.append(msgspec.structs.replace(relayed, url=url))
            if url != relayed.url:
                moves.append((relayed.url, url))
        if not moves:
            return self

        vacated = {old for old, _ in moves} - {relayed.url for relayed in reports}
        urls = dict.fromkeys([*self.engines, *(new for _, new in moves)])
        by_engine = self.by_engine | {new: self.by_engine[old] for old, new in moves if old in self.by_engine}
        return msgspec.structs.replace(
            self,
            reports=tuple(reports),
            engines=tuple(url for url in urls if url not in vacated),
            roles=self.roles | {new: self.roles[old] for old, new in moves if old in self.roles},
            by_engine={url: load for url, load in by_engine.items() if url not in vacated},
        )

    def url_of(self, own_url: str, rank: int) -> str:
        """The URL of the engine that its agent knows by `own_url` and `rank`. It differs for a headless rank."""
        if (own_url, rank) in self._by_rank:
            return own_url

        urls = {relayed.url for relayed, report in self.decoded_reports if report.is_headless and report.rank == rank}
        return urls.pop() if len(urls) == 1 else own_url

    @functools.cached_property
    def _by_rank(self) -> dict[tuple[str, int], NodeLoad]:
        """The loads by URL and rank. Data-parallel ranks whose reports name no rank count as one engine."""
        groups: dict[tuple[str, int], list[tuple[float, EngineReport]]] = {}
        for relayed, report in self.decoded_reports:
            if relayed.url:
                groups.setdefault((relayed.url, report.rank), []).append((relayed.age_s, report))

        loads = {}
        for (url, rank), aged_reports in groups.items():
            age_s, newest = min(aged_reports, key=lambda aged: aged[0])
            shared = self.by_engine.get(url, self)
            older_rate = shared.prefill_tokens_per_s if newest.measured_tokens is None else None
            loads[url, rank] = msgspec.structs.replace(
                shared,
                queue_tokens=fmean(report.queue_tokens for _, report in aged_reports),
                open_requests=round(fmean(report.open_requests for _, report in aged_reports)),
                prefill_tokens_per_s=newest.prefill_tokens_per_s or older_rate,
                serves={} if newest.has_notice(REFUSAL) else shared.serves,
                by_engine={},
                ranks=len(aged_reports),
                report=newest,
                reported_at=self.reported_at - age_s,
            )
        return loads

    @functools.cached_property
    def newest_report(self) -> EngineReport:
        """This engine's report; for a node, the newest report of any of its engines."""
        if self.report is not NO_REPORT or not self.reports:
            return self.report

        newest = min(self.reports, key=lambda relayed: relayed.age_s)
        return read_report(newest.report) or NO_REPORT

    @functools.cached_property
    def link_bytes_per_s(self) -> float:
        """The median bandwidth from peers; 0 if the node has measured none."""
        rates = [rate for source, rate in self.paths.items() if source != OWN_DISK]
        return median(rates) if rates else 0.0

    def prefill_cost(self, slowdown: float | None = None) -> PrefillCost | None:
        """The cost model of prefill; None if no rate was reported. `slowdown` defaults to the reported value."""
        if not self.prefill_tokens_per_s:
            return None

        report = self.newest_report
        if slowdown is None:
            slowdown = report.prefill_slowdown or 0.0
        return PrefillCost.measured_at(report.measured_position, self.prefill_tokens_per_s, slowdown)

    def queue_work(self, slowdown: float) -> float:
        """`queue_tokens` weighted by position: the number of tokens at position 0 that take equally long to prefill."""
        return (self.queue_tokens or 0.0) * (1 + slowdown * self.newest_report.queue_position)

    def role_of(self, url: str) -> str | None:
        """The role of the engine at `url`. None: no engine has reported lately."""
        if self.queue_tokens is None:
            return None
        return self.roles.get(url, self.roles.get("", "both"))

    def engine_rows(self) -> list[EngineRow]:
        """`statuses`, for the *nodes* query."""
        rows = []
        for engine in self.statuses:
            row: EngineRow = {"url": engine.url, "model": engine.model, "state": engine.state}
            if engine.has_left:
                row["stopped"] = True
            if not engine.is_forgotten:
                rows.append(row)
        return rows

    @functools.cached_property
    def base_models(self) -> set[str]:
        """The names that the node's engines serve or have served, without LoRA adapters."""
        shared = {name for name, space in self.serves.items() if " lora " not in space}
        return shared | {engine.model for engine in self.statuses if engine.model}

    @property
    def is_down(self) -> bool:
        """Whether the node had engines, and all have disconnected."""
        return {engine.state for engine in self.statuses} - {"absent"} == {"down"}

    @property
    def only_prefills(self) -> bool:
        """Whether no engine of the node decodes."""
        return set(self.roles.values()) == {"prefill"}

    def __post_init__(self) -> None:
        for engine in self.by_engine.values():
            engine.paths = self.paths
            engine.total_bytes_per_s = self.total_bytes_per_s
            engine.is_draining = self.is_draining
            engine.serves = engine.serves or self.serves
            engine.sets = self.sets
            engine.evicted_share = self.evicted_share
            engine.prefill_tokens_per_s = engine.prefill_tokens_per_s or self.prefill_tokens_per_s

    def encode(self) -> bytes:
        """The load as JSON, for other processes."""
        sent = copy.copy(self)
        sent.by_engine = {}
        for url, engine in self.by_engine.items():
            serves = {} if engine.serves == self.serves else engine.serves
            sent.by_engine[url] = msgspec.structs.replace(engine, paths={}, sets=(), serves=serves)
        return msgspec.json.encode(sent)


NO_LOAD: Final = NodeLoad()


def common_slowdown(loads: Iterable[NodeLoad]) -> float:
    """The median `PrefillCost.slowdown` of engines that serve the same model; 0 if none has measured it.

    An engine can measure the slowdown only after it has prefilled long prompts.
    """
    reported = (load.newest_report.prefill_slowdown for load in loads)
    known = [slowdown for slowdown in reported if slowdown is not None]
    return median(known) if known else 0.0


def common_link_bytes_per_s(loads: Iterable[NodeLoad]) -> float:
    """The median peer bandwidth of the nodes in `loads`; 0 if none has measured it."""
    known = [load.link_bytes_per_s for load in loads if load.link_bytes_per_s]
    return median(known) if known else 0.0


SERVED_KEPT_S: Final = 86_400.0
"""How long an engine's list of models stays valid. An idle engine reports nothing, but its chunks are still cached."""
