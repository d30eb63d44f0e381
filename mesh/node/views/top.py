"""The *top* query: the counters of all agents, and the prefixes that save the most prefill time in the cluster.

Each agent counts for itself (`kvmesh.agent.usage.counters`). This module queries them all, at most once in
`TOP_FRESH_S`. An agent that has failed or does not respond in time is listed without counters. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import heapq
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import chain
from typing import Annotated, Final, cast

import msgspec
from msgspec.structs import asdict, replace

from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.membership import Member, MemberState
from kvmesh.node.views.savings import cluster_savings, period_text
from kvmesh.protocol.histogram import quantile
from kvmesh.protocol.queries.calls import Call, ask_peer
from kvmesh.protocol.queries.member_meta import cache_bytes_of
from kvmesh.protocol.queries.views import StatsQuery, UsageQuery
from kvmesh.protocol.reasons import SOURCES
from kvmesh.protocol.responses.stats import BreakRow
from kvmesh.protocol.responses.top import ModelUsageRow, PrefixRow, RoutingQuality, TopResponse, Ttft, UsageRow
from kvmesh.protocol.responses.usage import NodeUsage, Prefix, largest

TOP_FRESH_S: Final = 0.5
TOP_TIMEOUT_S: Final = 0.5
PREFIXES_SHOWN_MAX: Final = 50
CLIENTS_SHOWN_MAX: Final = 3


class _Histogram(msgspec.Struct):
    bounds_s: Annotated[list[float], msgspec.Meta(max_length=64)]
    counts: list[int]
    period_s: float = 0.0
    """The time that it covers, unless it counts from the router's start."""

    def buckets(self) -> dict[float, int]:
        """The counts by their upper bound."""
        return dict(zip((*self.bounds_s, math.inf), self.counts, strict=False))


class _Engine(msgspec.Struct):
    url: str
    state: str


class _Breaks(msgspec.Struct):
    model: str
    cause: str
    requests: int
    lost_tokens: int
    clients: list[str] = []


class RouterUsage(msgspec.Struct):
    """The subset of a router's statistics (`kvmesh.router.statistics`) that this module reads."""

    ttft: _Histogram
    engines: list[_Engine]
    recent_ttft: _Histogram | None = None
    breaks: list[_Breaks] | None = None
    recent_checks: dict[str, int] = {}
    """The counts of the router's recent self-check outcomes."""
    warnings: list[str] = []


class _Stats(msgspec.Struct):
    router: RouterUsage | None = None


class Top:
    """Collects the usage of all agents."""

    def __init__(self, discovery: Discovery, own: Callable[[], NodeUsage] | None, call: Call) -> None:
        """`own` returns this node's usage, and is None unless it is an agent; `call` queries other nodes."""
        self._discovery = discovery
        self._own = own
        self._call = call
        self._asking = asyncio.Lock()
        self._known: TopResponse | None = None
        self._known_until = 0.0

    async def document(self) -> TopResponse:
        """The response: each agent's counters, sorted by name, and the prefixes that save the most prefill time."""
        async with self._asking:  # concurrent callers share one round of queries
            if self._known is None or time.monotonic() >= self._known_until:
                self._known = await self._ask_all()
                self._known_until = time.monotonic() + TOP_FRESH_S
            return self._known

    async def routers(self) -> dict[str, RouterUsage]:
        """The statistics of the routers that respond, by name."""
        members = [member for member in self._members("router") if member.state is MemberState.ALIVE]
        asked = (ask_peer(self._call, member.address, StatsQuery(), _Stats, TOP_TIMEOUT_S) for member in members)
        answers = zip(members, await asyncio.gather(*asked), strict=True)
        return {member.name: stats.router for member, stats in answers if stats and stats.router}

    def _members(self, role: str) -> list[Member]:
        return [member for member in self._discovery.members() if member.role == role]

    async def _ask_all(self) -> TopResponse:
        members = [member for member in self._members("agent") if member.state is not MemberState.LEFT]
        members.sort(key=lambda member: member.name)
        answers, routers = await asyncio.gather(asyncio.gather(*map(self._ask, members)), self.routers())

        nodes = list(map(_usage_row, members, answers))
        answered = [usage for usage in answers if usage is not None]
        prefixes = {member.name: usage.prefixes for member, usage in zip(members, answers, strict=True) if usage}
        gap = self._discovery.view_gap
        return {
            "nodes": nodes,
            "view_gap": "" if gap is None else gap.reason,
            "savings": cluster_savings(
                {node["name"]: node.get("recent") for node in nodes if not node["cache_node"]},
                sum(usage.memory_bytes for usage in answered),
                has_disks=any(usage.disk for usage in answered),
            ),
            "breaks": _breaks([router.breaks for router in routers.values() if router.breaks is not None]),
            "routing": _routing(routers.values()),
            "ttft": _ttft([router.recent_ttft for router in routers.values() if router.recent_ttft]),
            "models": _models(answered),
            "prefixes": _merged_prefixes(prefixes),
            "tenants": msgspec.to_builtins(largest(row for usage in answered for row in usage.tenants)),
        }

    async def _ask(self, member: Member) -> NodeUsage | None:
        if member.name == self._discovery.identity.name and self._own is not None:
            return self._own()
        if member.state is MemberState.FAILED:
            return None
        return await ask_peer(self._call, member.address, UsageQuery(), NodeUsage, TOP_TIMEOUT_S)


