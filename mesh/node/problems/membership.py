"""The rules about nodes that do not find or reach each other."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from kvmesh.base.wording import listed
from kvmesh.config.settings import GOSSIP_PORT_DEFAULT, is_loopback
from kvmesh.discovery.view import NOT_JOINED
from kvmesh.node.problems.state import NO_STATS, ClusterState, problem
from kvmesh.protocol.queries.member_meta import QUOTAS_META
from kvmesh.protocol.responses.problems import Problem


def _isolation(state: ClusterState) -> Iterator[Problem]:
    """Only a node itself knows that it has not joined: the cluster has never heard of it."""
    view = state.view
    name = state.own["name"]

    if refusal := view["join_refusal"]:
        evidence, _, remedy = refusal.rpartition(": ")
        yield problem("join_refused", [name], evidence or refusal, f"{remedy}, then restart it", "problem")
    elif view["view_gap"] == NOT_JOINED:
        yield _not_joined(state)
    elif gap := view["view_gap"]:
        evidence, _, remedy = gap.rpartition(": ")
        yield problem("partial_view", [name], evidence or gap, remedy)
    elif len(state.members) == 1 and _waits_to_be_found(state):
        evidence = "it listens for other hosts, but has no --join, and no node has joined it"
        yield problem("no_seeds", [name], evidence, "give every node a --join, with the address of the first")


def _waits_to_be_found(state: ClusterState) -> bool:
    address = state.own["gossip_address"]
    has_no_seeds = state.stats.get(state.own["name"], NO_STATS).discovery.seeds == ()
    return bool(address and has_no_seeds and not _is_loopback_address(address))


def _not_joined(state: ClusterState) -> Problem:
    own = state.own
    discovery = state.stats.get(own["name"], NO_STATS).discovery
    seeds = discovery.seeds or ()

    evidence = "this node has not reached a peer at --join"
    if seeds:
        evidence += f" ({discovery.join_failure or listed(seeds)})"

    if _is_loopback_address(own["address"]) and not all(map(_is_loopback_address, seeds)):
        remedy = "it listens on loopback only: add --bind and --key-file"
    elif own["gossip_address"]:
        remedy = f"name a running node's gossip port ({GOSSIP_PORT_DEFAULT} by default), and open it for TCP and UDP"
    else:
        remedy = "with static membership, name a running node's mesh port"
    return problem("not_joined", [own["name"]], evidence, remedy, state.severity_on(own["name"]))


def _is_loopback_address(address: str) -> bool:
    return is_loopback(address.rpartition(":")[0].strip("[]"))


def _duplicate_names(state: ClusterState) -> Iterator[Problem]:
    for conflict in state.view["conflicts"]:
        evidence = (
            f"duplicate node name {conflict['name']}: at {conflict['address']} and at {conflict['other_address']}"
        )
        yield problem("duplicate_name", [conflict["name"]], evidence, "change the --name of one")


def _connectivity(state: ClusterState) -> Iterator[Problem]:
    """A node without ``--bind`` still joins other hosts, over outgoing TCP. That one cause has all three symptoms."""
    symptoms = [*_failed_nodes(state), *_unreachable_nodes(state), *_blocked_udp(state)]
    affected = {node for symptom in symptoms for node in symptom["nodes"]}
    routable = [member for member in state.members.values() if not _is_loopback_address(member["address"])]

    unbound = set()
    for name in affected if routable else ():
        member = state.members[name]
        is_elsewhere = any(other["meta"].get("boot") != member["meta"].get("boot") for other in routable)
        if _is_loopback_address(member["address"]) and (is_elsewhere or member["state"] == "alive"):
            unbound.add(name)

    yield from (symptom for symptom in symptoms if unbound.isdisjoint(symptom["nodes"]))
    if unbound:
        evidence = "it listens on loopback only, so its peers on other hosts cannot reach it"
        yield problem("loopback_address", unbound, evidence, "add --bind 0.0.0.0")


def _failed_nodes(state: ClusterState) -> Iterator[Problem]:
    for name, member in state.members.items():
        if member["state"] in ("suspect", "failed"):
            evidence = f"no response to gossip ({member['state']})"
            yield problem("node_failed", [name], evidence, "check the process, its host and its gossip port")


def _unreachable_nodes(state: ClusterState) -> Iterator[Problem]:
    """A node behind a firewall still reaches its peers, and learns from their reports that they do not reach it."""
    callers: defaultdict[str, set[str]] = defaultdict(set)
    for name in state.silent:
        callers[name].add(state.own["name"])
    for caller, stats in state.stats.items():
        for name in stats.discovery.unreached_peers:
            callers[name].add(caller)

    for name, member in state.members.items():
        if member["state"] == "alive" and member["protocol"] != state.own["protocol"]:
            own = state.own
            evidence = (
                f"its kvmesh {member['version']} has another mesh protocol than {own['version']} on {own['name']}"
            )
            remedy = "finish the upgrade: until then hits are lost, and purges fail"
            yield problem("protocol_differs", [name], evidence, remedy)
        elif name in callers and member["state"] == "alive":
            evidence = f"alive, but its mesh port {member['address']} does not respond to {listed(callers[name])}"
            remedy = "open that port for TCP, and check the node's --advertise, its CPU load, and the MTU of the path"
            yield problem("node_unreachable", [name], evidence, remedy)


def _blocked_udp(state: ClusterState) -> Iterator[Problem]:
    for name, stats in state.stats.items():
        peer = stats.discovery.udp_blocked_peer
        if peer in state.members and state.members[peer]["state"] == "alive":
            evidence = "gossip between them works over TCP but not UDP, so healthy nodes may be declared failed"
            yield problem("udp_blocked", [name, peer], evidence, "open the gossip port for UDP in both directions")


def _bulk_modes(state: ClusterState) -> Iterator[Problem]:
    clear = {name for name, agent in state.agents.items() if agent["meta"].get("bulk") == "clear"}
    encrypting = state.agents.keys() - clear
    if clear and encrypting:
        evidence = (
            f"--bulk is clear on {listed(clear)}, but not on {listed(encrypting)}: they refuse each other's reads"
        )
        fewer = min(clear, encrypting, key=len)
        yield problem("bulk_differs", fewer, evidence, "give all agents the same --bulk")


def _quotas(state: ClusterState) -> Iterator[Problem]:
    by_digest: defaultdict[str | None, list[str]] = defaultdict(list)
    for name, agent in sorted(state.agents.items()):
        by_digest[agent["meta"].get(QUOTAS_META)].append(name)

    groups = sorted(by_digest.values(), key=len, reverse=True)
    for names in groups[1:]:
        evidence = f"--quota or --quota-by differs from that of {listed(groups[0])}"
        yield problem("quotas_differ", names, evidence, "give all agents the same; each logs its quotas at startup")


RULES: Final = (_isolation, _duplicate_names, _connectivity, _bulk_modes, _quotas)
