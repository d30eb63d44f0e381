"""Answers the queries about the cluster, for `kvmesh nodes`, `map`, `locate`, `route`, `explain`, `top` and `keys`.

Agents and controllers answer in the same way. An answer is a JSON document. Programs rely on its fields: add some, but
rename none. An answer is a hint, made from what this process knows: only a node itself knows what it holds. Some
queries need other nodes. `KeysQuery` and `PurgeQuery` also change them.
"""

from __future__ import annotations

import functools
import math
import random
import statistics
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final

import msgspec

from kvmesh.discovery import Discovery, Member, MemberState
from kvmesh.discovery.gossip.keys import KeysResult
from kvmesh.discovery.gossip.meta import public_key_text
from kvmesh.disk import OWN_DISK
from kvmesh.fetch.directory import ASK_TIMEOUT_S
from kvmesh.keys import descriptions
from kvmesh.protocol import queries
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.queries.explain import Explainer
from kvmesh.queries.local_node import LocalNode
from kvmesh.queries.misses import MissReasons
from kvmesh.queries.signals import ask_prefill_node
from kvmesh.queries.top import Top
from kvmesh.queries.usage import PREFIXES_TOLD_MAX, NodeUsage, Usage
from kvmesh.routing.loads import EngineLoads, NodeLoad
from kvmesh.routing.order import best_order
from kvmesh.routing.route import RouteQueryHandler
from kvmesh.transport.errors import CallerError

RATE_PEERS_MAX: Final = 5

ChainQuery = queries.LocateQuery | queries.RouteQuery | queries.ExplainQuery
Later = Callable[[], Coroutine[Any, Any, bytes]]
"""Asks other nodes, and returns the answer."""


