"""What the rules know of a cluster.

`NodeStats` is the part of a node's statistics that they read. It comes from peers, so it is validated,
and each default means that nothing is wrong.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec

from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.protocol.responses.agent_stats import CopyFallback, EngineProcess, PinnedShare, RdmaStats, RecentTokens
from kvmesh.protocol.responses.nodes import EngineRow, MemberRow, NodesResponse
from kvmesh.protocol.responses.problems import Cause, Problem, Severity

SETTLED_S: Final = 120.0
"""Until a node or an engine has run for this long, a fault that the order of starts can explain is only a warning."""


class _Discovery(msgspec.Struct, frozen=True):
    map_entries: int = 0
    map_entries_missing: int = 0
    seeds: tuple[str, ...] | None = None
    join_failure: str = ""
    unreached_peers: tuple[str, ...] = ()
    udp_blocked_peer: str = ""


class _Store(msgspec.Struct, frozen=True):
    capacity_bytes: int = 0
    admitted: int = 0


class _Gets(msgspec.Struct, frozen=True):
    requests: int = 0
    missed_chunks: dict[str, int] = {}
    recent: RecentTokens | None = None


class _Path(msgspec.Struct, frozen=True):
    peer: str
    backend: str = ""
    tier: str = "ram"
    confirmed_bytes_per_s: float | None = None


class _Fetch(msgspec.Struct, frozen=True):
    paths: tuple[_Path, ...] = ()


class ReportedDisk(msgspec.Struct, frozen=True):
    """See `DiskRow`."""

    path: str
    state: str
    reason: str = ""
    writes_a_day: float = 0.0
    is_slot: bool = False


class _Disks(msgspec.Struct, frozen=True):
    disks: tuple[ReportedDisk, ...] = ()


class _Gpu(msgspec.Struct, frozen=True):
    fallbacks: tuple[CopyFallback, ...] = ()
    registered: tuple[PinnedShare, ...] = ()


class PooledEngine(msgspec.Struct, frozen=True):
    """See `RoutedEngine`."""

    node: str
    url: str
    state: str
    name: str = ""
    why: str = ""
    base_models: tuple[str, ...] = ()
    failing_adapters: tuple[str, ...] = ()
    statuses: dict[str, int] = {}


class RouterPool(msgspec.Struct, frozen=True):
    """See `RouterStats`."""

    engines: tuple[PooledEngine, ...] = ()
    warnings: tuple[str, ...] = ()


class NodeStats(msgspec.Struct, frozen=True):
    """See `StatsResponse`."""

    discovery: _Discovery = _Discovery()
    store: _Store = _Store()
    gets: _Gets = _Gets()
    fetch: _Fetch = _Fetch()
    disk: _Disks = _Disks()
    gpu: _Gpu = _Gpu()
    rdma: RdmaStats | None = None
    refused_clients: dict[str, int] = {}
    engines: tuple[EngineProcess, ...] = ()
    router: RouterPool | None = None


NO_STATS: Final = NodeStats()


@dataclass(frozen=True)
class ClusterState:
    """A cluster as one node sees it. All mappings are by node name."""

    view: NodesResponse
    stats: Mapping[str, NodeStats] = field(default_factory=dict)
    loads: Mapping[str, NodeLoad] = field(default_factory=dict)
    """The agents' load reports, with the URLs that they use themselves."""
    silent: Collection[str] = ()
    """The live nodes that were queried, and did not respond."""

    @property
    def own(self) -> MemberRow:
        """The node whose view this is."""
        return self.view["nodes"][0]

    @functools.cached_property
    def members(self) -> dict[str, MemberRow]:
        """The nodes, without other programs that share the gossip."""
        return {row["name"]: row for row in self.view["nodes"] if row["role"] in ("agent", "router", "controller")}

    @functools.cached_property
    def agents(self) -> dict[str, MemberRow]:
        """The agents that are alive."""
        return {name: row for name, row in self.members.items() if row["role"] == "agent" and row["state"] == "alive"}

    @functools.cached_property
    def routers(self) -> dict[str, RouterPool]:
        """The routers that have responded."""
        return {name: stats.router for name, stats in self.stats.items() if stats.router is not None}

    def engines_of(self, node: str) -> list[EngineRow]:
        """A node's engines, as its agent sees them."""
        return self.agents[node].get("engines", []) if node in self.agents else []

    def severity_on(self, *nodes: str) -> Severity:
        """The severity of a fault that may come from a start of these nodes or their engines."""
        ages_s = [self.members[node]["up_s"] or 0.0 for node in nodes if node in self.members]
        ages_s += [engine["since_s"] for node in nodes for engine in self.stats.get(node, NO_STATS).engines]
        return "problem" if self.is_settled(ages_s) else "warning"

    @staticmethod
    def is_settled(ages_s: Iterable[float]) -> bool:
        """Whether all these starts and exits are too old to explain a fault."""
        return min(ages_s, default=0.0) >= SETTLED_S


def problem(
    cause: Cause,
    nodes: Iterable[str],
    evidence: str,
    remedy: str,
    severity: Severity = "warning",
    *,
    alerts: bool = True,
) -> Problem:
    """One result of a rule. `evidence` is shown after the names of `nodes`."""
    return {
        "cause": cause,
        "severity": severity,
        "nodes": sorted(nodes),
        "evidence": evidence,
        "remedy": remedy,
        "alerts": alerts,
    }
