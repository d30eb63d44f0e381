"""The rules about engines that serve requests, but get no hits from each other."""

from __future__ import annotations

import functools
import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvmesh.base.errors import NamespaceError
from kvmesh.base.wording import counted, listed
from kvmesh.cost.price import saved_s
from kvmesh.keys.descriptions import namespace_from_json
from kvmesh.keys.differences import differences, shard_differences
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.node.problems.state import NO_STATS, ClusterState, problem
from kvmesh.node.scoring.node_load import NodeLoad, common_slowdown
from kvmesh.protocol.engine_report import PRIVATE, REFUSAL, START_S, LoadTerms
from kvmesh.protocol.reasons import Reason
from kvmesh.protocol.responses.problems import Problem

LONG_PROMPT_TOKENS: Final = 131_072
"""A link is judged by a prompt of this length, since later tokens take longer to prefill."""
FAR_SLOWER_FACTOR: Final = 2.0
"""A slow path alerts if a quarter of the cluster's paths are this many times faster. Otherwise it is advice."""
ZONE_MISS_SHARE_MIN: Final = 0.05
"""Fewer misses are usual even with a router: each zone prefills a shared prefix once."""
UNSAVED_REQUESTS_MIN: Final = 8
NAMED_REQUESTS_MIN: Final = 8
UNSAVED_CHUNKS_MIN: Final = 16
SPACES_KEPT_MAX: Final = 1024
_GBIT_BYTES: Final = 1e9 / 8


class _Replica(NamedTuple):
    """A running engine of a served model."""

    node: str
    space: Namespace
    load: NodeLoad
    url: str
    """Empty if the node has one engine."""

    @property
    def spaces(self) -> NamespaceSet:
        return NamespaceSet.among(self.load.sets, self.space)


def _replicas(state: ClusterState) -> list[tuple[str, list[_Replica]]]:
    """The engines that should share: those of one served name and tenant. An alias is not listed again."""
    groups: defaultdict[tuple[str, str], list[_Replica]] = defaultdict(list)
    for node, load in sorted(state.loads.items()):
        running = {load.serves.get(engine.model) for engine in load.statuses if engine.state == "up"}
        for url, engine in load.by_engine.items() or [("", load)]:
            reports = [report for relayed, report in load.decoded_reports if url in ("", relayed.url)]
            if any(report.has_notice(PRIVATE) or report.has_notice(REFUSAL) for report in reports):
                continue  # its connector says why it does not share

            for name, text in engine.serves.items():
                is_running = engine is not load or text in running
                if is_running and " lora " not in text and (space := _parsed(text)):
                    groups[name, space.tenant].append(_Replica(node, space, engine, url))

    distinct: dict[object, tuple[str, list[_Replica]]] = {}
    for (name, _), replicas in groups.items():
        distinct.setdefault(tuple((replica.node, replica.space) for replica in replicas), (name, replicas))
    return list(distinct.values())


@functools.lru_cache(SPACES_KEPT_MAX)
def _parsed(text: str) -> Namespace | None:
    try:
        return namespace_from_json(text.encode())
    except NamespaceError:  # a newer engine may have further fields
        return None


def _differing_engines(state: ClusterState) -> Iterator[Problem]:
    for name, replicas in _replicas(state):
        by_space: defaultdict[tuple[Namespace, NamespaceSet], list[_Replica]] = defaultdict(list)
        for replica in replicas:
            by_space[replica.space, replica.spaces].append(replica)
        variants = sorted(by_space.values(), key=len, reverse=True)

        for variant in variants[1:]:
            same_tp_size = next(other for other in variants if other[0].space.shard == variant[0].space.shard)
            for usual in (variants[0], same_tp_size):
                if fields := _differences(variant[0], usual[0]):
                    others = listed({replica.node for replica in usual})
                    evidence = f"{name} shares no KV cache with its engines on {others}: {'; '.join(fields)}"
                    remedy = "run the engines of one model with the same weights, release and settings"
                    nodes = {replica.node for replica in variant}
                    yield problem(
                        "engines_differ", nodes, evidence, remedy, alerts=not _rolls_out(state, variant, usual)
                    )
                    break


