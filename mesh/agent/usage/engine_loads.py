"""An agent's table of the load that its own engines report, from which it builds the node's `NodeLoad`.

An engine sends its prefill rate with each get, and its queue separately (`Mesh.tell_load`). No I/O, no clock.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from statistics import fmean
from typing import Final, NamedTuple, get_args
from urllib.parse import urlsplit

import msgspec

from kvmesh.agent.usage.memory_pressure import MemoryPressure
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.node.scoring.node_load import NO_REPORT, SERVED_KEPT_S, EngineStatus, NodeLoad, RelayedReport
from kvmesh.protocol.engine_report import REFUSAL, EngineReport, Notice, ReportedState, read_report
from kvmesh.protocol.responses.agent_stats import EngineProcess

ENGINES_MAX: Final = 64
"""How many processes an agent tracks. It keeps those with the newest reports."""
QUEUE_KEPT_S: Final = 10.0
"""A queue report expires after this time: an engine that is silent for so long has most likely exited."""
RATE_KEPT_S: Final = 600.0
"""How long a reported prefill rate stays valid. The rate depends on the model and the machine, not on the load."""
RATE_MIN: Final = 1e-12
RATE_MAX: Final = 1e18
"""The range of prefill rates, in tokens per second: far wider than any engine's, but no sum or quotient overflows."""
REPLACED_S: Final = 600.0
"""How long an exited engine stays listed if it has left in order, or if another engine on the node serves its model. An
engine that ``--engine`` names stays listed beyond this time."""
_WORST_FIRST: Final = get_args(ReportedState)


class ProcessId(NamedTuple):
    """A client of an agent. Its PID is only for display, since processes in different containers often share one."""

    pid: int
    token: str = ""
    """A random identifier."""


class RunningEngine(NamedTuple):
    """An engine's process, with its last report."""

    name: str
    serves: dict[str, str]
    report: EngineReport
    is_silent: bool


def valid_rate(rate: float | None) -> float | None:
    """A client's prefill rate; None unless it is from `RATE_MIN` to `RATE_MAX`."""
    return rate if rate and RATE_MIN <= rate <= RATE_MAX else None  # NaN fails both comparisons


@dataclass(slots=True)
class _Process:
    """The latest values that one client has reported. Each has its own timestamp, since reports may be partial."""

    queue_tokens: float = 0.0
    open_requests: int = 0
    queue_at: float = -math.inf
    rate: float = 0.0
    rate_at: float = -math.inf
    serves: dict[str, str] = field(default_factory=dict)
    model: str = ""
    """The name of its base model. A connector that shares nothing has no `serves`."""
    serves_all: bool = False
    serves_at: float = -math.inf
    url: str = ""
    url_at: float = -math.inf
    port: int = 0
    """The port of its server, if the process reports no URL. `url` then follows from the port."""
    rank: int = 0
    role: str = "both"
    role_at: float = -math.inf
    report: bytes = b""
    report_at: float = -math.inf
    namespaces: NamespaceSet | None = None
    has_ended: bool = False
    """The process has closed its last connection."""
    connected_at: float = 0.0
    """When it connected, or else last said that it is starting."""
    is_leaving: bool = False
    """It lasts until the process connects anew: an engine's last report can overtake one from another thread."""
    expires_at: float = math.inf
    """For a process that the agent refuses, which has no connection whose end would show its exit."""

    def has_queue(self, now: float) -> bool:
        return now - self.queue_at < QUEUE_KEPT_S

    @property
    def is_engine(self) -> bool:
        return self.serves_at > -math.inf

    def apply(self, report: EngineReport, now: float, *, has_url: bool) -> None:
        self.port = 0 if has_url or report.is_headless else report.port
        self.rank = report.rank
        self.is_leaving |= report.is_leaving

        if report.is_starting:
            self.connected_at = now
        if report.model or report.notices:
            self.model = self.model or report.model
            self.serves_at = now
        if report.has_notice(REFUSAL):
            self.serves = {}
            self.namespaces = None


