"""The liveness (``/healthz``) and readiness (``/readyz``) probes of a process.

A process is ready once it has found its peers and synced the cluster index."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

from aiohttp import web

from kvmesh.discovery.driver import Discovery
from kvmesh.node.web.guard import OPEN_PATH, READY_PATH
from kvmesh.node.web.server import error_response, json_response

LEARNING_S: Final = 30.0
"""After this timeout a process is ready even if it has not synced with peers: they may be down, or it may be the first
node."""
AFTER_UPGRADE_S: Final = 2.0
"""How long a router that has waited for older agents goes on polling, since the last ones' engines have just moved."""


class Health:
    """Serves both probes. Each check returns a sentence about the problem, or an empty string if there is none."""

    def __init__(
        self,
        discovery: Discovery,
        fault: Callable[[], str],
        is_stopping: Callable[[], bool] = lambda: False,
        *,
        joins: bool,
        is_prepared: Callable[[], bool] = lambda: True,
    ) -> None:
        """Set up the probes.

        `fault`: returns why the process should be restarted; empty if it is healthy.
        `joins`: whether the process is configured to join other nodes.
        """
        self.fault = fault
        self._is_stopping = is_stopping
        self._discovery = discovery
        self._joins = joins
        self._is_prepared = is_prepared
        self._learning_until = time.monotonic() + LEARNING_S
        self._polls_until = 0.0
        """Infinite while older agents keep a router unready."""

    def unready(self) -> str:
        """Why the process should not get requests yet. Once it is ready, peers cannot make it unready again."""
        if self._is_stopping():
            return "this node is shutting down"
        if self._learning_until and (refusal := self._discovery.join_refusal):  # halts a rolling update
            return refusal
        if self._learning_until and self._must_await_upgrade():
            self._polls_until = math.inf
            return "this router cannot use the engines of agents with a lower mesh protocol: upgrade those agents"

        self._polls_until = min(self._polls_until, time.monotonic() + AFTER_UPGRADE_S)
        if time.monotonic() < self._polls_until:
            return "this router is still looking for the engines of the upgraded agents"
        if time.monotonic() < self._learning_until and not self._knows_mesh():
            return "this node is still syncing the cluster index"
        if time.monotonic() < self._learning_until and not self._is_prepared():
            return "this router is still looking for engines"

        self._learning_until = 0.0
        return self.fault()

    def _must_await_upgrade(self) -> bool:
        """Whether a router lacks the engines of older agents. Were it ready, the router that has them would be stopped.

        Without such a router, a few forgotten agents must not keep the only routers from serving.
        """
        own, *peers = self._discovery.members()
        live = [peer for peer in peers if peer.state in ("alive", "suspect")]
        older = Counter(peer.role for peer in live if peer.protocol_version < own.protocol_version)
        if own.role != "router" or not older["agent"]:
            return False

        agents = sum(peer.role == "agent" for peer in live)
        return older["router"] > 0 or 2 * older["agent"] >= agents

    def _knows_mesh(self) -> bool:
        return not self._discovery.map.unread and (not self._joins or len(self._discovery.members()) > 1)

    def routes(self) -> list[web.RouteDef]:
        """The two paths."""
        return [web.get(OPEN_PATH, _answer(self.fault)), web.get(READY_PATH, _answer(self.unready))]


def _answer(problem: Callable[[], str]) -> Callable[[web.Request], Awaitable[web.Response]]:
    async def answer(_: web.Request) -> web.Response:
        sentence = problem()
        return error_response(sentence, 503) if sentence else json_response({"status": "ok"})

    return answer
