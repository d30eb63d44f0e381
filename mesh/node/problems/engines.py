"""The rules about engines that their agent or a router cannot use.

An agent knows whether an engine's connector reports. Only a router knows whether its URL works.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

from kvmesh.base.wording import counted, listed
from kvmesh.node.problems.state import NO_STATS, ClusterState, PooledEngine, problem
from kvmesh.node.scoring.loads import is_loopback_url
from kvmesh.node.scoring.node_load import NO_LOAD
from kvmesh.protocol.engine_report import REFUSAL, START_S
from kvmesh.protocol.responses.nodes import EngineRow
from kvmesh.protocol.responses.problems import Problem, Severity
from kvmesh.protocol.responses.stats import IS_ROUTER

REFUSAL_REMEDIES: Final = {
    "version": "install the agent's release of kvmesh in these engines",
    "user": "run the agent as the engine's user, or with --socket-group",
}
ABSENT_REMEDY: Final = "start it with the connector and the agent's socket; if it has both, its log says why"
STOPPED_REMEDY: Final = "if one should run, see its log: it may still be starting, have crashed, or lack the connector"
RESTART_REMEDY: Final = "see the engine's log, and restart it"
DOWN_REMEDY: Final = f"{RESTART_REMEDY}. To stop one in order, send SIGTERM; vLLM needs a --shutdown-timeout for that"
HEADLESS_REMEDY: Final = (
    "spell --data-parallel-address or --dist-init-addr the same on all hosts of that server, and check the URL of its "
    "first host"
)
URL_REMEDY: Final = (
    "set the agent's --engine, or the connector's engine_url, to a URL by which routers reach that engine"
)
ROUTER_URL_REMEDY: Final = f"{URL_REMEDY}. If the router has taken the engine's port, give the router another --port"


def _connectors(state: ClusterState) -> Iterator[Problem]:
    for node in state.agents:
        for engine in state.engines_of(node):
            if engine["state"] == "absent" and _is_router(state, node, engine["url"]):
                continue  # `_router_verdicts` names the cause

            name = f"engine {engine['url'] or engine['model']}"
            if engine["state"] == "absent":
                is_late = (state.agents[node]["up_s"] or 0.0) >= START_S
                severity: Severity = "problem" if is_late and _responds(state, node, engine) else "warning"
                evidence = f"{name} has not connected to the agent"
                yield problem("engine_absent", [node], evidence, ABSENT_REMEDY, severity, alerts=is_late)
            elif engine["state"] == "stalled":
                yield problem("engine_stalled", [node], f"{name} makes no progress", RESTART_REMEDY, "problem")
            elif engine["state"] == "down" and not engine.get("stopped", False):
                yield problem("engine_down", [node], f"{name} is down", DOWN_REMEDY, "problem")
            elif engine["state"] == "down":
                yield from _missing_successor(state, node, engine)


def _missing_successor(state: ClusterState, node: str, engine: EngineRow) -> Iterator[Problem]:
    """After an orderly exit. A successor that crashes before it connects looks like a scale-down."""
    url = engine["url"]
    processes = state.stats.get(node, NO_STATS).engines
    if not state.is_settled(process["since_s"] for process in processes if process["url"] == url):
        return

    if _responds(state, node, engine):
        evidence = f"engine {url} responds again, but has not connected to the agent"
        yield problem("engine_absent", [node], evidence, ABSENT_REMEDY, "problem")
    elif url in state.loads.get(node, NO_LOAD).engines:
        evidence = f"engine {url} was stopped, and no successor has connected to the agent"
        yield problem("engine_absent", [node], evidence, STOPPED_REMEDY, alerts=False)


def _responds(state: ClusterState, node: str, engine: EngineRow) -> bool:
    """Whether a router has got a list of models from an engine's URL, and takes it to be up."""
    pooled = (pooled for pool in state.routers.values() for pooled in pool.engines if pooled.node == node)
    return any(other.url == engine["url"] and other.state == "up" and other.base_models for other in pooled)


def _is_router(state: ClusterState, node: str, url: str) -> bool:
    """Whether a router has found itself at the URL of a node's engine."""
    pooled = (pooled for pool in state.routers.values() for pooled in pool.engines if pooled.node == node)
    return any(other.url == url and other.why == IS_ROUTER for other in pooled)