def _usage_row(member: Member, usage: NodeUsage | None) -> UsageRow:
    counters = {} if usage is None else asdict(usage)
    for merged in ("prefixes", "tenants", "prompt_tokens_by_model"):
        counters.pop(merged, None)

    row = {"name": member.name, "answers": usage is not None, "cache_node": bool(cache_bytes_of(member.meta))}
    return cast("UsageRow", row | counters)


def _breaks(by_router: list[list[_Breaks]]) -> list[BreakRow] | None:
    """The prefix-cache breaks of all routers, summed by model and cause, most lost tokens first. None if no router
    counts them."""
    if not by_router:
        return None

    sums: dict[tuple[str, str], _Breaks] = {}
    for row in chain.from_iterable(by_router):
        known = sums.setdefault((row.model, row.cause), replace(row, requests=0, lost_tokens=0))
        known.requests += row.requests
        known.lost_tokens += row.lost_tokens
        known.clients = list(dict.fromkeys(known.clients + row.clients))[:CLIENTS_SHOWN_MAX]
    return [cast("BreakRow", asdict(row)) for row in sorted(sums.values(), key=lambda row: -row.lost_tokens)]


def _routing(routers: Iterable[RouterUsage]) -> RoutingQuality | None:
    """How accurately the routers predicted the chunk keys of recent prompts (`kvmesh.router.engines.self_check`). None
    if no router has checked a prompt."""
    checks: Counter[str] = Counter()
    warnings: dict[str, None] = {}
    for router in routers:
        checks.update(router.recent_checks)
        warnings |= dict.fromkeys(router.warnings)

    requests = checks.total()
    if not requests:
        return None
    return {
        "requests": requests,
        "blind_share": checks["blind"] / requests,
        "mispredicted_share": checks["mispredicted"] / requests,
        "unreported_share": checks["unreported"] / requests,
        "warnings": list(warnings),
    }


def _ttft(histograms: list[_Histogram]) -> Ttft | None:
    """The quantiles of the routers' histograms together. None if they are empty."""
    counts: Counter[float] = Counter()
    for histogram in histograms:
        counts.update(histogram.buckets())

    buckets = sorted(counts.items())
    p50_s = quantile(buckets, 0.5)
    p90_s = quantile(buckets, 0.9)
    if p50_s is None or p90_s is None:
        return None

    period_s = max(histogram.period_s for histogram in histograms)
    return {
        "period_s": period_s,
        "period": period_text(period_s),
        "requests": counts.total(),
        "p50_s": p50_s,
        "p90_s": p90_s,
    }


def _models(answers: Iterable[NodeUsage]) -> list[ModelUsageRow]:
    """The prompt tokens of each model on all agents, the busiest model first."""
    tokens: defaultdict[str, Counter[str]] = defaultdict(Counter)
    nodes: Counter[str] = Counter()
    for usage in answers:
        for model, by_source in usage.prompt_tokens_by_model.items():
            tokens[model].update(by_source)
            nodes[model] += 1

    return [
        {"model": model, "nodes": nodes[model], "prompt_tokens": {source: tokens[model][source] for source in SOURCES}}
        for model in sorted(tokens, key=lambda model: (-tokens[model].total(), model))
    ]


def _merged_prefixes(by_node: Mapping[str, list[Prefix]]) -> list[PrefixRow]:
    """Merge the prefixes that the nodes report, and return those that saved the most prefill time, in that order."""
    by_key: dict[bytes, Prefix] = {}
    for prefix in chain.from_iterable(by_node.values()):
        known = by_key.get(prefix.key)
        if known is not None:
            prefix = replace(
                prefix,
                gets=known.gets + prefix.gets,
                saved_prefill_s=known.saved_prefill_s + prefix.saved_prefill_s,
                label=known.label or prefix.label,
                served_as=known.served_as or prefix.served_as,
            )
        by_key[prefix.key] = prefix

    nodes = {prefix.key: node for node, prefixes in by_node.items() for prefix in prefixes}
    best = heapq.nlargest(PREFIXES_SHOWN_MAX, by_key.values(), key=lambda prefix: (prefix.saved_prefill_s, prefix.gets))
    return [_prefix_row(prefix, nodes[prefix.key]) for prefix in best]


def _prefix_row(prefix: Prefix, node: str) -> PrefixRow:
    marks = [mark.hex() for mark in prefix.marks]
    return cast("PrefixRow", {"key": marks[-1], "node": node} | asdict(prefix) | {"marks": marks})
