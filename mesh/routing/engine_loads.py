"""An agent's table of the load that its own engines report, from which it builds the node's `NodeLoad`.

An engine sends its prefill rate with each get, and its queue separately (`Mesh.tell_load`). No I/O, no clock.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from statistics import fmean
from typing import Final, NamedTuple

import msgspec

from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.protocol.engine_report import EngineReport, read_report
from kvmesh.routing.memory_pressure import MemoryPressure
from kvmesh.routing.node_load import NO_REPORT, EngineStatus, NodeLoad, RelayedReport

ENGINES_MAX: Final = 64
"""Processes whose load an agent remembers: those with the newest reports."""
QUEUE_KEPT_S: Final = 10.0
"""An engine that has not reported its queue for this time has most likely ended."""
RATE_KEPT_S: Final = 600.0
"""A rate changes with the model and the machine, not with the load."""
SERVED_KEPT_S: Final = 86_400.0
"""An idle engine reports nothing, but its chunks are still there."""
REPLACED_S: Final = 600.0
"""How long an engine is listed as down while another one serves its model on the node, unless ``--engine`` names it."""
STALLED_S: Final = 30.0


class ProcessId(NamedTuple):
    """A client of an agent. Its PID is only for display, since processes in different containers often share one."""

    pid: int
    token: str = ""
    """Random. Older clients send none."""
    url: str = ""
    """Tells the load reports of older clients apart."""


def valid_rate(rate: float | None) -> float | None:
    """A client's prefill rate, if it is one."""
    return rate if rate and 0 < rate < math.inf else None  # NaN is neither


@dataclass(slots=True)
class _Process:
    """What one client has reported, each part with its time. A call may have any of the parts."""

    queue_tokens: float = 0.0
    open_requests: int = 0
    queue_at: float = -math.inf
    rate: float = 0.0
    rate_at: float = -math.inf
    serves: dict[str, str] = field(default_factory=dict)
    serves_all: bool = False
    serves_at: float = -math.inf
    url: str = ""
    url_at: float = -math.inf
    role: str = "both"
    role_at: float = -math.inf
    report: bytes = b""
    report_at: float = -math.inf
    namespaces: NamespaceSet | None = None
    has_ended: bool = False
    """It has no connection any more."""

    def has_queue(self, now: float) -> bool:
        return now - self.queue_at < QUEUE_KEPT_S


