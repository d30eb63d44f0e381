"""A real proxy before engines that parse and guard requests as vLLM does, and record the bytes that they get."""

import asyncio
import io
import json
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import NamedTuple

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer
from yarl import URL

from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.config.settings import RouterSettings
from kvmesh.discovery.journal.index import Run
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.http.connections import open_session
from kvmesh.router.proxy.server import Proxy
from tests.support.chunks import SPACE

CHAT = "/v1/chat/completions"
COMPLETIONS = "/v1/completions"
GUARDED = ("/v1", "/v2", "/inference")
"""vLLM checks its API key only below these (``vllm/entrypoints/serve/middleware/authenticate.py``)."""


class RawEngine:
    """Its name is that of its node. `got`: the bodies of the requests that it has served."""

    space = SPACE

    def __init__(self, name, model="m", *, key="", role="both"):
        self.name = name
        self.model = model
        self.key = key
        self.role = role
        self.queue_tokens = 0
        self.got = []

    async def start(self, stack):
        app = web.Application(client_max_size=1 << 29)
        app.router.add_route("*", "/{path:.*}", self._handle)
        self.server = TestServer(app)
        await self.server.start_server(auto_decompress=False)
        stack.push_async_callback(self.server.close)
        self.url = str(self.server.make_url("")).rstrip("/")

    def load(self):
        engines = EngineLoads((self.url,))
        serves = {self.model: namespace_to_json(self.space).decode()}
        engines.tell(ProcessId(1, "id"), 0.0, queue_tokens=self.queue_tokens, rate=1e3, serves=serves, role=self.role)
        return engines.load(0.0, {})

    def key_for(self, path):
        return self.key if path.startswith(GUARDED) else ""

    async def _handle(self, request):
        body = await request.read()
        key = self.key_for(request.path)
        if key and request.method != "OPTIONS" and request.headers.get("Authorization") != f"Bearer {key}":
            return web.json_response({"error": "Unauthorized"}, status=401)

        if request.path == "/v1/models":
            return web.json_response({"data": [{"id": self.model}]})
        if request.path == "/tokenize" and "x-client" not in request.headers:
            return web.json_response({"tokens": list(body[:4096])})
        if request.path.endswith(("/render", "/version", "/ready")) or "x-client" not in request.headers:
            return web.json_response({"detail": "Not Found"}, status=404)

        self.got.append(body)
        return web.json_response({"engine": self.name, "choices": [{"text": "word"}]})


class OpenlyListingEngine(RawEngine):
    """It guards inference, but not its list of models."""

    def key_for(self, path):
        return "" if path == "/v1/models" else super().key_for(path)


class RawSGLang(RawEngine):
    """It guards all paths but health and metrics, and takes only its admin key for calls that change it
    (``sglang/srt/utils/auth.py``)."""

    admin_key = "admin"

    def key_for(self, path):
        if path.startswith(("/health", "/metrics")):
            return ""
        return self.admin_key if path in ("/flush_cache", "/set_internal_state") else self.key


class Response(NamedTuple):
    status: int
    headers: dict
    """Without ``Date``."""
    text: str

    @property
    def own_headers(self):
        return {name: value for name, value in self.headers.items() if name.startswith("x-kvmesh")}

    @property
    def reason(self):
        return self.headers["x-kvmesh-reason"]


class FrontDoor:
    """`held_chunks`: how much of any prompt each node has. `prefetches`: the nodes that were asked to fetch one.
    `lookups`: how often a prompt was looked up in the index."""

    async def start(self, stack, engines, settings):
        self.engines = engines
        self.held_chunks = {}
        self.prefetches = []
        self.lookups = 0
        for engine in engines:
            await engine.start(stack)

        session = await stack.enter_async_context(open_session())
        self.pool = EnginePool(session, ())
        routes = PromptRouter(SimpleNamespace(runs=self._runs))
        self.proxy = Proxy(self.pool, routes, lambda node, _: self.prefetches.append(node), session, settings)
        stack.push_async_callback(self.proxy.close)
        await self.check_engines()

        server = TestServer(self.proxy.app(), handler_cancellation=True)
        await server.start_server(auto_decompress=False)
        stack.push_async_callback(server.close)
        self.url = str(server.make_url("")).rstrip("/")
        self._client = await stack.enter_async_context(aiohttp.ClientSession())

    def _runs(self, keys, start=0, **_):
        self.lookups += bool(keys)
        counts = {node: min(chunks, len(keys)) - start for node, chunks in self.held_chunks.items()}
        return [Run(node, count, "ram", 0) for node, count in counts.items() if count > 0]

    async def check_engines(self):
        self.pool.update_from_agents({engine.name: engine.load() for engine in self.engines})
        for engine in self.pool.all():
            await self.pool.check_now(engine, {})

    async def send(self, path, body=b"", *, key="", method="POST", **headers):
        headers = {name.replace("_", "-"): value for name, value in headers.items()} | {"x-client": "test"}
        if key:
            headers["Authorization"] = f"Bearer {key}"

        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        pieces = aiohttp.payload.BytesIOPayload(io.BytesIO(data))
        url = URL(self.url + path, encoded=True)
        async with self._client.request(method, url, data=pieces, headers=headers) as response:
            kept = {name.lower(): value for name, value in response.headers.items() if name != "Date"}
            return Response(response.status, kept, await response.text())


def run(scene, *engines, **settings):
    """Run the coroutine function `scene` with a `FrontDoor`."""

    async def main():
        async with AsyncExitStack() as stack:
            door = FrontDoor()
            await door.start(stack, engines or [RawEngine("a")], RouterSettings(**settings))
            await scene(door)

    asyncio.run(main())


def chat(text="hi", model="m", **fields):
    return {"model": model, "messages": [{"role": "user", "content": text}], **fields}