def _differing_tp_sizes(state: ClusterState) -> Iterator[Problem]:
    """Replicas of several sizes may be intended, such as for long prompts, so this is advice."""
    for name, replicas in _replicas(state):
        by_shard: defaultdict[tuple[int, int], list[_Replica]] = defaultdict(list)
        for replica in replicas:
            by_shard[replica.space.shard].append(replica)
        usual, *variants = sorted(by_shard.values(), key=len, reverse=True)

        for variant in variants:
            if not _differences(variant[0], usual[0]) and (fields := _shard_differences(variant[0], usual[0])):
                others = listed({replica.node for replica in usual})
                evidence = f"{name} shares no KV cache with its engines on {others}: {'; '.join(fields)}"
                remedy = "these engines share only at equal sizes: give them the same one, unless this is intended"
                yield problem("engines_differ", {replica.node for replica in variant}, evidence, remedy, alerts=False)


def _rolls_out(state: ClusterState, some: list[_Replica], others: list[_Replica]) -> bool:
    """Whether all engines of one group have started after those of the other, and one of them recently."""
    newer, older = sorted(sorted(_age_s(state, replica) for replica in group) for group in (some, others))
    return newer[-1] <= older[0] and newer[0] < START_S


def _age_s(state: ClusterState, replica: _Replica) -> float:
    processes = state.stats.get(replica.node, NO_STATS).engines
    ages_s = (process["since_s"] for process in processes if replica.url in ("", process["url"]))
    return min(ages_s, default=math.inf)


def _differing_names(state: ClusterState) -> Iterator[Problem]:
    """Separate names for the same weights may be intended, so they count only if one of them is never requested."""
    requests: Counter[str] = Counter()
    for pool in state.routers.values():
        for pooled in pool.engines:
            requests.update(dict.fromkeys(pooled.base_models, pooled.statuses.get("200", 0)))

    by_weights: defaultdict[tuple[str, str, str], dict[str, set[str]]] = defaultdict(dict)
    for name, replicas in _replicas(state):
        for replica in replicas:
            space = replica.space
            by_weights[space.model, space.revision, space.tenant].setdefault(name, set()).add(replica.node)

    for nodes_by_name in by_weights.values():
        usual = max(nodes_by_name, key=requests.__getitem__)
        for name, nodes in nodes_by_name.items():
            if requests.get(name) == 0 and requests[usual] >= NAMED_REQUESTS_MIN:
                evidence = f"{name} gets no requests, while the same weights get {requests[usual]:,} as {usual}"
                remedy = "if they are replicas, give them the same --served-model-name"
                yield problem("names_differ", nodes, evidence, remedy, alerts=False)


def _differences(replica: _Replica, usual: _Replica) -> list[str]:
    try:
        return differences(replica.space, replica.spaces, usual.space, usual.spaces)
    except NamespaceError:  # a newer engine may have further fields
        return []


def _shard_differences(replica: _Replica, usual: _Replica) -> list[str]:
    terms = replica.load.newest_report.load_terms or LoadTerms()
    try:
        return shard_differences(replica.spaces, usual.spaces, reshards=terms.reshards)
    except NamespaceError:
        return []


def _slow_links(state: ClusterState) -> Iterator[Problem]:
    cache_nodes = {name for name, agent in state.agents.items() if agent["cache_node"]}
    fast_rate = _fast_network_rate(state)
    for name, replicas in _replicas(state):
        holders = cache_nodes | {replica.node for replica in replicas}
        slowdown = common_slowdown(replica.load for replica in replicas)

        for node, replica in {replica.node: replica for replica in replicas}.items():
            needed = _needed_bytes_per_s(replica, slowdown)
            slow = {peer: rate for peer, rate in _link_rates(state, node).items() if peer in holders and rate < needed}
            if slow:
                evidence = (
                    f"fetches of {name} from {listed(slow)} never beat prefill: they reach "
                    f"{max(slow.values()) / _GBIT_BYTES:.3g} Gbit/s, and need {needed / _GBIT_BYTES:.3g}"
                )
                remedy = "kvmesh bench wire finds the bottleneck; use RDMA, a faster network or an fp8 KV cache"
                is_fault = FAR_SLOWER_FACTOR * min(slow.values()) < fast_rate
                yield problem("slow_link", [node], evidence, remedy, alerts=is_fault)


