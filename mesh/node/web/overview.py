"""Builds the web UI's JSON document: the last hour's history, the nodes, and each node's share of the top prefixes.

It has only what fits on a screen: the nodes with the most chunks, the largest namespaces, and in each the prefixes that
save the most prefill time. The rest is only counted. Names from peers are truncated to `TEXT_MAX` characters.
`Overview` rebuilds the document at most once every `FRESH_S`, however many browser tabs are open.

The history needs the counters of all agents every few seconds. If each agent of a large cluster asked for them, the
calls would grow with the square of its size. So in a large cluster an agent records only for an hour after its web UI
was last open.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from kvmesh.base.wording import natural_order
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.journal.map import ClusterMap, NamespaceSummary
from kvmesh.keys import descriptions
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.views.cache_map import served_names
from kvmesh.node.views.cluster_views import ClusterViews
from kvmesh.node.views.health_poll import HealthPoll
from kvmesh.node.views.namespace_names import namespace_names
from kvmesh.node.views.top import RouterUsage
from kvmesh.node.web import history
from kvmesh.prompts.breaks.detector import ADVICE
from kvmesh.protocol.reasons import SOURCES
from kvmesh.protocol.responses.cache_map import MappedPrefix
from kvmesh.protocol.responses.nodes import MemberRow, NodesResponse
from kvmesh.protocol.responses.top import TopResponse, UsageRow

NODES_SHOWN_MAX: Final = 256
NAMESPACES_SHOWN_MAX: Final = 32
MOVES_SHOWN_MAX: Final = 64
TEXT_MAX: Final = 120
NAMES_SHOWN_MAX: Final = 8
"""How many models and engines are shown for one node."""
RECORDING_AGENTS_MAX: Final = 8
"""In a cluster of up to this many agents, each agent records the history even if nobody has its web UI open."""
FRESH_S: Final = 3.0
"""The web UI polls at this interval."""
RATE_PERIOD_MAX_S: Final = 15.0
"""If the previous measurement is older than this, no rates are shown. They would describe the past, not the present."""

type Received = Mapping[str, Mapping[str, int] | None]
"""Total bytes received since startup, as ``{receiver: {sender: bytes}}``; None for a receiver that reports none."""
_FIELDS: Final = ("revision", "dtype", "layout", "chunk_tokens", "shard")

log = logging.getLogger(__name__)


class Overview:
    """Builds and caches the document that this process's web UI shows."""

    def __init__(self, views: ClusterViews, health: HealthPoll, discovery: Discovery) -> None:
        self._views = views
        self._health = health
        self._discovery = discovery
        self._history = history.History()
        self._asking = asyncio.Lock()
        self._made = b""
        self._made_at = -math.inf
        self._received: Received = {}

    async def document(self) -> bytes:
        """The document as JSON."""
        async with self._asking:  # callers that wait here find a fresh document
            if time.monotonic() - self._made_at >= FRESH_S:
                await self._refresh()
            return self._made

    async def _refresh(self) -> None:
        nodes = self._views.nodes()
        top = await self._views.top.document()

        now = time.monotonic()
        received = {node["name"]: node.get("received") for node in top["nodes"]}
        rates = bytes_per_s(self._received, received, now - self._made_at)
        self._made_at = now
        self._received = received

        loads, routers, problems, prefixes = await asyncio.gather(
            self._views.route.loads(),
            self._views.top.routers(),
            self._health.problems(),
            self._views.prefix_holders.of(top["prefixes"]),
        )
        document = overview(nodes, self._discovery.map, top, prefixes, rates, loads, routers)
        charts = {"history": self._history.document(now), "history_ttft_s": self._history.ttft_s(now)}
        self._made = msgspec.json.encode(document | charts | {"problems": problems})

    async def record_history(self) -> None:
        """Periodically sample the cluster's counters for the history charts, until cancelled."""
        while True:
            await asyncio.sleep(history.SAMPLE_S)
            is_watched = time.monotonic() - self._made_at < history.SPAN_S
            is_agent = self._discovery.identity.role == "agent"
            if is_watched or not is_agent or len(self._discovery.agents()) <= RECORDING_AGENTS_MAX:
                await self._sample()

    async def _sample(self) -> None:
        top, routers = await asyncio.gather(self._views.top.document(), self._views.top.routers())
        counts: dict[str, history.Counts] = {}
        for node in top["nodes"]:
            if node["answers"]:
                tokens: dict[Any, int] = _prompt_tokens(node)
                counts[node["name"]] = {"bytes": node["bytes_in"], **tokens}
        for name, router in routers.items():
            counts[name] = dict(router.ttft.buckets().items())

        self._history.add(time.monotonic(), counts)


