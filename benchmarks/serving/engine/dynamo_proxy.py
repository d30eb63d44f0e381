"""A proxy that lets Dynamo's KV router choose: ``python dynamo_proxy.py HOST PORT MODEL BLOCK_TOKENS URL=EVENTS…``.

As Dynamo's frontend does, it tokenizes once, and sends token ids to the engine. ``POST /overlap`` returns the blocks of
a prompt that the router knows on each engine. Dynamo reads its weights from the environment.
"""

from __future__ import annotations

import asyncio
import importlib
import sys
import uuid
from typing import Any

import aiohttp
import msgspec
from aiohttp import web

BODY_BYTES_MAX = 1 << 24


class DynamoProxy:
    """`service`: Dynamo's ``SelectionService``, whose worker ids are indexes of `urls`."""

    def __init__(self, service: Any, tokenizer: Any, urls: list[str], session: aiohttp.ClientSession) -> None:
        self._service = service
        self._tokenizer = tokenizer
        self._urls = urls
        self._session = session

    async def complete(self, request: web.Request) -> web.StreamResponse:
        """Forward a completion request, and tell the router when its prefill and its response have ended."""
        body = msgspec.json.decode(await request.read())
        if isinstance(body["prompt"], str):
            body["prompt"] = (await asyncio.to_thread(self._tokenizer.encode, body["prompt"])).ids

        booking = uuid.uuid4().hex
        choice = await self._service.select_and_reserve({"selection_id": booking, "token_ids": body["prompt"]})
        node = choice["worker_id"]

        try:
            async with self._session.post(self._urls[node] + request.path, data=msgspec.json.encode(body)) as response:
                stream = web.StreamResponse(status=response.status, headers={"x-kvmesh-node": f"n{node}"})
                await stream.prepare(request)
                await stream.write(await response.content.readany())
                await self._service.prefill_complete(booking)

                async for piece in response.content.iter_any():
                    await stream.write(piece)
                return stream
        finally:
            await self._service.free_reservation(booking)

    async def overlap(self, request: web.Request) -> web.Response:
        """The router's view of the token ids in the body."""
        return web.json_response(await self._service.overlap_scores({"token_ids": await request.json()}))


async def serve(host: str, port: str, model: str, block_tokens: str, *engines: str) -> None:
    """Never returns."""
    tokenizer = importlib.import_module("fastokens").Tokenizer.from_file(f"{model}/tokenizer.json")
    service = importlib.import_module("dynamo._core").SelectionService(indexer_threads=1)

    urls = []
    for node, engine in enumerate(engines):
        url, _, events = engine.partition("=")
        worker = {"worker_id": node, "endpoint": url, "kv_events_endpoint": events, "block_size": int(block_tokens)}
        await service.upsert_worker(worker)
        urls.append(url)

    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with aiohttp.ClientSession(connector=connector, headers={"Content-Type": "application/json"}) as session:
        proxy = DynamoProxy(service, tokenizer, urls, session)
        app = web.Application(client_max_size=BODY_BYTES_MAX)
        app.add_routes([web.post("/v1/completions", proxy.complete), web.post("/overlap", proxy.overlap)])

        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, host, int(port)).start()
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