def _fast_network_rate(state: ClusterState) -> float:
    """The upper quartile of the bandwidths between hosts: among three, one slow host has two thirds of the paths."""
    paths = (path for stats in state.stats.values() for path in stats.fetch.paths)
    between_hosts = (path for path in paths if path.tier == "ram" and path.backend != "shm")
    rates = sorted(path.confirmed_bytes_per_s for path in between_hosts if path.confirmed_bytes_per_s)
    return rates[3 * len(rates) // 4] if rates else 0.0


def _needed_bytes_per_s(replica: _Replica, slowdown: float) -> float:
    """The bandwidth from which an engine fetches a long prompt; 0 if it is unknown."""
    prefill = replica.load.prefill_cost(slowdown)
    if prefill is None:
        return 0.0

    chunks = max(LONG_PROMPT_TOKENS // replica.space.chunk_tokens, 1)
    try:
        per_chunk_bytes, per_hit_bytes = replica.spaces.hit_bytes(chunks)
    except NamespaceError:
        return 0.0

    allowed_s = saved_s(prefill.seconds(0, chunks * replica.space.chunk_tokens), 0.0, waiting_requests=0)
    return (chunks * per_chunk_bytes + per_hit_bytes) / allowed_s


def _link_rates(state: ClusterState, node: str) -> dict[str, float]:
    """The best confirmed bandwidth from each peer's memory. One slow read confirms nothing."""
    rates: dict[str, float] = {}
    for path in state.stats.get(node, NO_STATS).fetch.paths:
        if path.tier == "ram" and path.confirmed_bytes_per_s:
            rates[path.peer] = max(path.confirmed_bytes_per_s, rates.get(path.peer, 0.0))
    return rates


def _lost_to_zones(state: ClusterState) -> Iterator[Problem]:
    """Zones are intended, so this is advice."""
    missed = {node: stats.gets.missed_chunks for node, stats in state.stats.items()}
    lost = {node: chunks for node, by_reason in missed.items() if (chunks := by_reason.get(Reason.OTHER_ZONE, 0)) > 0}
    share = sum(lost.values()) / max(sum(sum(by_reason.values()) for by_reason in missed.values()), 1)

    if share >= ZONE_MISS_SHARE_MIN:
        chunks_text = counted(sum(lost.values()), "chunk")
        evidence = f"{chunks_text} cached in another zone had to be prefilled: {share:.0%} of the cluster's misses"
        remedy = "send requests through kvmesh router; if traffic between zones is free, set --cross-zones"
        yield problem("lost_to_zones", lost, evidence, remedy, alerts=False)


def _unsaved(state: ClusterState) -> Iterator[Problem]:
    for node, stats in state.stats.items():
        missed = sum(stats.gets.missed_chunks.values())
        if not stats.store.admitted and stats.gets.requests >= UNSAVED_REQUESTS_MIN and missed >= UNSAVED_CHUNKS_MIN:
            evidence = f"its engines have prefilled {counted(missed, 'chunk')}, and neither saved nor loaded any"
            yield problem("nothing_saved", [node], evidence, "set kv_role to kv_both; if it is, see the engine's log")


def _only_producers(state: ClusterState) -> Iterator[Problem]:
    for name, replicas in _replicas(state):
        reported = (replica.load.newest_report.load_terms for replica in replicas)
        if all(terms is not None and not terms.loads for terms in reported):
            evidence = f"all engines of {name} only save, so none gets a hit from kvmesh"
            yield problem("nothing_loaded", {replica.node for replica in replicas}, evidence, "set kv_role to kv_both")


RULES: Final = (
    _differing_engines,
    _differing_tp_sizes,
    _differing_names,
    _slow_links,
    _lost_to_zones,
    _unsaved,
    _only_producers,
)