def bytes_per_s(before: Received, now: Received, passed_s: float) -> dict[tuple[str, str], float] | None:
    """The transfer rates between two measurements, keyed by (sender, receiver). A receiver is omitted if it is missing
    from the earlier measurement, because it did not respond or has just started. None if that one is too old."""
    if passed_s >= RATE_PERIOD_MAX_S:
        return None

    rates: dict[tuple[str, str], float] = {}
    for target, received in now.items():
        earlier = before.get(target)
        if earlier is not None and received:
            rates |= {(source, target): (size - earlier.get(source, 0)) / passed_s for source, size in received.items()}
    return rates


def overview(
    nodes: NodesResponse,
    cluster: ClusterMap,
    top: TopResponse,
    prefixes: Iterable[MappedPrefix],
    rates: Mapping[tuple[str, str], float] | None,
    loads: Mapping[str, NodeLoad],
    routers: Mapping[str, RouterUsage],
) -> dict[str, Any]:
    """Build the web UI's document.

    `nodes`, `top`: the responses to the queries of the same names.
    `rates`: the transfer rates from `bytes_per_s`.

    Each namespace and prefix in the result has a list `held`: its chunk count on each node, in the order of ``nodes``.
    """
    summary = cluster.summary(cluster.sizes.largest(NAMESPACES_SHOWN_MAX))
    members = [node for node in nodes["nodes"] if node["state"] != "left"]
    agents = [node for node in members if node["role"] == "agent"]
    others = [node for node in members if node["role"] != "agent"]
    shown = _shown_agents(agents)
    names = [node["name"] for node in shown]

    usage = {node["name"]: node for node in top["nodes"] if node["answers"]}
    missed, tokens = _totals(usage.values())
    states = _engine_states(routers.values())

    return {
        "node": nodes["nodes"][0]["name"],
        "join_refusal": nodes["join_refusal"],
        "joining": nodes["joining"],
        "view_gap": nodes["view_gap"],
        "map_complete": summary.complete and not nodes["view_gap"],
        "nodes_total": len(agents),
        "nodes": [_node(node, usage.get(node["name"])) | _load(loads.get(node["name"]), states) for node in shown],
        "others": [_member(node) | {"role": node["role"]} for node in others[:NODES_SHOWN_MAX]],
        "namespaces_total": len(cluster.sizes.sizes),
        "namespaces": _namespaces(summary.namespaces, prefixes, names, served_names(loads.values())),
        "tenants": [{**tenant, "name": tenant["name"][:TEXT_MAX]} for tenant in top["tenants"]],
        "breaks": [
            {**row, "advice": ADVICE.get(row["cause"], "")} for row in (top["breaks"] or ())[:NAMESPACES_SHOWN_MAX]
        ],
        "routing": top["routing"],
        "savings": top["savings"],
        "ttft": top["ttft"],
        "bytes_per_s": None if rates is None else round(sum(max(rate, 0) for rate in rates.values())),
        "moves": _moves(rates or {}, names),
        "missed_chunks": missed,
        "prompt_tokens": tokens,
    }


def _shown_agents(agents: Sequence[MemberRow]) -> list[MemberRow]:
    """Select the agents to show, sorted by name. If there are too many, prefer those that are not alive, then those
    with the most chunks."""
    ranked = sorted(agents, key=lambda node: (node["state"] == "alive", -int(node["chunks"])))
    return sorted(ranked[:NODES_SHOWN_MAX], key=lambda node: natural_order(node["name"]))


def _engine_states(routers: Iterable[RouterUsage]) -> dict[str, str]:
    """The state of each engine as routers see it, by URL."""
    return {engine.url: engine.state[:TEXT_MAX] for router in routers for engine in router.engines}


def _totals(usages: Iterable[UsageRow]) -> tuple[Counter[str], Counter[str]]:
    """The cluster's missed chunks by reason, and its prompt tokens by source."""
    missed: Counter[str] = Counter()
    tokens = Counter(dict.fromkeys(SOURCES, 0))
    for usage in usages:
        missed.update(usage["missed_chunks"])
        tokens.update(_prompt_tokens(usage))
    return missed, tokens


