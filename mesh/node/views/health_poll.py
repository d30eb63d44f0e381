"""The *problems* query: collects every node's statistics and load, and passes them to `kvmesh.node.problems`.

Nothing is polled until somebody asks. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final

import msgspec

from kvmesh.node.problems.find import find_problems
from kvmesh.node.problems.state import ClusterState, NodeStats
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.views.cluster_views import ClusterViews
from kvmesh.node.views.local_agent import LocalAgent
from kvmesh.protocol.queries.calls import Call, ask_peer
from kvmesh.protocol.queries.table import Access, QueryTable
from kvmesh.protocol.queries.views import LoadQuery, ProblemsQuery, StatsQuery
from kvmesh.protocol.responses.nodes import MemberRow
from kvmesh.protocol.responses.problems import Problem, ProblemsResponse
from kvmesh.protocol.responses.stats import StatsResponse

TIMEOUT_S: Final = 1.0
FRESH_S_PER_PEER: Final = 0.05
"""A list is reused for a time that grows with the cluster, so that live views cost a node the same in any cluster."""
METRICS_FRESH_S_PER_PEER: Final = 2.0
"""Prometheus scrapes every node. With this, each node answers about one query a second for all their scrapes."""


class HealthPoll:
    """Finds the cluster's problems, and caches them."""

    def __init__(
        self, views: ClusterViews, own_stats: Callable[[], StatsResponse], agent: LocalAgent | None, call: Call
    ) -> None:
        """`own_stats` returns this process's statistics. `agent` is None unless it is one."""
        self._views = views
        self._own_stats = own_stats
        self._agent = agent
        self._call = call
        self._asking = asyncio.Lock()
        self._problems: list[Problem] = []
        self._found_at = -math.inf
        self._peers = 0

    def add_queries(self, table: QueryTable) -> None:
        """Have `table` answer with the cluster's problems, and with this node's part in finding them."""
        table.add(ProblemsQuery, Access.READER, self._document)
        table.add(StatsQuery, Access.READER, lambda _: self._own_stats())

    async def problems(self, fresh_s_per_peer: float = FRESH_S_PER_PEER) -> list[Problem]:
        """The cluster's problems, the most severe first."""
        asked_at = time.monotonic()
        async with self._asking:  # concurrent callers share one round of queries
            if asked_at >= self._found_at + fresh_s_per_peer * self._peers:
                state = await self._collect()
                self._problems = find_problems(state)
                self._found_at = time.monotonic()
                self._peers = len(state.members) - 1
            return self._problems

    async def _document(self, _: ProblemsQuery) -> ProblemsResponse:
        return {"problems": await self.problems()}

    async def _collect(self) -> ClusterState:
        view = self._views.nodes()
        own, *others = ClusterState(view).members.values()
        peers = [member for member in others if member["state"] == "alive"]
        agents = [member for member in peers if member["role"] == "agent"]

        stats, loads = await asyncio.gather(
            self._ask(peers, StatsQuery(), NodeStats), self._ask(agents, LoadQuery(), NodeLoad)
        )
        silent = {peer["name"] for peer in peers} - stats.keys()
        silent |= {agent["name"] for agent in agents} - loads.keys()

        stats[own["name"]] = msgspec.convert(self._own_stats(), NodeStats)
        if self._agent is not None:
            loads[own["name"]] = self._agent.load()

        for member in view["nodes"]:
            if member["name"] in loads:
                member["engines"] = loads[member["name"]].engine_rows()
        return ClusterState(view, stats, loads, silent)

    async def _ask[T](self, members: list[MemberRow], query: StatsQuery | LoadQuery, answer: type[T]) -> dict[str, T]:
        """The responses of the members that respond, by name."""
        calls = (ask_peer(self._call, member["address"], query, answer, TIMEOUT_S) for member in members)
        responses = zip(members, await asyncio.gather(*calls), strict=True)
        return {member["name"]: response for member, response in responses if response is not None}