def _notices(state: ClusterState) -> Iterator[Problem]:
    for node, load in state.loads.items():
        for relayed, report in load.decoded_reports:
            name = relayed.url if len(load.engines) > 1 and relayed.url else report.model
            for notice in report.notices:
                evidence = f"{name}: {notice.reason}" if name else notice.reason
                if notice.kind == REFUSAL and not notice.is_expected:
                    yield problem("connector_refusal", [node], evidence, notice.remedy, "problem")
                else:
                    yield problem("connector_warning", [node], evidence, notice.remedy, alerts=False)


def _refused_connectors(state: ClusterState) -> Iterator[Problem]:
    """The counts never fall, so they matter only while the node lacks an engine."""
    for node, stats in state.stats.items():
        states = {engine["state"] for engine in state.engines_of(node)}
        if states and states.isdisjoint(("absent", "down")):
            continue

        for reason, remedy in REFUSAL_REMEDIES.items():
            if count := stats.refused_clients.get(reason):
                evidence = f"the agent has refused {counted(count, 'connection')} for the client's {reason}"
                yield problem("engine_refused", [node], evidence, remedy)


def _ambiguous_engines(state: ClusterState) -> Iterator[Problem]:
    for node, load in state.loads.items():
        endpoints = Counter(
            (relayed.url, report.rank) for relayed, report in load.decoded_reports if relayed.url and report.tag_header
        )
        shared_urls = {url for (url, _), count in endpoints.items() if count > 1}

        if load.has_unassigned_engines:
            evidence = "the engines cannot be told apart, so they are routed without their own load and chunk keys"
        elif shared_urls and state.routers:
            evidence = f"several engines count as the one at {listed(shared_urls)}, so only that one gets requests"
        else:
            continue

        remedy = "give each engine's connector its own engine_url; if each rank has a port, set engine_ports"
        yield problem("engines_ambiguous", [node], evidence, remedy)


def _unrouted_engines(state: ClusterState) -> Iterator[Problem]:
    """Running engines for which a router has no URL. ``--backend`` or a server's first host may supply one."""
    pooled_urls: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    for router, pool in state.routers.items():
        for pooled in pool.engines:
            pooled_urls[router, pooled.node].add(pooled.url)

    for node, load in state.loads.items():
        engines = state.engines_of(node)
        own_urls = {engine["url"] for engine in engines}
        for engine in engines:
            url = engine["url"]
            others = own_urls - {url}
            routers = [router for router in state.routers if pooled_urls[router, node] <= others]
            if engine["state"] != "up" or not routers:
                continue

            severity = state.severity_on(node, *routers)
            possible_urls = {url} if url else set(load.engines) - others
            if load.of(url).newest_report.is_headless:
                evidence = (
                    f"the headless ranks of {engine['model']} have no API server, so routers send them no requests"
                )
                yield problem("no_engine_url", [node], evidence, HEADLESS_REMEDY, severity)
            elif not possible_urls:
                evidence = f"the engine of {engine['model']} has no URL, so routers send it no requests"
                yield problem("no_engine_url", [node], evidence, URL_REMEDY, severity)
            elif all(map(is_loopback_url, possible_urls)) and not _is_one_host(state, node, routers):
                evidence = f"{listed(possible_urls)} is a loopback URL, but router {listed(routers)} is on another host"
                yield problem("loopback_engine_url", [node], evidence, URL_REMEDY, severity)


def _is_one_host(state: ClusterState, node: str, routers: list[str]) -> bool:
    return len({state.members[name]["address"].rpartition(":")[0] for name in (node, *routers)}) == 1


def _shared_urls(state: ClusterState) -> Iterator[Problem]:
    """The data-parallel ranks of one server share its URL, but have different names."""
    running = _running_engines(state)
    for pool in state.routers.values():
        nodes_by_name: defaultdict[str, set[str]] = defaultdict(set)
        for pooled in pool.engines:
            if pooled.name and (pooled.node, pooled.url) in running:
                nodes_by_name[pooled.name].add(pooled.node)

        for name, nodes in nodes_by_name.items():
            if len(nodes) > 1:
                evidence = f"they all name {name} as their engine, so that server gets all their requests"
                yield problem("shared_engine_url", nodes, evidence, URL_REMEDY)


