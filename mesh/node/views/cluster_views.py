"""The read-only views of the cluster that every node offers: `kvmesh nodes`, `map`, `locate`, `route`, `explain`,
`top`.

They come from this process's cluster index and may be stale: only a node itself knows what it holds. Runs on the event
loop.
"""

from __future__ import annotations

import functools
import random
import statistics
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final, cast

import msgspec
from msgspec.structs import replace

from kvmesh.base.errors import CallerError
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.gossip.meta import public_key_text
from kvmesh.discovery.journal.map import NamespaceSummary
from kvmesh.discovery.journal.tally import Totals
from kvmesh.discovery.limits import DESCRIPTIONS_MAX
from kvmesh.discovery.membership import Member, MemberState
from kvmesh.keys import descriptions
from kvmesh.node.scoring.node_load import NO_LOAD, NodeLoad, common_slowdown
from kvmesh.node.scoring.order import best_order
from kvmesh.node.scoring.route import RouteQueryHandler
from kvmesh.node.views.cache_map import by_model, served_names
from kvmesh.node.views.explain import Explainer
from kvmesh.node.views.explain_load import LoadExplainer
from kvmesh.node.views.local_agent import LocalAgent, NoCache
from kvmesh.node.views.namespace_names import namespace_names
from kvmesh.node.views.prefix_holders import PrefixHolders
from kvmesh.node.views.request_search import search_cluster
from kvmesh.node.views.top import Top
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.queries.calls import ASK_TIMEOUT_S, Call, ask_peer
from kvmesh.protocol.queries.member_meta import ZONE_META, cache_bytes_of
from kvmesh.protocol.queries.table import Access, Later, QueryTable
from kvmesh.protocol.queries.views import (
    ExplainLoadQuery,
    ExplainQuery,
    LoadQuery,
    LocateQuery,
    MapQuery,
    ModelSpacesQuery,
    ModelsQuery,
    NodesQuery,
    OrderQuery,
    PeersRateQuery,
    RequestsQuery,
    RouteQuery,
    TopQuery,
)
from kvmesh.protocol.responses.agent_stats import PathRow
from kvmesh.protocol.responses.cache_map import IndexSummary, MapResponse, NamespaceRow
from kvmesh.protocol.responses.explain import ExplainResponse, RequestsResponse
from kvmesh.protocol.responses.locate import LocateResponse, PrefixHolder
from kvmesh.protocol.responses.nodes import MemberRow, NameConflict, NodesResponse

RATE_PEERS_MAX: Final = 5
ENGINES_LISTED_MAX: Final = 4
LARGEST_LISTED: Final = 128
KINDS_LISTED_MAX: Final = 1024
"""`kvmesh map` lists the `LARGEST_LISTED` largest namespaces, plus one example of each kind (model, layout and shard)
that is not among them, up to this many. Both limits together keep the response within one frame."""


