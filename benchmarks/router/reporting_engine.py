"""A fake engine without a model: ``python -m benchmarks.router.reporting_engine SOCKET PORT stores|forgets``.

Like vLLM's connector, it reports its load to its agent, and the chunk keys of all tensor-parallel ranks for each
request that the router has tagged with a content hash. With ``stores`` it also saves the chunks, so that they appear in
the cluster index. Every four bytes of the messages' JSON count as one token. The response to a request with the header
``X-Hold`` stays open after its first server-sent event.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any, Final

import msgspec
import numpy as np
from aiohttp import web

import kvmesh
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.protocol.prompt_tags import VLLM_HEADER, split_tag

SHARDS: Final = 8
SPACES: Final = [
    kvmesh.Namespace("m", "r", "uint8", layers=1, kv_heads=1, head_dim=1, chunk_tokens=256, shard=(rank, SHARDS))
    for rank in range(SHARDS)
]
VOCABULARY: Final = 128_021
REPORT_INTERVAL_S: Final = 0.5
GPU_TOKENS: Final = 2_000_000
EVENT: Final = b'data: {"choices":[{"index":0,"delta":{"content":"word"}}]}\n\n'


class _Request(msgspec.Struct):
    messages: list[msgspec.Raw]

    def tokens(self) -> Any:
        text = b"".join(self.messages)
        return np.frombuffer(text, "<u4", len(text) // 4) % VOCABULARY


class ReportingEngine:
    """A fake OpenAI-style server that responds at once, and reports its load and chunk keys to a kvmesh agent."""

    def __init__(self, mesh: kvmesh.Mesh, port: int, *, stores: bool) -> None:
        self._mesh = mesh
        self._port = port
        self._stores = stores
        self._stored: set[bytes] = set()
        self._open_requests = 0
        self._tokenized = 0

    async def run(self) -> None:
        """Serve HTTP requests, and send the agent periodic load reports, until the process is killed."""
        app = web.Application(client_max_size=1 << 26)
        app.router.add_get("/{path:health|v1/models}", self._models)
        app.router.add_post("/tokenize", self._tokenize)
        app.router.add_post("/v1/chat/completions", self._chat)
        runner = web.AppRunner(app, access_log=None, handler_cancellation=True)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", self._port).start()

        blocks = GPU_TOKENS // 16
        url = f"http://127.0.0.1:{self._port}"
        report = EngineReport(slots=1024, blocks=blocks, free_blocks=blocks, block_tokens=16, tag_header=VLLM_HEADER)
        while True:
            self._mesh.tell_load(
                0, 5000.0, serves={"m": SPACES[0]}, url=url, open_requests=self._open_requests, report=report
            )
            await asyncio.sleep(REPORT_INTERVAL_S)

    async def _models(self, _: web.Request) -> web.Response:
        return web.json_response({"object": "list", "data": [{"id": "m"}], "tokenized": self._tokenized})

    async def _tokenize(self, request: web.Request) -> web.Response:
        self._tokenized += 1
        tokens = msgspec.json.decode(await request.read(), type=_Request).tokens()
        return web.Response(body=msgspec.json.encode({"tokens": tokens.tolist()}), content_type="application/json")

    async def _chat(self, request: web.Request) -> web.StreamResponse:
        tokens = msgspec.json.decode(await request.read(), type=_Request).tokens()
        _, tag = split_tag(request.headers.get(VLLM_HEADER))
        chains = {space: space.chain(tokens) for space in SPACES}
        if tag is not None:
            by_id = {space.id_bytes: keys for space, keys in chains.items()}
            self._mesh.connector.report_prompt(tag, len(tokens), by_id)

        for space, keys in chains.items() if self._stores else ():
            if new := [key for key in keys if key not in self._stored]:
                self._stored.update(new)
                self._mesh.put(space, dict.fromkeys(new, lambda _: None))

        response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Engine": str(self._port)})
        self._open_requests += 1
        try:
            await response.prepare(request)
            await response.write(EVENT)
            if "X-Hold" in request.headers:
                await asyncio.Event().wait()
            await response.write(b"data: [DONE]\n\n")
        finally:
            self._open_requests -= 1
        return response


if __name__ == "__main__":
    socket, port, mode = sys.argv[1:]
    asyncio.run(ReportingEngine(kvmesh.connect(socket), int(port), stores=mode == "stores").run())