def _prompt_tokens(usage: UsageRow) -> dict[str, int]:
    return {source: usage["prompt_tokens"].get(source, 0) for source in SOURCES}


def _namespaces(
    spaces: Iterable[NamespaceSummary],
    prefixes: Iterable[MappedPrefix],
    names: Sequence[str],
    served: Mapping[tuple[str, str], str],
) -> list[dict[str, Any]]:
    """The namespaces, the largest first, each with its prefixes."""
    by_namespace = defaultdict(list)
    for prefix in prefixes:
        by_namespace[prefix["namespace_id"]].append(_prefix(prefix, names))

    spaces = sorted(spaces, key=lambda space: -space.totals.size_bytes)
    return [
        _space(space, names) | {"name": name, "prefixes": by_namespace[space.namespace_id.hex()]}
        for space, name in zip(spaces, namespace_names(spaces, served), strict=True)
    ]


def _moves(rates: Mapping[tuple[str, str], float], names: Sequence[str]) -> list[dict[str, int]]:
    """The fastest transfers between the shown nodes, which are given as indexes into `names`."""
    indexes = {name: index for index, name in enumerate(names)}
    return [
        {"source": indexes[source], "target": indexes[target], "bytes_per_s": round(rate)}
        for (source, target), rate in sorted(rates.items(), key=lambda move: -move[1])[:MOVES_SHOWN_MAX]
        if rate >= 1 and source in indexes and target in indexes
    ]


def _member(node: MemberRow) -> dict[str, Any]:
    version = node["version"][:TEXT_MAX] if node["version"] else node["version"]
    return {"name": node["name"], "state": node["state"], "version": version}


def _load(load: NodeLoad | None, states: Mapping[str, str]) -> dict[str, Any]:
    """A node's models, engines and load. `states` maps each engine's URL to its state as the routers see it."""
    if load is None:
        return {}
    return {
        "models": [name[:TEXT_MAX] for name in list(load.serves)[:NAMES_SHOWN_MAX]],
        "engines": [{"state": states.get(url)} for url in load.engines[:NAMES_SHOWN_MAX]],
        "queue_tokens": None if load.queue_tokens is None else round(load.queue_tokens),
        "open_requests": load.open_requests,
    }


def _node(node: MemberRow, usage: UsageRow | None) -> dict[str, Any]:
    """A node with its cache usage. `usage` is its row in the ``top`` response, or None if it did not respond."""
    document = _member(node) | {name: node[name] for name in ("chunks", "bytes", "cache_node")}
    if usage is None:
        return document

    tier = usage.get("disk")
    if tier:
        problem = next((str(disk["state"]) for disk in tier["disks"] if disk["state"] not in ("used", "loading")), "")
        document["disk"] = {"used_bytes": tier["chunk_bytes"], "size_bytes": tier["size_bytes"], "problem": problem}

    document["prompt_tokens"] = _prompt_tokens(usage)
    for name in ("memory_bytes", "held_bytes", "local_chunks", "fetched_chunks", "saved_prefill_s"):
        document[name] = usage[name]
    document["missed_chunks"] = sum(usage["missed_chunks"].values())
    return document


def _space(space: NamespaceSummary, names: Sequence[str]) -> dict[str, Any]:
    fields = descriptions.description_fields(space.description)
    return {
        "id": space.namespace_id.hex(),
        "model": str(fields.get("model", ""))[:TEXT_MAX],
        "fields": {name: str(fields[name])[:TEXT_MAX] for name in _FIELDS if name in fields},
        "chunks": space.totals.chunks,
        "bytes": space.totals.size_bytes,
        "held": [space.held.get(name, 0) for name in names],
    }


def _prefix(prefix: MappedPrefix, names: Sequence[str]) -> dict[str, Any]:
    """A prefix, and how many of its leading chunks each node holds."""
    runs = {holder["node"]: holder["run_chunks"] for holder in prefix["holders"]}
    return {
        "key": prefix["key"],
        "label": prefix["label"][:TEXT_MAX],
        "chunks": prefix["chunks"],
        "gets": prefix["gets"],
        "saved_prefill_s": round(prefix["saved_prefill_s"], 3),
        "held": [runs.get(name, 0) for name in names],
    }