class QueryHandler:
    """Answers queries from the discovery of one process. Runs on the loop."""

    def __init__(
        self,
        discovery: Discovery,
        stats: Callable[[], dict[str, Any]],
        call: queries.Call,
        local: LocalNode | None = None,
    ) -> None:
        """`stats` gives this process's own counters, `call` asks other nodes (`Transport.call`). `local`: None unless
        this process is an agent."""
        self.stats = stats
        self.engines = EngineLoads(() if local is None else local.engine_urls)
        """What the engines of this node have reported, if it is an agent."""
        self.usage = Usage()
        """What these engines have got."""
        self.route = RouteQueryHandler(discovery, self.load, call)
        self.misses = MissReasons(discovery, None if local is None else local.directory.named)
        self.top = Top(discovery, self.node_usage, call)
        self._explainer = Explainer(discovery, self.misses, local)
        self._discovery = discovery
        self._local = local
        self._call = call

    def answer(self, body: bytes, *, is_local: bool = False) -> bytes | Later:
        """The JSON document that answers `body`, or a function that gets it from other nodes. Raises `ProtocolError` if
        `body` is no query. `is_local`: it came over the agent's socket."""
        query = queries.decode(body)
        if isinstance(query, ChainQuery) and self._controllers(query):
            return functools.partial(_document, functools.partial(self.about_chain, query))
        match query:
            case queries.NodesQuery():
                document = self.nodes()
            case queries.MapQuery():
                document = self.map()
            case queries.LocateQuery():
                document = self.locate(unpack_keys(query.keys))
            case queries.RouteQuery():
                return functools.partial(_document, functools.partial(self.route.answer, query))
            case queries.ExplainQuery():
                document = self.explain(query)
            case queries.OrderQuery():
                document = self.order(query)
            case queries.InspectQuery():
                document = self.inspect(unpack_keys(query.keys), query.label)
            case queries.LastGetsQuery():
                document = self.gets(query.count)
            case queries.UsageQuery():
                return msgspec.json.encode(self.node_usage())
            case queries.TopQuery():
                return functools.partial(_document, self.top.document)
            case queries.LoadQuery():
                return self.load().encode() if self._local is not None else self._all_models
            case queries.EngineQuery():
                document = {"serves": self.engines.served_at(query.url, query.is_loopback, time.monotonic())}
            case queries.PeersRateQuery():
                return functools.partial(_document, functools.partial(self._peers_rate, query.space_id))
            case queries.PrefetchQuery():
                document = {"chunks": self._agent().prefetch(query)}
            case queries.StatsQuery():
                document = self.stats()
            case queries.ChangesQuery():
                document = self.changes(unpack_keys(query.keys), query.epoch, query.seq)
            case queries.KeysQuery():
                return functools.partial(_document, functools.partial(self._keys, query))
            case queries.PurgeQuery():
                return functools.partial(_document, functools.partial(self._purge, query))
            case queries.RosterQuery():
                return functools.partial(_document, functools.partial(self._roster, query))
            case queries.LabelsQuery():
                return msgspec.json.encode(self._agent().held.peers.answer(query))
            case queries.RelayQuery():
                keys = unpack_keys(query.keys)
                return msgspec.json.encode(self._agent().relays.refer(query.node, keys, time.monotonic()))
            case queries.AdoptQuery():
                return functools.partial(_document, functools.partial(self._agent().adopt, query))
            case queries.AwaitQuery():
                return functools.partial(_document, functools.partial(self._await, query, is_local=is_local))
            case queries.EndHandoverQuery() | queries.SignalsQuery():
                return functools.partial(_document, functools.partial(self._signals, query, is_local=is_local))
            case queries.DrainQuery():
                if not is_local:
                    raise CallerError("run `kvmesh drain` on the node that is to leave")
                return functools.partial(_document, functools.partial(self._agent().drain, query.timeout_s))
        return msgspec.json.encode(document)

    async def about_chain(self, query: ChainQuery) -> dict[str, Any]:
        """The answer, with the help of a controller if this agent's map is full and lacks the chain."""
        keys, controllers = unpack_keys(query.keys), self._controllers(query)
        if isinstance(query, queries.ExplainQuery):
            if not controllers:
                return self.explain(query)
            local = self._agent()
            missing = [key for key in keys if not local.held.is_in_memory(key)]
            with local.directory.told(missing, await local.directory.ask(missing, controllers, query.deadline_s)):
                return self.explain(query)
        if controllers:
            address = random.choice(controllers)  # noqa: S311
            if answer := await queries.ask_peer(self._call, address, query, dict[str, Any], ASK_TIMEOUT_S):
                return answer
        return self.locate(keys) if isinstance(query, queries.LocateQuery) else await self.route.answer(query)

    def _controllers(self, query: ChainQuery) -> list[str]:
        if self._local is None or not self._local.directory.is_short:
            return []
        return self._local.directory.controllers(unpack_keys(query.keys))

    def nodes(self) -> dict[str, Any]:
        """Every member, this process first."""
        held = {node.name: node.totals for node in self._discovery.map.summary().nodes}
        own, now, paths = self._discovery.identity.name, time.monotonic(), self._paths()
        found = []
        for member in self._discovery.members():
            totals = held.get(member.name)
            path = paths.get(member.name, {})
            found.append(
                {
                    "name": member.name,
                    "role": member.role,
                    "cache_node": bool(queries.cache_bytes_of(member.meta)),
                    "state": member.state.value,
                    "version": member.meta.get("version") if member.protocol_version else None,
                    "address": member.address,
                    "epoch": member.epoch,
                    "seq": member.head.seq if member.head else 0,
                    "chunks": totals.chunks if totals else 0,
                    "bytes": totals.size_bytes if totals else 0,
                    "rtt_s": None if member.name == own else member.rtt_s,
                    "backend": path.get("backend"),
                    "bytes_per_s": path.get("bytes_per_s"),
                    "head_age_s": 0.0 if member.name == own and member.head else head_age_s(member, now),
                    "up_s": up_s(member),
                    "gossip_address": member.gossip_address or None,
                    "incarnation": member.incarnation,
                    "public_key": public_key_text(member.public_key) or None,
                    "meta": dict(member.meta),
                }
            )
        conflicts = [
            {"name": conflict.name, "address": conflict.address, "other_address": conflict.other_address}
            for conflict in self._discovery.conflicts()
        ]
        return {"nodes": found, "conflicts": conflicts, "join_refusal": self._discovery.join_refusal}

    def load(self) -> NodeLoad:
        """How busy the engines of this node are, and how fast it reads from peers."""
        paths = self._paths(with_peer_disks=False)  # the rate of a peer's disk is not that of its memory
        rates = {peer: path["bytes_per_s"] for peer, path in paths.items() if path["bytes_per_s"]}
        is_draining = self._local is not None and self._local.held.handovers.is_draining
        return self.engines.load(time.monotonic(), rates, is_draining=is_draining)

    async def _all_models(self) -> bytes:
        """A process without engines tells the models of all others."""
        agents = (await self.route.agents()).values()
        return NodeLoad(serves={name: one for agent in agents for name, one in agent.models.items()}).encode()

    async def _peers_rate(self, space_id: bytes) -> dict[str, Any]:
        """The median prefill rate of the nodes that hold most of a namespace."""
        spaces = self._discovery.map.summary().namespaces
        held = next((Counter(space.held) for space in spaces if space.namespace_id == space_id), Counter())
        del held[self._discovery.identity.name]
        loads = await self.route.loads([name for name, _ in held.most_common(RATE_PEERS_MAX)]) if held else {}
        rates = [load.prefill_tokens_per_s for load in loads.values() if load.prefill_tokens_per_s]
        return {"prefill_tokens_per_s": statistics.median(rates) if rates else None}

    def gets(self, count: int) -> dict[str, Any]:
        """The last gets of this node's engines, the newest first."""
        self._agent()
        return {"node": self._discovery.identity.name, "gets": self.usage.last(count, time.monotonic())}

    def label_of(self, chain: Sequence[bytes]) -> str:
        """The label of a prompt on this agent; empty if it has none, and on other nodes."""
        return "" if self._local is None else self._local.labels.of_prompt(chain)

    def node_usage(self) -> NodeUsage:
        """This node's part of *top*."""
        labels, stats = self._agent().labels, self.stats()
        gets, transport, store = stats["gets"], stats["transport"], stats["store"]
        prefixes = self.usage.prefixes(PREFIXES_TOLD_MAX)
        for prefix, label in zip(prefixes, labels.of([one.marks[-1] for one in prefixes]), strict=True):
            prefix.label = label
        received: Counter[str] = Counter()
        for path in stats["fetch"]["paths"]:
            if path["peer"] != OWN_DISK:
                received[path["peer"]] += path["bytes"]
        return NodeUsage(
            gets["gets"],
            gets["local_chunks"],
            gets["fetched_chunks"],
            gets["missed_chunks"],
            gets["saved_prefill_s"],
            transport["bytes_read"],
            transport["bytes_served"],
            received,
            store["chunk_bytes"],
            store["capacity_bytes"],
            prefixes,
            stats.get("disk"),
            store["kept_for"],
            gets["requests"],
            gets["prompt_tokens"],
            self._agent().tenants.largest(),
            store["spilled"],
            store["unspilled"],
        )

    def explain(self, query: queries.ExplainQuery) -> dict[str, Any]:
        """What a get of a chain would do now."""
        document = self._explainer.explain(query, self.load().prefill_tokens_per_s)
        return document | {"label": self.label_of(unpack_keys(query.keys))}

    def inspect(self, chain: Sequence[bytes], label: str) -> dict[str, Any]:
        """What this agent knows of the chunks of a chain, or of a label."""
        chunks = self._agent().inspect(self._discovery.map, chain, label, self.load().prefill_tokens_per_s)
        return {"node": self._discovery.identity.name, "chunks": chunks}

    def _agent(self) -> LocalNode:
        if self._local is None:
            raise CallerError("only an agent has engines and chunks: send this query to one")
        return self._local

    def _paths(self, *, with_peer_disks: bool = True) -> dict[str, dict[str, Any]]:
        """The newest measurement for each peer."""
        paths = [] if self._local is None else self._local.paths()
        paths = [path for path in paths if with_peer_disks or path["tier"] != "disk" or path["peer"] == OWN_DISK]
        return {path["peer"]: path for path in sorted(paths, key=_newest_last)}

    async def _await(self, query: queries.AwaitQuery, *, is_local: bool) -> queries.Awaited:
        local = self._agent()
        if query.node == self._discovery.identity.name:
            return queries.Awaited(await local.held.wait_for(unpack_keys(query.keys), query.known, query.wait_s))
        return await local.directory.await_peer(query) if is_local else queries.Awaited()

    async def _signals(self, query: queries.EndHandoverQuery | queries.SignalsQuery, *, is_local: bool) -> object:
        handovers = self._agent().held.handovers
        if query.node not in ("", self._discovery.identity.name):
            return await ask_prefill_node(self._discovery, self._call, query) if is_local else queries.Signals("lost")
        if isinstance(query, queries.SignalsQuery):
            return await handovers.signals(query.cursor, query.wait_s)
        handovers.end(query.id, query.end)
        return queries.Signals("up")

    async def _keys(self, query: queries.KeysQuery) -> dict[str, Any]:
        return keys_document(await self._discovery.keys(query.operation, query.key))

    async def _purge(self, query: queries.PurgeQuery) -> dict[str, Any]:
        """The answer of the node that the query names; empty if there is none."""
        member = next((one for one in self._discovery.members() if one.name == query.node), None)
        answer = None
        if query.node == self._discovery.identity.name:
            answer = await self._agent().purger.answer(query)
            answer.epoch = self._discovery.identity.epoch
        elif member is not None and queries.PURGE_FEATURE in member.meta:
            answer = await queries.ask_peer(
                self._call, member.address, query, queries.PurgeAnswer, queries.PURGE_STEP_S
            )
        return {} if answer is None else msgspec.structs.asdict(answer)

    async def _roster(self, query: queries.RosterQuery) -> object:
        """The same for a roster."""
        if query.node == self._discovery.identity.name:
            return self._agent().roster.answer(query)
        member = self._discovery.member(query.node)
        if member is None or not member.has_feature(queries.LABELS_FEATURE):
            return {}
        return await queries.ask_peer(self._call, member.address, query, dict[str, Any], queries.PURGE_STEP_S) or {}

    def map(self) -> dict[str, Any]:
        """Totals by namespace and by node."""
        summary = self._discovery.map.summary()
        return {
            "complete": summary.complete,
            "entries": summary.entries,
            "missing": self._discovery.missing(),
            "labels": [] if self._local is None else self._local.labels.summary(),
            "namespaces": [
                {
                    "model": "",
                    **descriptions.description_fields(space.description),
                    "id": space.namespace_id.hex(),
                    "nodes": space.nodes,
                    "chunks": space.totals.chunks,
                    "bytes": space.totals.size_bytes,
                }
                for space in summary.namespaces
            ],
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

    def changes(self, keys: Sequence[bytes], epoch: int, seq: int) -> dict[str, Any]:
        """Which of `keys` this agent holds, by their indexes, and what it has evicted since; None if that is unknown.
        It does not hold a chunk that is only in a GPU."""
        journal = self._agent().journal
        evicted = journal.evicted_since(seq) if epoch == journal.epoch else None
        return {
            "epoch": journal.epoch,
            "seq": journal.seq,
            "held": [index for index, key in enumerate(keys) if journal.holdings.shares(key)],
            "evicted": None if evicted is None else [key.hex() for key in evicted],
        }

    def order(self, query: queries.OrderQuery) -> dict[str, Any]:
        """The best order of documents, and how many chunks of the prompt the best holder has then."""
        if query.keep_last > len(query.documents):
            raise CallerError(f"keep_last is {query.keep_last}, but there are only {len(query.documents)} documents")
        try:
            front, *documents = ([*memoryview(one).cast("I")] for one in (query.front, *query.documents))
        except TypeError:
            raise CallerError("token ids must be uint32") from None
        runs = self._discovery.map.runs

        def run_of(chain: Sequence[bytes]) -> int:
            return max((run.run_chunks for run in runs(chain)), default=0)

        space = descriptions.namespace_from_json(query.space)
        order, held = best_order(space, front, documents, run_of, keep_last=query.keep_last)
        return {"order": order, "held_chunks": held}

    def locate(self, chain: Sequence[bytes]) -> dict[str, Any]:
        """The holders of the chain's front, best first. `shared_chunks`, if it is less than `run_chunks`: the other
        chunks are in the GPU of an engine, where no other node can read them. `fast_chunks`: see `Run`."""
        shared = {run.node: run.run_chunks for run in self._discovery.map.runs(chain)}
        holders = []
        for run in self._discovery.map.locate(chain):
            holders.append({"node": run.node, "run_chunks": run.run_chunks, "tier": run.tier})
            if run.fast_chunks:
                holders[-1]["fast_chunks"] = run.fast_chunks
            if shared.get(run.node, 0) < run.run_chunks:
                holders[-1]["shared_chunks"] = shared.get(run.node, 0)
        return {"chunks": len(chain), "holders": holders}


async def _document(ask: Callable[[], Awaitable[object]]) -> bytes:
    return msgspec.json.encode(await ask())


def keys_document(result: KeysResult) -> dict[str, Any]:
    """The result of an operation on the gossip keys: by node, and by key over all nodes that answered."""
    held = Counter(key for node in result.nodes for key in node.fingerprints)
    primary = Counter(node.fingerprints[0] for node in result.nodes if node.fingerprints)
    return {
        "operation": result.operation,
        "fingerprint": result.fingerprint or None,
        "done": result.is_done,
        "error": result.error or None,
        "keys": [
            {"fingerprint": key, "nodes": nodes, "primary_nodes": primary[key]} for key, nodes in held.most_common()
        ],
        "nodes": [
            {
                "name": node.name,
                "status": node.status,
                "error": node.error or None,
                "fingerprints": list(node.fingerprints),
            }
            for node in result.nodes
        ],
    }


def head_age_s(member: Member, now: float) -> float | None:
    """How old the known head of a member is, in seconds; None if it has none."""
    if member.head is None:
        return None
    # A static membership does not store the time of a head: each ping brings a new one.
    told_at = member.last_seen if member.head_at is None else member.head_at
    return round(max(0.0, now - told_at), 3)


def up_s(member: Member) -> float | None:
    """How long a member has been up, by its epoch (its wall clock in milliseconds when it started); None if it is not
    up, or is of another application."""
    if member.state in (MemberState.FAILED, MemberState.LEFT) or not member.epoch:
        return None
    return round(max(0.0, time.time() - member.epoch / 1000), 1)


def _newest_last(path: dict[str, Any]) -> float:
    return -math.inf if path["age_s"] is None else -float(path["age_s"])