def _running_engines(state: ClusterState) -> dict[tuple[str, str], EngineRow]:
    """By node and URL."""
    engines = ((node, engine) for node in state.agents for engine in state.engines_of(node))
    return {(node, engine["url"]): engine for node, engine in engines if engine["state"] == "up"}


def _router_verdicts(state: ClusterState) -> Iterator[Problem]:
    running = _running_engines(state)
    verdicts: defaultdict[tuple[str, str, str], dict[str, PooledEngine]] = defaultdict(dict)
    for router, pool in state.routers.items():
        for pooled in pool.engines:
            verdicts[pooled.node, pooled.url, pooled.state][router] = pooled

    for (node, url, verdict), by_router in verdicts.items():
        looping = [router for router, pooled in by_router.items() if pooled.why == IS_ROUTER]
        if looping:
            evidence = f"{url} is no engine: it leads to router {listed(looping)}"
            yield problem("wrong_engine_url", [node], evidence, ROUTER_URL_REMEDY, "problem")
            continue

        pooled = by_router[min(by_router)]
        engine = running.get((node, url))
        if engine is None and _is_explained(state, node, url):
            continue

        at_routers = f"router {listed(by_router)}" + (f": {pooled.why}" if pooled.why else "")
        if verdict == "down":
            severity = state.severity_on(node) if engine else "warning"
            remedy = "check that URL's host and port, the engine's --host, and the firewall"
            if engine and state.loads[node].of(url).newest_report.is_headless:
                remedy = HEADLESS_REMEDY

            evidence = f"{url} does not respond to {at_routers}"
            may_be_starting = engine is not None and severity == "warning"
            yield problem("engine_unreachable", [node], evidence, remedy, severity, alerts=not may_be_starting)
        elif verdict == "suspect":
            yield problem("engine_failing", [node], f"{url} fails the requests of {at_routers}", RESTART_REMEDY)
        elif engine and _serves_another(pooled, {engine["model"], *state.loads[node].of(url).serves}):
            evidence = f"the engine serves {engine['model']}, but {url} serves {listed(pooled.base_models)}"
            yield problem("wrong_engine_url", [node], evidence, URL_REMEDY)


def _serves_another(pooled: PooledEngine, reported_names: set[str]) -> bool:
    return bool(pooled.base_models) and any(reported_names) and reported_names.isdisjoint(pooled.base_models)


def _failing_adapters(state: ClusterState) -> Iterator[Problem]:
    for pool in state.routers.values():
        for pooled in pool.engines:
            if pooled.failing_adapters and pooled.state == "up":
                evidence = f"{pooled.url} fails the requests for the LoRA adapter {listed(pooled.failing_adapters)}"
                remedy = "see the engine's log; load the adapter again, or unload it"
                yield problem("engine_failing", [pooled.node], evidence, remedy)


def _is_explained(state: ClusterState, node: str, url: str) -> bool:
    """Whether an engine that is not known to run has left with its node, or its agent reports what is wrong."""
    has_gone = node in state.members and node not in state.agents
    return has_gone or any(engine.url == url for engine in state.loads.get(node, NO_LOAD).statuses)


def _routers(state: ClusterState) -> Iterator[Problem]:
    """A router without engines is reported only if no other rule can say why it has none."""
    may_have_engines = any(map(state.engines_of, state.agents)) or state.silent or state.view["view_gap"]
    for router, pool in state.routers.items():
        if not pool.engines and not may_have_engines:
            remedy = "start engines with `kvmesh run`, or with the connector and their agents with --engine"
            yield problem("no_engines", [router], "no agent has an engine, so requests get status 503", remedy)

        for warning in pool.warnings:
            evidence, _, remedy = warning.partition(": ")
            yield problem("routing_degraded", [router], evidence, remedy)


RULES: Final = (
    _connectors, _notices, _refused_connectors, _ambiguous_engines, _unrouted_engines, _shared_urls, _router_verdicts,
    _failing_adapters, _routers,
)  # fmt: skip