class ClusterViews:
    """The cluster as this process sees it. `agent` is None unless this process is one."""

    def __init__(self, discovery: Discovery, call: Call, agent: LocalAgent | None) -> None:
        self._discovery = discovery
        self._call = call
        self._agent = agent
        self._cache = NoCache(discovery) if agent is None else agent.cache

        self.route = RouteQueryHandler(discovery, self._own_load, call)
        self.top = Top(discovery, None if agent is None else agent.node_usage, call)
        self.prefix_holders = PrefixHolders(discovery, agent, call, self.about_chain)
        self._explainer = Explainer(discovery, self._cache, agent)

    def add_queries(self, table: QueryTable) -> None:
        """Have `table` answer with these views."""
        table.add(NodesQuery, Access.READER, lambda _: Later(self.nodes_and_engines))
        table.add(ModelsQuery, Access.READER, lambda _: Later(self.models))
        table.add(TopQuery, Access.READER, lambda _: Later(self.top.document))
        table.add(MapQuery, Access.READER, self.map_and_models)
        table.add(LoadQuery, Access.READER, self._load)
        table.add(LocateQuery, Access.READER, self._locate)
        table.add(ExplainQuery, Access.READER, self._explain)
        table.add(ExplainLoadQuery, Access.READER, self.explain_load)

        # A reader must neither influence how other requests are routed, nor learn their ids.
        table.add(RouteQuery, Access.READER, lambda query: self._route(replace(query, will_send=False)))
        table.add(RouteQuery, Access.MEMBER, self._route)
        table.add(RequestsQuery, Access.READER, lambda query: self._requests(replace(query, hides_ids=True)))
        table.add(RequestsQuery, Access.MEMBER, self._requests)

        table.add(OrderQuery, Access.MEMBER, self.order)
        table.add(PeersRateQuery, Access.MEMBER, self.peers_rate)
        table.add(ModelSpacesQuery, Access.MEMBER, self.model_spaces)

    async def about_chain(self, query: LocateQuery | RouteQuery) -> Mapping[str, object]:
        """Answer a locate or route query. Asks a controller if the local index is full and lacks the chain."""
        keys = unpack_keys(query.keys)
        if controllers := self._cache.controllers(keys):
            address = random.choice(controllers)  # noqa: S311
            response = await ask_peer(self._call, address, query, dict[str, Any], ASK_TIMEOUT_S)
            if response:
                return response

        if isinstance(query, LocateQuery):
            return self.locate(keys)
        return await self.route.answer(query)

    def nodes(self) -> NodesResponse:
        """Every member, this process first."""
        held = {node.name: node.totals for node in self._discovery.map.summary(()).nodes}
        now = time.monotonic()
        paths = {} if self._agent is None else self._agent.paths()
        rows = [
            self._node_row(member, held.get(member.name), paths.get(member.name), now)
            for member in self._discovery.members()
        ]

        conflicts: list[NameConflict] = [
            {"name": conflict.name, "address": conflict.address, "other_address": conflict.other_address}
            for conflict in self._discovery.conflicts()
        ]
        return {
            "nodes": rows,
            "conflicts": conflicts,
            "join_refusal": self._discovery.join_refusal,
            "joining": self._discovery.is_joining,
            "view_gap": self.view_gap(),
        }

    def view_gap(self) -> str:
        """Why this node may not see the whole cluster; empty if it does."""
        gap = self._discovery.view_gap
        return "" if gap is None else gap.reason

    async def nodes_and_engines(self) -> NodesResponse:
        """`nodes`, with the engines of each agent that responds."""
        loads = await self.route.loads()
        document = self.nodes()
        for node in document["nodes"]:
            node["engines"] = loads.get(node["name"], NO_LOAD).engine_rows()
        return document

    async def map_and_models(self, query: MapQuery) -> MapResponse:
        """`map`, with the totals by model, and perhaps the holders of the top prefixes."""
        served = served_names((await self.route.loads()).values())
        models = await by_model(self._discovery.map, served)
        document = cast("MapResponse", {**self.map(served), **models})
        if query.with_prefixes:
            document["prefixes"] = await self.prefix_holders.of((await self.top.document())["prefixes"])
        return document

    async def models(self) -> dict[str, Any]:
        """Each pair of served model name and namespace, with the URLs of its engines. Running engines come first,
        starting with this node's."""
        own_name = self._discovery.identity.name
        loads = await self.route.loads()

        urls_by_model: dict[tuple[str, str], list[str]] = {}
        for node in sorted(loads, key=lambda node: (loads[node].is_down, node != own_name)):
            for name, space in loads[node].serves.items():
                urls = [url for url in loads[node].engines if name in loads[node].of(url).serves]
                urls_by_model.setdefault((name, space), []).extend(urls)
        return {"models": [[*served, urls[:ENGINES_LISTED_MAX]] for served, urls in urls_by_model.items()]}

    def map(self, served: Mapping[tuple[str, str], str]) -> IndexSummary:
        """Totals by namespace and by node. `served` comes from `served_names`."""
        cluster = self._discovery.map
        summary = cluster.summary(cluster.sizes.largest(LARGEST_LISTED))
        spaces = summary.namespaces

        listed = {_kind(space.description) for space in spaces}
        examples = {_kind(text): space_id for space_id, text in cluster.described().items()}
        lacking = [example for kind, example in examples.items() if kind not in listed][:KINDS_LISTED_MAX]
        spaces += cluster.summary(set(lacking) - {space.namespace_id for space in spaces}).namespaces

        total_bytes = sum(node.totals.size_bytes for node in summary.nodes)
        view_gap = self.view_gap()
        return {
            "complete": summary.complete and not view_gap,
            "view_gap": view_gap,
            "entries": summary.entries,
            "missing": self._discovery.missing(),
            "labels": [] if self._agent is None else self._agent.labels(),
            "namespaces": list(map(_namespace_row, spaces, namespace_names(spaces, served))),
            "unlisted": {
                "namespaces": len(cluster.sizes.sizes) - len(spaces),
                "chunks": summary.entries - sum(space.totals.chunks for space in spaces),
                "bytes": total_bytes - sum(space.totals.size_bytes for space in spaces),
            },
            "nodes": [
                {
                    "name": node.name,
                    "complete": node.complete,
                    "epoch": node.epoch,
                    "seq": node.seq,
                    "fingerprint": f"{node.fingerprint:016x}",
                    "chunks": node.totals.chunks,
                    "bytes": node.totals.size_bytes,
                    "tiers": {
                        tier: {"chunks": chunks, "bytes": size_bytes}
                        for tier, (chunks, size_bytes) in node.totals.tiers.items()
                    },
                }
                for node in summary.nodes
            ],
        }

    def model_spaces(self, query: ModelSpacesQuery) -> dict[str, Any]:
        """The distinct namespaces, ignoring tenants, in which the cluster holds chunks of this model and revision."""
        kinds = {_kind(description) for description in self._discovery.map.described().values()}
        spaces = map(descriptions.description_fields, kinds)
        wanted = query.model, query.revision
        return {"namespaces": [space for space in spaces if (space.get("model"), space.get("revision")) == wanted]}

    def locate(self, chain: Sequence[bytes]) -> LocateResponse:
        """The nodes that hold a prefix of the chain, best first. Each row has:

        `run_chunks`: the length of the prefix that the node holds.
        `shared_chunks`: how many of those chunks peers can read; present only if the rest are in an engine's GPU.
        `fast_chunks`: see `Run`.
        """
        shared = {run.node: run.run_chunks for run in self._discovery.map.runs(chain)}

        holders = []
        for run in self._discovery.map.locate(chain):
            holder: PrefixHolder = {"node": run.node, "run_chunks": run.run_chunks, "tier": run.tier}
            if run.fast_chunks:
                holder["fast_chunks"] = run.fast_chunks
            if shared.get(run.node, 0) < run.run_chunks:
                holder["shared_chunks"] = shared.get(run.node, 0)
            holders.append(holder)
        return {"chunks": len(chain), "holders": holders}

    def explain(self, query: ExplainQuery) -> ExplainResponse:
        """What a get of a chain would do now."""
        return self._explainer.explain(query, self._own_load().prefill_cost())

    async def explain_load(self, query: ExplainLoadQuery) -> ExplainResponse:
        """What this node's engine would load of a prompt now."""
        own = self._own_load()
        loads = [own] if own.reports else (await self.route.loads()).values()
        explainer = LoadExplainer(self._discovery, self._explainer, self._cache, query, own)
        return await explainer.explain(spaces for load in loads for spaces in load.sets)

    def order(self, query: OrderQuery) -> dict[str, Any]:
        """The document order that gives the longest cached prefix, and that prefix's length in chunks."""
        if query.keep_last > len(query.documents):
            raise CallerError(f"keep_last is {query.keep_last}, but there are only {len(query.documents)} documents")
        try:
            front, *documents = ([*memoryview(blob).cast("I")] for blob in (query.front, *query.documents))
        except TypeError:
            raise CallerError("token ids must be uint32") from None

        runs = self._discovery.map.runs

        def run_of(chain: Sequence[bytes]) -> int:
            return max((run.run_chunks for run in runs(chain)), default=0)

        space = descriptions.namespace_from_json(query.space)
        order, held = best_order(space, front, documents, run_of, keep_last=query.keep_last)
        return {"order": order, "held_chunks": held}

    async def peers_rate(self, query: PeersRateQuery) -> dict[str, Any]:
        """The median prefill throughput of the peers that hold the most chunks of a namespace."""
        base_id = self._agent.base_of(query.space_id) if self._agent else query.space_id
        held = self._discovery.map.chunks_by_node(base_id)
        del held[self._discovery.identity.name]
        peers = [name for name, _ in held.most_common(RATE_PEERS_MAX)]
        loads = await self.route.loads(peers) if peers else {}

        rates = [load.prefill_tokens_per_s for load in loads.values() if load.prefill_tokens_per_s]
        slowdown = common_slowdown(loads.values())
        costs = [load.prefill_cost(slowdown) for load in loads.values()]
        starts = [cost.tokens_per_s for cost in costs if cost]
        return {
            "prefill_tokens_per_s": statistics.median(rates) if rates else None,
            "start_tokens_per_s": statistics.median(starts) if starts else None,
            "prefill_slowdown": slowdown,
        }

    # --- internals -------------------------------------------------------------------------------------------------
    def _own_load(self) -> NodeLoad:
        return NodeLoad() if self._agent is None else self._agent.load()

    def _load(self, _: LoadQuery) -> msgspec.Raw | Later:
        return Later(self._all_models) if self._agent is None else msgspec.Raw(self._agent.load().encode())

    async def _all_models(self) -> msgspec.Raw:
        """The load report of a process without engines, which lists the models of all agents."""
        agents = (await self.route.agents()).values()
        serves = {name: space for agent in agents for name, space in agent.models.items()}
        return msgspec.Raw(NodeLoad(serves=serves).encode())

    def _locate(self, query: LocateQuery) -> LocateResponse | Later:
        keys = unpack_keys(query.keys)
        return Later(functools.partial(self.about_chain, query)) if self._cache.controllers(keys) else self.locate(keys)

    def _route(self, query: RouteQuery) -> Later:
        return Later(functools.partial(self.about_chain, query))

    def _requests(self, query: RequestsQuery) -> RequestsResponse | Later:
        own = None if self._agent is None else self._agent.requests
        if not query.is_forwarded:
            return Later(functools.partial(search_cluster, self._discovery, self._call, own, query))
        if own is None:
            raise CallerError("this node has taken the address of an agent")
        return own(query)

    def _explain(self, query: ExplainQuery) -> ExplainResponse | Later:
        keys = unpack_keys(query.keys)
        controllers = self._cache.controllers(keys)

        async def with_their_holders() -> ExplainResponse:
            absent = self._cache.absent(keys)
            locations = await self._cache.locate(absent, controllers, query.deadline_s)
            with self._cache.told(absent, locations):
                return self.explain(query)

        return Later(with_their_holders) if controllers else self.explain(query)

    def _node_row(self, member: Member, totals: Totals | None, path: PathRow | None, now: float) -> MemberRow:
        """A member's row in the output of `kvmesh nodes`.

        `totals`: the member's chunk totals in the cluster index.
        `path`: the measured bandwidth from the member to this node.
        """
        is_self = member.name == self._discovery.identity.name
        return {
            "name": member.name,
            "role": member.role,
            "cache_node": bool(cache_bytes_of(member.meta)),
            "zone": member.meta.get(ZONE_META) if member.protocol_version else None,
            "state": member.state.value,
            "version": member.meta.get("version") if member.protocol_version else None,
            "protocol": member.protocol_version,
            "address": member.address,
            "epoch": member.epoch,
            "seq": member.head.seq if member.head else 0,
            "chunks": totals.chunks if totals else 0,
            "bytes": totals.size_bytes if totals else 0,
            "rtt_s": None if is_self else member.rtt_s,
            "backend": path["backend"] if path else None,
            "bytes_per_s": path["bytes_per_s"] if path else None,
            "head_age_s": 0.0 if is_self and member.head else head_age_s(member, now),
            "up_s": up_s(member),
            "gossip_address": member.gossip_address or None,
            "incarnation": member.incarnation,
            "public_key": public_key_text(member.public_key) or None,
            "meta": dict(member.meta),
        }


