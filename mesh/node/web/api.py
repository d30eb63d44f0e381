"""The HTTP paths of every node: the web UI, ``/api/v1`` and the metrics.

The documents under ``/api/v1`` are the responses to the queries of `kvmesh.protocol.queries`. The CLI prints the same.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

from aiohttp import web

from kvmesh.discovery.driver import Discovery
from kvmesh.node.views.cluster_views import ClusterViews
from kvmesh.node.views.health_poll import METRICS_FRESH_S_PER_PEER, HealthPoll
from kvmesh.node.web import map_api, metrics, openapi
from kvmesh.node.web.guard import PAGE_PATHS
from kvmesh.node.web.overview import Overview
from kvmesh.node.web.prompt import Prompt, ResolvedPrompt, resolve_prompt
from kvmesh.node.web.server import json_response, read
from kvmesh.protocol.blobs import pack_keys
from kvmesh.protocol.queries.table import QueryTable
from kvmesh.protocol.queries.views import ExplainLoadQuery, InspectQuery, LocateQuery, MapQuery
from kvmesh.protocol.responses.nodes import NodesResponse
from kvmesh.protocol.responses.stats import StatsResponse
from kvmesh.protocol.responses.top import TopResponse

PAGE: Final = Path(__file__).with_name("page")
PAGE_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-cache",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
"""The web UI displays names chosen by peers. This content security policy prevents script injection through them: the
browser runs and loads only kvmesh's own files."""


class Api:
    """Serves a node's views over HTTP. `stats` returns its counters."""

    def __init__(
        self,
        queries: QueryTable,
        views: ClusterViews,
        health: HealthPoll,
        stats: Callable[[], StatsResponse],
        discovery: Discovery,
    ) -> None:
        self._queries = queries
        self._views = views
        self._health = health
        self._stats = stats
        self._discovery = discovery
        self.overview = Overview(views, health, discovery)

    def routes(self) -> list[web.RouteDef]:
        """The HTTP routes of the web UI, the API and the metrics."""
        views = self._views
        collected: dict[str, Callable[[], Awaitable[object]]] = {
            "top": self._top,
            "nodes": self._nodes,
            "map": partial(views.map_and_models, MapQuery(with_prefixes=True)),
        }
        return [
            *(web.get(path, partial(_file, PAGE / name)) for path, name in PAGE_PATHS.items()),
            web.get("/metrics", self._metrics),
            web.get("/api/v1/openapi.json", partial(_document, partial(openapi.describe, Prompt))),
            web.get("/api/v1/overview", self._overview_document),
            web.post("/api/v1/overview/keys", self._keys),
            web.post("/api/v1/overview/locate", partial(map_api.locate_row, views)),
            web.post("/api/v1/overview/inspect", partial(map_api.inspect_cell, views)),
            web.get("/api/v1/models", self._models),
            *(web.get(f"/api/v1/{name}", partial(_collected, collect)) for name, collect in collected.items()),
            web.get("/api/v1/stats", partial(_document, self._stats)),
            web.post("/api/v1/locate", self._locate),
            web.post("/api/v1/explain", self._explain),
            web.post("/api/v1/inspect", self._inspect),
        ]

    async def _overview_document(self, _: web.Request) -> web.Response:
        return web.Response(body=await self.overview.document(), content_type="application/json")

    async def _nodes(self) -> NodesResponse:
        return {**await self._views.nodes_and_engines(), "problems": await self._health.problems()}

    async def _top(self) -> TopResponse:
        return {**await self._views.top.document(), "problems": await self._health.problems()}

    async def _metrics(self, request: web.Request) -> web.Response:
        states = Counter(member.state for member in self._discovery.members())
        problems = await self._health.problems(METRICS_FRESH_S_PER_PEER)
        accept = request.headers.get("Accept", "")
        text, content_type = metrics.exposition_text(self._stats(), states, accept, problems)
        return web.Response(body=text, headers={"Content-Type": content_type})

    async def _keys(self, request: web.Request) -> web.Response:
        prompt = await self._prompt(request, await read(request, Prompt))
        return json_response({"chunks": len(prompt.keys), "keys": pack_keys(prompt.keys)})

    async def _locate(self, request: web.Request) -> web.Response:
        prompt = await self._prompt(request, await read(request, Prompt))
        return json_response(await self._views.about_chain(LocateQuery(pack_keys(prompt.keys))))

    async def _explain(self, request: web.Request) -> web.Response:
        prompt = await self._prompt(request, await read(request, Prompt))
        query = ExplainLoadQuery.of(prompt.space, prompt.token_ids, prompt.salt)
        return json_response(await self._views.explain_load(query))

    async def _inspect(self, request: web.Request) -> web.Response:
        prompt = await read(request, Prompt)
        if prompt.label:
            return json_response(await self._queries.ask(InspectQuery(b"", prompt.label)))

        keys = (await self._prompt(request, prompt)).keys
        return json_response(await self._queries.ask(InspectQuery(pack_keys(keys))))

    async def _models(self, _: web.Request) -> web.Response:
        """The models that engines serve, by their names in requests."""
        agents = (await self._views.route.agents()).values()
        return json_response({"models": sorted({name for agent in agents for name in agent.models})})

    async def _prompt(self, request: web.Request, prompt: Prompt) -> ResolvedPrompt:
        """The namespace and the keys of a prompt."""
        is_complete = prompt.space is not None and prompt.token_ids is not None
        agents = {} if is_complete else await self._views.route.agents()
        return await resolve_prompt(prompt, await request.read(), agents.values())


async def _document(make: Callable[[], object], _: web.Request) -> web.Response:
    return json_response(make())


async def _collected(collect: Callable[[], Awaitable[object]], _: web.Request) -> web.Response:
    return json_response(await collect())


async def _file(path: Path, _: web.Request) -> web.FileResponse:
    return web.FileResponse(path, headers=PAGE_HEADERS)