class EngineLoads:
    """The reports of the engines of one node."""

    def __init__(self, urls: tuple[str, ...] = ()) -> None:
        self.urls = urls
        """The URLs at which the engines take requests (``--engine``)."""
        self.pressure = MemoryPressure()
        self._processes: dict[ProcessId, _Process] = {}
        """The process with the newest report comes last."""
        self._connected: set[ProcessId] = set()

    @property
    def have_all_ended(self) -> bool:
        """Whether the node has had an engine, and none is connected."""
        return bool(self._processes) and not self._connected

    @property
    def have_measured_prefill(self) -> bool:
        """Whether an engine that has not ended has ever reported its prefill rate."""
        return any(process.rate and not process.has_ended for process in self._processes.values())

    def tell(
        self,
        engine: ProcessId,
        now: float,
        *,
        queue_tokens: float | None = None,
        open_requests: int = 0,
        rate: float | None = None,
        serves: dict[str, str] | None = None,
        url: str = "",
        serves_all: bool = False,
        role: str | None = None,
        namespaces: NamespaceSet | None = None,
        report: bytes = b"",
    ) -> None:
        """Record a report from the process `engine`. An argument that is None is not part of this report.

        `queue_tokens`: its running and waiting tokens.
        `rate`: its prefill rate.
        `serves`: its models.
        `url`: where it accepts requests.
        `serves_all`, `role`: see `Mesh.tell_load`.
        """
        rate = valid_rate(rate)
        if queue_tokens is None and not any((rate, serves, url, role, namespaces, report)):
            return

        decoded = read_report(report) if report else None
        if queue_tokens is not None and decoded is None:
            report = msgspec.json.encode(EngineReport(int(queue_tokens), open_requests))

        process = self._newest(engine, now)
        # An engine that has lost its connection and reports again is not leaving after all.
        if engine not in self._connected:
            self._connected.add(engine)
            process.connected_at = now
            process.is_leaving = False

        # A report may have only some fields, as when a get tells the rate. So each has its own time, and expires alone.
        process.namespaces = namespaces or process.namespaces
        if queue_tokens is not None:
            process.queue_tokens = queue_tokens
            process.open_requests = open_requests
            process.queue_at = now
        if rate is not None:
            process.rate = rate
            process.rate_at = now
        if serves:
            process.serves = serves
            process.model = next(iter(serves))
            process.serves_all = serves_all
            process.serves_at = now
        if url:
            process.url = url
            process.url_at = now
        if role is not None:
            process.role = role
            process.role_at = now
        if report:
            process.report = report
            process.report_at = now
        if decoded is not None:
            process.apply(decoded, now, has_url=bool(url))
        if process.port:
            self._match_ports(now)

    def tell_refused(self, engine: ProcessId, now: float, url: str, notice: Notice) -> None:
        """List an engine that the agent refuses, for as long as it keeps trying. It serves without the cache."""
        self.tell(engine, now, url=url, report=msgspec.json.encode(EngineReport(notices=(notice,))))
        self._processes[engine].expires_at = now + QUEUE_KEPT_S
        self._connected.discard(engine)

    def _match_ports(self, now: float) -> None:
        """Give each process that reports only a port the ``--engine`` URL with that port.

        A port that two servers report identifies neither: their containers publish it under different numbers.
        """
        running = [process for process in self._processes.values() if process.port and not process.has_ended]
        claims = Counter((process.port, process.rank) for process in running if process.has_queue(now))
        shared_ports = {port for (port, _), count in claims.items() if count > 1}

        for process in running:
            urls = [url for url in self.urls if urlsplit(url).port == process.port]
            if len(urls) == 1 and process.port not in shared_ports:
                process.url = urls[0]
                process.url_at = process.report_at
            else:
                process.url = ""
                process.url_at = -math.inf

    def _newest(self, engine: ProcessId, now: float) -> _Process:
        """Get or create the record of a process, and mark it as the most recent.

        If the table is full, clients that serve no model are evicted first.
        """
        if engine not in self._processes:
            self._forget_ended(now)

        process = self._processes.pop(engine, None) or _Process()
        process.has_ended = False
        if len(self._processes) >= ENGINES_MAX:
            del self._processes[min(self._processes, key=lambda name: self._processes[name].is_engine)]

        self._processes[engine] = process
        return process

    def _forget_ended(self, now: float) -> None:
        """Drop the processes that have disconnected, and of whose reports nothing is valid any more."""
        serving = set(map(id, self._serving(now)))
        for name, process in list(self._processes.items()):
            is_connected = name in self._connected
            is_recent = now - max(process.rate_at, process.report_at, process.role_at, process.url_at) < RATE_KEPT_S
            if not (is_connected or is_recent or id(process) in serving):
                del self._processes[name]

    def tell_rate(self, engine: ProcessId, now: float, rate: float | None) -> float | None:
        """Validate and record the prefill rate that a client sent with a call. Returns the rate, or None if invalid."""
        rate = valid_rate(rate)
        self.tell(engine, now, rate=rate)
        return rate

    def ended(self, engine: ProcessId) -> None:
        """Record that a process has closed its last connection. Its models stay listed until another serves them."""
        self._connected.discard(engine)
        if process := self._processes.get(engine):
            process.report = b""
            process.has_ended = process.is_engine

    def load(self, now: float, paths: Mapping[str, float], *, is_draining: bool = False) -> NodeLoad:
        """The load of the node. `paths`: see `NodeLoad`."""
        processes = self._processes.values()
        default_url = self._default_url(now)
        reports = tuple(
            RelayedReport(process.url or default_url, max(now - process.report_at, 0.0), msgspec.Raw(process.report))
            for process in processes
            if process.report and now - process.report_at < QUEUE_KEPT_S
        )
        sets = {
            process.namespaces: None for process in reversed(processes) if process.namespaces and not process.has_ended
        }

        return msgspec.structs.replace(
            _mean_load(processes, now),
            paths=dict(paths),
            serves=self.serves(now),
            engines=tuple(dict.fromkeys([*self.urls, *self._fresh_urls(now)])),
            roles=self._roles(now),
            by_engine=self._by_engine(now),
            is_draining=is_draining,
            reports=reports,
            statuses=self._statuses(now, default_url),
            sets=tuple(sets),
            evicted_share=self.pressure.evicted_share(now),
        )

    def processes(self, now: float) -> list[EngineProcess]:
        """When each engine has started or stopped, for the stats query."""
        default_url = self._default_url(now)
        return [
            {
                "url": process.url or default_url,
                "since_s": round(now - (process.serves_at if process.has_ended else process.connected_at), 1),
                "leaving": process.is_leaving,
            }
            for process in self._serving(now)
        ]

    def running(self, now: float) -> list[RunningEngine]:
        """The processes of engines that have not ended."""
        return [
            RunningEngine(
                process.url or f"the engine with the PID {engine.pid}",
                process.serves,
                read_report(process.report) or NO_REPORT,
                is_silent=now - process.report_at >= QUEUE_KEPT_S,
            )
            for engine, process in self._processes.items()
            if process.is_engine and not process.has_ended and now < process.expires_at
        ]

    def report_of(self, engine: ProcessId) -> EngineReport:
        """The last report of a process."""
        return read_report((self._processes.get(engine) or _Process()).report) or NO_REPORT

    def endpoint_of(self, engine: ProcessId, now: float) -> tuple[str, int]:
        """The URL of a process, and its data-parallel rank there. The URL is empty if it is unknown."""
        process = self._processes.get(engine) or _Process()
        return process.url or self._default_url(now), self.report_of(engine).rank

    def rate(self, now: float) -> float | None:
        """The mean prefill rate of the engines; None if none has reported one."""
        return _mean_load(self._processes.values(), now).prefill_tokens_per_s

    def serves(self, now: float) -> dict[str, str]:
        """The namespaces of all models, as JSON, by the models' names in requests."""
        ended = [process.serves for process in self._serving(now) if process.has_ended]  # they may restart
        return {name: space for served in (*ended, *self.served(now)) for name, space in served.items()}

    def served(self, now: float) -> list[dict[str, str]]:
        """The namespaces of each engine by model name: first its base model, then its LoRA adapters. Engines that have
        ended count only if none is running."""
        serving = [process for process in self._serving(now) if process.serves]
        running = [process for process in serving if not process.has_ended]
        return [process.serves for process in running or serving]

    def served_at(self, url: str, is_loopback: bool, now: float) -> dict[str, str]:
        """The namespaces of the engine at `url`, by model name. Omits a model unless its namespace is unambiguous and
        covers all of the engine's chunks for that model.

        An engine that reports no URL may be the one at ``--engine``, or without that flag at any loopback URL. Then all
        engines that serve a name must agree on its namespace.
        """
        running = [process for process in self._serving(now) if not process.has_ended]
        possible = [process for process in running if process.url.rstrip("/").removesuffix("/v1") == url]
        rivals = possible

        may_be_unreported = url in self.urls if self.urls else is_loopback
        if not possible and may_be_unreported:
            possible = [process for process in running if not process.url]
            rivals = running

        return {
            name: space
            for process in possible
            for name, space in process.serves.items()
            if all(rival.serves[name] == space and rival.serves_all for rival in rivals if name in rival.serves)
        }

    def _serving(self, now: float) -> list[_Process]:
        """The engines. One that has left in order does not turn into an absent one of ``--engine``."""
        return [
            process
            for process in self._processes.values()
            if now < process.expires_at
            if now - process.serves_at < SERVED_KEPT_S or (process.is_leaving and self._is_named(process))
        ]

    def _is_named(self, process: _Process) -> bool:
        """Whether this is the last engine that has run at a URL of ``--engine``."""
        same_url = [other for other in self._processes.values() if other.is_engine and other.url == process.url]
        is_last = bool(same_url) and same_url[-1] is process
        return is_last and (process.url in self.urls if process.url else len(self.urls) == 1)

    def _fresh_urls(self, now: float) -> list[str]:
        return [process.url for process in self._processes.values() if now - process.url_at < QUEUE_KEPT_S]

    def _default_url(self, now: float) -> str:
        """The ``--engine`` URL to assume for processes that report no URL; empty if that is ambiguous.

        Exactly one ``--engine`` URL must be unclaimed, and those processes must all serve the same model. Otherwise
        some of them belong to another server.
        """
        reported_urls = self._fresh_urls(now)
        unclaimed_urls = [url for url in self.urls if url not in reported_urls]
        without_url = [process for process in self._serving(now) if not (process.url or process.has_ended)]
        models = {process.model for process in without_url}
        if len(unclaimed_urls) == 1 and len(models) <= 1:
            return unclaimed_urls[0]
        return ""

    def _roles(self, now: float) -> dict[str, str]:
        """The value of `NodeLoad.roles`. Processes at one URL share a role, since a router cannot tell them apart."""
        roles: dict[str, str] = {}
        for process in self._processes.values():
            if now - process.role_at < QUEUE_KEPT_S and not process.has_ended:
                agrees = roles.get(process.url, process.role) == process.role
                roles[process.url] = process.role if agrees else "both"

        if all(role == "both" for role in roles.values()):
            return {}
        return roles

    def _statuses(self, now: float, default_url: str) -> tuple[EngineStatus, ...]:
        """The status of the engine at each URL. A running process replaces one that has ended."""
        serving = self._serving(now)
        running = [process for process in serving if not process.has_ended]
        running_models = {model for process in running for model in (process.model, *process.serves)}

        statuses: dict[str, EngineStatus] = {}
        for process in serving:
            url = process.url or default_url
            is_old = now - process.serves_at >= REPLACED_S and url not in self.urls
            if process.has_ended and not (is_old and process.model in running_models):
                has_left = process.is_leaving
                statuses[url or process.model] = EngineStatus(url, process.model, "down", has_left, has_left and is_old)

        states = [
            EngineStatus(process.url or default_url, process.model, _state_of(process, now)) for process in running
        ]
        for status in sorted(states, key=lambda status: -_WORST_FIRST.index(status.state)):
            statuses[status.url or status.model] = status

        return (*statuses.values(), *self._absent(statuses))

    def _absent(self, statuses: Mapping[str, EngineStatus]) -> list[EngineStatus]:
        """The engines that ``--engine`` names but that have not reported.

        Empty if some engine has reported without a URL, since it could be any of them.
        """
        if not all(engine.url for engine in statuses.values()):
            return []
        return [EngineStatus(url, "", "absent") for url in self.urls if url not in statuses]

    def _by_engine(self, now: float) -> dict[str, NodeLoad]:
        """The value of `NodeLoad.by_engine`. The ranks of a data-parallel server are processes with one URL."""
        ranks: dict[str, list[_Process]] = {}
        for process in self._processes.values():
            if process.has_queue(now) and not process.has_ended:
                ranks.setdefault(process.url, []).append(process)

        return {
            url: msgspec.structs.replace(_mean_load(processes, now), serves=processes[-1].serves)
            for url, processes in ranks.items()
            if url and len(ranks) > 1
        }


def _state_of(process: _Process, now: float) -> ReportedState:
    return (read_report(process.report) or NO_REPORT).state(now - process.report_at)


def _mean_load(processes: Collection[_Process], now: float) -> NodeLoad:
    rates = [process.rate for process in processes if now - process.rate_at < RATE_KEPT_S]
    rate = fmean(rates) if rates else None

    with_queue = [process for process in processes if process.has_queue(now)]
    if not with_queue:
        return NodeLoad(prefill_tokens_per_s=rate)

    return NodeLoad(
        queue_tokens=fmean(process.queue_tokens for process in with_queue),
        prefill_tokens_per_s=rate,
        open_requests=round(fmean(process.open_requests for process in with_queue)),
        ranks=len(with_queue),
    )
