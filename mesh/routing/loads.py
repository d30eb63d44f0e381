"""The load of engines: what engines of this node report to its agent, and what other agents report of theirs.

An engine sends its prefill rate with each get, and its queue separately (`Mesh.tell_load`). Loads are not part of
gossip: a process that routes asks the agents, each at most once in `LOAD_FRESH_S`. A node that does not answer is not a
candidate, and is not asked again for `SILENT_S`, so that prompts do not wait for it. Runs on the loop.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from statistics import fmean, median
from types import MappingProxyType
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from kvmesh.fetch.price import PrefillCost
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.protocol import queries
from kvmesh.protocol.engine_report import EngineReport, read_report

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
LOAD_FRESH_S: Final = 0.5
LOAD_TIMEOUT_S: Final = 0.25
SILENT_S: Final = 5.0

Positive = Annotated[float, msgspec.Meta(gt=0)]


class ProcessId(NamedTuple):
    """A client of an agent. Its PID is only for display, since processes in different containers often share one."""

    pid: int
    token: str = ""
    """Random. Older clients send none."""
    url: str = ""
    """Tells the load reports of older clients apart."""


class AgentEndpoints(NamedTuple):
    """Where an agent is, and where its engines are."""

    address: str
    engines: Collection[str] = ()
    """URLs."""
    models: Mapping[str, str] = MappingProxyType({})
    """The namespace of each model that these serve, as JSON, by the model's name in requests."""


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
    sent_tokens: float = 0.0
    """The `prefill_work` that this process has sent there since the report. Reports do not have this field."""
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
        """Ranks that cannot be selected, as those of SGLang and of older releases, count as one engine."""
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
            own.sets = self.sets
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


def valid_rate(rate: float | None) -> float | None:
    """A client's prefill rate, if it is one."""
    return rate if rate and 0 < rate < math.inf else None  # NaN is neither


def common_slowdown(loads: Iterable[NodeLoad]) -> float:
    """The `PrefillCost.slowdown` of engines that serve one model. Those that have prefilled long prompts know it."""
    known = [slowdown for load in loads if (slowdown := load.newest_report.prefill_slowdown) is not None]
    return median(known) if known else 0.0