class EngineLoads:
    """The reports of the engines of one node."""

    def __init__(self, urls: tuple[str, ...] = ()) -> None:
        self.urls = urls
        """The URLs at which they take requests (``--engine``)."""
        self.pressure = MemoryPressure()
        self._processes: dict[ProcessId, _Process] = {}
        """The one with the newest report comes last."""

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
        """Record a report of the process `engine`: its running and waiting tokens, its prefill rate, its models, or
        where it takes requests. None: not in this report. `serves_all`, `role`: see `Mesh.tell_load`."""
        if queue_tokens is None and not (rate or serves or url or role or namespaces or report):
            return
        if queue_tokens is not None and read_report(report) is None:
            report = msgspec.json.encode(EngineReport(int(queue_tokens), open_requests))

        process = self._newest(engine if engine.token else engine._replace(url=url))
        process.namespaces = namespaces or process.namespaces
        if queue_tokens is not None:
            process.queue_tokens, process.open_requests, process.queue_at = queue_tokens, open_requests, now
        if rate is not None:
            process.rate, process.rate_at = rate, now
        if serves:
            process.serves, process.serves_all, process.serves_at = serves, serves_all, now
        if url:
            process.url, process.url_at = url, now
        if role is not None:
            process.role, process.role_at = role, now
        if report:
            process.report, process.report_at = report, now

    def _newest(self, engine: ProcessId) -> _Process:
        """The record of a process that reports. A full table forgets clients that serve no model first."""
        process = self._processes.pop(engine, None) or _Process()
        process.has_ended = False
        if len(self._processes) >= ENGINES_MAX:
            del self._processes[min(self._processes, key=lambda one: bool(self._processes[one].serves))]

        self._processes[engine] = process
        return process

    def tell_rate(self, engine: ProcessId, now: float, rate: float | None) -> float | None:
        """Record the prefill rate that comes with a call, which may be any number. Returns it if it is one."""
        rate = valid_rate(rate)
        self.tell(engine, now, rate=rate)
        return rate

    def ended(self, engine: ProcessId) -> None:
        """A process has closed its last connection. Its models count only as long as no other one serves them."""
        for name, process in self._processes.items():
            if name._replace(url="") == engine:
                process.report = b""
                process.has_ended = bool(process.serves)

    def load(self, now: float, paths: Mapping[str, float], *, is_draining: bool = False) -> NodeLoad:
        """The load of the node. `paths`: see `NodeLoad`."""
        processes = self._processes.values()
        default_url = self._default_url(now)
        reports = tuple(
            RelayedReport(one.url or default_url, max(now - one.report_at, 0.0), msgspec.Raw(one.report))
            for one in processes
            if one.report and now - one.report_at < QUEUE_KEPT_S
        )
        sets = {one.namespaces: None for one in reversed(processes) if one.namespaces and not one.has_ended}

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
            evicted_share=self.pressure.evicted_share,
        )

    def endpoint_of(self, engine: ProcessId, now: float) -> tuple[str, int]:
        """The URL of a process, and its data-parallel rank there. The URL is empty if it is unknown."""
        process = self._processes.get(engine) or _Process()
        return process.url or self._default_url(now), (read_report(process.report) or NO_REPORT).rank

    def rate(self, now: float) -> float | None:
        """The mean prefill rate of the engines; None if none has reported one."""
        return _mean_load(self._processes.values(), now).prefill_tokens_per_s

    def serves(self, now: float) -> dict[str, str]:
        """The namespaces of all models, as JSON, by the models' names in requests."""
        ended = [one.serves for one in self._serving(now) if one.has_ended]  # they may come back
        return {name: space for served in (*ended, *self.served(now)) for name, space in served.items()}

    def served(self, now: float) -> list[dict[str, str]]:
        """The same for each engine, first its own model, then adapters: of those that run, if there are any."""
        serving = self._serving(now)
        return [one.serves for one in serving if not one.has_ended] or [one.serves for one in serving]

    def served_at(self, url: str, is_loopback: bool, now: float) -> dict[str, str]:
        """The namespaces of the engine at `url`, by model name, where they certainly have all of its chunks.

        An engine that reports no URL may be the one at ``--engine``, or without that flag at any loopback URL. Then all
        engines that serve a name must agree on its namespace.
        """
        running = [one for one in self._serving(now) if not one.has_ended]
        possible = rivals = [one for one in running if one.url.rstrip("/").removesuffix("/v1") == url]
        if not possible and (url in self.urls if self.urls else is_loopback):
            possible, rivals = [one for one in running if not one.url], running

        return {
            name: space
            for process in possible
            for name, space in process.serves.items()
            if all(one.serves[name] == space and one.serves_all for one in rivals if name in one.serves)
        }

    def _serving(self, now: float) -> list[_Process]:
        return [one for one in self._processes.values() if now - one.serves_at < SERVED_KEPT_S]

    def _fresh_urls(self, now: float) -> list[str]:
        return [one.url for one in self._processes.values() if now - one.url_at < QUEUE_KEPT_S]

    def _default_url(self, now: float) -> str:
        """The ``--engine`` of processes that report no URL. Empty unless exactly one is left for them, and they all
        serve one model: otherwise some belong to another server."""
        told = self._fresh_urls(now)
        untold = [url for url in self.urls if url not in told]
        running = [one for one in self._serving(now) if not (one.url or one.has_ended)]
        models = {next(iter(one.serves)) for one in running}
        return untold[0] if len(untold) == 1 and len(models) <= 1 else ""

    def _roles(self, now: float) -> dict[str, str]:
        """See `NodeLoad.roles`. A router cannot tell apart the processes at one URL."""
        roles: dict[str, str] = {}
        for one in self._processes.values():
            if now - one.role_at < QUEUE_KEPT_S and not one.has_ended:
                roles[one.url] = one.role if roles.get(one.url, one.role) == one.role else "both"
        return roles if set(roles.values()) - {"both"} else {}

    def _statuses(self, now: float, default_url: str) -> tuple[EngineStatus, ...]:
        """One for each URL. A running process replaces one that has ended."""
        serving = self._serving(now)
        running_models = {model for one in serving if not one.has_ended for model in one.serves}

        found: dict[str, EngineStatus] = {}
        for process in sorted(serving, key=lambda one: not one.has_ended):
            url, model = process.url or default_url, next(iter(process.serves))
            age_s = now - (process.report_at if process.report else process.serves_at)
            if not process.has_ended:
                found[url or model] = EngineStatus(url, model, _state_of(read_report(process.report), age_s))
            elif age_s < REPLACED_S or model not in running_models or url in self.urls:
                found[url or model] = EngineStatus(url, model, "down")

        named = self.urls if all(engine.url for engine in found.values()) else ()
        return (*found.values(), *(EngineStatus(url, "", "absent") for url in named if url not in found))

    def _by_engine(self, now: float) -> dict[str, NodeLoad]:
        """The ranks of a data-parallel server are processes with one URL."""
        ranks: dict[str, list[_Process]] = {}
        for process in self._processes.values():
            if process.has_queue(now) and not process.has_ended:
                ranks.setdefault(process.url, []).append(process)

        return {
            url: msgspec.structs.replace(_mean_load(own, now), serves=own[-1].serves)
            for url, own in ranks.items()
            if url and len(ranks) > 1
        }


def _state_of(report: EngineReport | None, age_s: float) -> str:
    """Of a running process. See `EngineStatus.state`."""
    report = report or NO_REPORT
    if report.since_step_s is not None and report.since_step_s + age_s > STALLED_S:
        return "stalled"
    return "leaving" if report.is_leaving else "up"


def _mean_load(processes: Collection[_Process], now: float) -> NodeLoad:
    queues = [one for one in processes if one.has_queue(now)]
    rates = [one.rate for one in processes if now - one.rate_at < RATE_KEPT_S]
    return NodeLoad(
        queue_tokens=fmean(one.queue_tokens for one in queues) if queues else None,
        prefill_tokens_per_s=fmean(rates) if rates else None,
        open_requests=round(fmean(one.open_requests for one in queues)) if queues else 0,
        ranks=max(len(queues), 1),
    )