def _namespace_row(space: NamespaceSummary, name: str) -> NamespaceRow:
    row = cast("NamespaceRow", {"model": "", **descriptions.description_fields(space.description)})
    row["id"] = space.namespace_id.hex()
    row["name"] = name
    row["nodes"] = space.nodes
    row["chunks"] = space.totals.chunks
    row["bytes"] = space.totals.size_bytes
    return row


@functools.lru_cache(DESCRIPTIONS_MAX)
def _kind(description: bytes) -> bytes:
    """A description without its tenant: model, layout and shard."""
    return msgspec.json.encode(descriptions.description_fields(description) | {"tenant": ""})


def head_age_s(member: Member, now: float) -> float | None:
    """The age in seconds of a member's last known journal digest (its head); None if it has none."""
    if member.head is None:
        return None
    # Static membership does not set `head_at`: every ping carries a fresh digest, so `last_seen` is its time.
    received_at = member.last_seen if member.head_at is None else member.head_at
    return round(max(0.0, now - received_at), 3)


def up_s(member: Member) -> float | None:
    """A member's uptime in seconds, computed from its epoch (its wall-clock start time in milliseconds). None if it is
    down, or is not a kvmesh process."""
    if member.state in (MemberState.FAILED, MemberState.LEFT) or not member.epoch:
        return None
    return round(max(0.0, time.time() - member.epoch / 1000), 1)