class EngineLoads:
    """The reports of the engines of one node."""

    def __init__(self, urls: tuple[str, ...] = ()) -> None:
        self.urls = urls
        """The URLs at which they take requests (``--engine``)."""
        self._queues: dict[ProcessId, tuple[tuple[float, int], float]] = {}  # process → tokens and requests, time
        self._rates: dict[ProcessId, tuple[float, float]] = {}  # process → tokens a second, time
        self._serves: dict[ProcessId, tuple[dict[str, str], float]] = {}
        self._told_urls: dict[ProcessId, tuple[str, float]] = {}
        self._serves_all: dict[ProcessId, tuple[bool, float]] = {}
        self._roles: dict[ProcessId, tuple[str, float]] = {}
        self._sets: dict[ProcessId, tuple[NamespaceSet, float]] = {}
        self._reports: dict[ProcessId, tuple[bytes, float]] = {}
        self._ended: set[ProcessId] = set()
        """Processes that have no connection any more."""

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
        queue = None if queue_tokens is None else (queue_tokens, open_requests)
        if queue_tokens is not None and read_report(report) is None:
            report = msgspec.json.encode(EngineReport(int(queue_tokens), open_requests))
        tables: tuple[tuple[dict[ProcessId, tuple[Any, float]], Any], ...] = (
            (self._queues, queue),
            (self._rates, rate),
            (self._serves, serves or None),
            (self._told_urls, url or None),
            (self._serves_all, serves_all if serves else None),
            (self._roles, role),
            (self._sets, namespaces),
            (self._reports, report or None),
        )
        engine = engine if engine.token else engine._replace(url=url)
        self._ended.discard(engine)
        for table, value in tables:
            if value is not None:
                table.pop(engine, None)
                table[engine] = value, now
                if len(table) > ENGINES_MAX:
                    del table[next(iter(table))]

    def tell_rate(self, engine: ProcessId, now: float, rate: float | None) -> float | None:
        """Record the prefill rate that comes with a call, which may be any number. Returns it if it is one."""
        rate = valid_rate(rate)
        self.tell(engine, now, rate=rate)
        return rate

    def ended(self, engine: ProcessId) -> None:
        """A process has closed its last connection. Its models count only as long as no other one serves them."""
        self._reports = {one: kept for one, kept in self._reports.items() if one._replace(url="") != engine}
        self._ended.update(one for one in self._serves if one._replace(url="") == engine)

    def load(self, now: float, paths: Mapping[str, float], *, is_draining: bool = False) -> NodeLoad:
        """The load of the node. `paths`: see `NodeLoad`."""
        urls = tuple(dict.fromkeys([*self.urls, *self._fresh_urls(now)]))
        roles: dict[str, str] = {}
        for engine, (role, at) in self._roles.items():
            if now - at < QUEUE_KEPT_S and engine not in self._ended:
                url = self._told_urls.get(engine, ("",))[0]
                roles[url] = role if roles.get(url, role) == role else "both"  # a router cannot tell them apart
        roles = roles if set(roles.values()) - {"both"} else {}
        default = self._default_url(now)
        reports = tuple(
            RelayedReport(self._told_urls.get(engine, (default,))[0], max(now - at, 0.0), msgspec.Raw(text))
            for engine, (text, at) in self._reports.items()
            if now - at < QUEUE_KEPT_S
        )
        return msgspec.structs.replace(
            self._mean_load(self._queues.keys() | self._rates.keys(), now),
            paths=dict(paths),
            serves=self.serves(now),
            engines=urls,
            roles=roles,
            by_engine=self._by_engine(now),
            is_draining=is_draining,
            reports=reports,
            statuses=self._statuses(now, default),
            sets=tuple({one: None for engine, (one, _) in reversed(self._sets.items()) if engine not in self._ended}),
        )

    def endpoint_of(self, engine: ProcessId, now: float) -> tuple[str, int]:
        """The URL of a process, and its data-parallel rank there. The URL is empty if it is unknown."""
        url = self._told_urls[engine][0] if engine in self._told_urls else self._default_url(now)
        report = read_report(self._reports[engine][0]) if engine in self._reports else None
        return url, (report or NO_REPORT).rank

    def _fresh_urls(self, now: float) -> list[str]:
        return [url for url, at in self._told_urls.values() if now - at < QUEUE_KEPT_S]

    def _default_url(self, now: float) -> str:
        """The ``--engine`` of processes that report no URL; empty unless exactly one is left for them."""
        told = self._fresh_urls(now)
        untold = [url for url in self.urls if url not in told]
        return untold[0] if len(untold) == 1 else ""

    def _statuses(self, now: float, default_url: str) -> tuple[EngineStatus, ...]:
        """One for each URL. A running process replaces one that has ended."""
        fresh, found = self._fresh(now), dict[str, EngineStatus]()
        running = {model for engine in fresh.keys() - self._ended for model in fresh[engine]}
        for engine in sorted(fresh, key=lambda engine: engine not in self._ended):
            url, model = self._told_urls.get(engine, (default_url,))[0], next(iter(fresh[engine]))
            text, reported_at = self._reports.get(engine, (b"", self._serves[engine][1]))
            report, age_s = read_report(text) or NO_REPORT, now - reported_at
            if engine not in self._ended:
                is_stalled = report.since_step_s is not None and report.since_step_s + age_s > STALLED_S
                state = "stalled" if is_stalled else "leaving" if report.is_leaving else "up"
                found[url or model] = EngineStatus(url, model, state)
            elif age_s < REPLACED_S or model not in running or url in self.urls:
                found[url or model] = EngineStatus(url, model, "down")
        named = self.urls if all(engine.url for engine in found.values()) else ()
        return (*found.values(), *(EngineStatus(url, "", "absent") for url in named if url not in found))

    def _by_engine(self, now: float) -> dict[str, NodeLoad]:
        """The ranks of a data-parallel server are processes with one URL."""
        ranks: dict[str, list[ProcessId]] = {}
        for engine, (_, at) in self._queues.items():
            if now - at < QUEUE_KEPT_S and engine not in self._ended:
                ranks.setdefault(self._told_urls.get(engine, ("",))[0], []).append(engine)
        return {
            url: msgspec.structs.replace(self._mean_load(own, now), serves=self._serves.get(own[-1], ({},))[0])
            for url, own in ranks.items()
            if url and len(ranks) > 1
        }

    def _mean_load(self, engines: Collection[ProcessId], now: float) -> NodeLoad:
        queues = [queue for one, (queue, at) in self._queues.items() if one in engines and now - at < QUEUE_KEPT_S]
        rates = [rate for one, (rate, at) in self._rates.items() if one in engines and now - at < RATE_KEPT_S]
        return NodeLoad(
            queue_tokens=fmean(tokens for tokens, _ in queues) if queues else None,
            prefill_tokens_per_s=fmean(rates) if rates else None,
            open_requests=round(fmean(requests for _, requests in queues)) if queues else 0,
            ranks=max(len(queues), 1),
        )

    def rate(self, now: float) -> float | None:
        """The mean prefill rate of the engines; None if none has reported one."""
        rates = [rate for rate, at in self._rates.values() if now - at < RATE_KEPT_S]
        return sum(rates) / len(rates) if rates else None

    def serves(self, now: float) -> dict[str, str]:
        """The namespaces of all models, as JSON, by the models' names in requests."""
        fresh = self._fresh(now)
        ended = [served for engine, served in fresh.items() if engine in self._ended]  # they may come back
        return {name: space for served in (*ended, *self.served(now)) for name, space in served.items()}

    def served(self, now: float) -> list[dict[str, str]]:
        """The same for each engine, first its own model, then adapters: of those that run, if there are any."""
        fresh = self._fresh(now)
        return [served for engine, served in fresh.items() if engine not in self._ended] or list(fresh.values())

    def served_at(self, url: str, is_loopback: bool, now: float) -> dict[str, str]:
        """The namespaces of the engine at `url`, by model name, where they certainly have all of its chunks.

        An engine that reports no URL may be the one at ``--engine``, or without that flag at any loopback URL. Then all
        engines that serve a name must agree on its namespace.
        """
        running = {engine: served for engine, served in self._fresh(now).items() if engine not in self._ended}
        told = {engine: one.rstrip("/").removesuffix("/v1") for engine, (one, _) in self._told_urls.items()}
        possible = rivals = [engine for engine in running if told.get(engine) == url]
        if not possible and (url in self.urls if self.urls else is_loopback):
            possible, rivals = [engine for engine in running if engine not in told], list(running)
        return {
            name: space
            for engine in possible
            for name, space in running[engine].items()
            if all(running[one][name] == space and self._serves_all[one][0] for one in rivals if name in running[one])
        }

    def _fresh(self, now: float) -> dict[ProcessId, dict[str, str]]:
        fresh = {engine: served for engine, (served, at) in self._serves.items() if now - at < SERVED_KEPT_S}
        self._ended &= fresh.keys()
        return fresh


class AgentLoads:
    """The loads that agents have reported."""

    def __init__(self, call: queries.Call, own_name: str, own_load: Callable[[], NodeLoad]) -> None:
        self._call = call
        self._own_name = own_name
        self._own_load = own_load
        self._known: dict[str, tuple[NodeLoad | None, float]] = {}  # name → load, end of its validity
        self._asking = asyncio.Lock()

    async def of(self, agents: Mapping[str, str]) -> dict[str, NodeLoad]:
        """The loads of the agents that answer, by name. `agents`: addresses by name."""
        async with self._asking:  # callers that wait here find fresh answers
            now = time.monotonic()
            self._known = {name: entry for name, entry in self._known.items() if entry[1] > now}
            await asyncio.gather(*(self._ask(name, agents[name]) for name in agents.keys() - self._known.keys()))
            known = self._known
        return {name: load for name in agents if (load := known[name][0]) is not None}

    async def _ask(self, name: str, address: str) -> None:
        if name == self._own_name:
            load: NodeLoad | None = self._own_load()
        else:
            load = await queries.ask_peer(self._call, address, queries.LoadQuery(), NodeLoad, LOAD_TIMEOUT_S)
        for own in () if load is None else (load, *load.by_engine.values()):
            own.reported_at = time.monotonic()
        self._known[name] = load, time.monotonic() + (SILENT_S if load is None else LOAD_FRESH_S)
