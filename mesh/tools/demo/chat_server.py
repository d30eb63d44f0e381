"""Serves the demo engine's model to a router, with the chat API of OpenAI and vLLM's ``/tokenize``.

It listens on loopback, decodes greedily, and answers one request at a time. One thread runs the event loop, one the
model, and one reports the load to the agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
import time
import uuid
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final, Protocol

import msgspec
from aiohttp import web

from kvmesh.base.errors import KVMeshError
from kvmesh.base.supervisor import supervised_thread
from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.protocol.prompt_tags import VLLM_HEADER, PromptTag, split_tag

if TYPE_CHECKING:
    from kvmesh.engines.generation import Generation
    from kvmesh.engines.transformers.model import MeshModel

CONTEXT_TOKENS_MAX: Final = 4096
NEW_TOKENS_DEFAULT: Final = 64
OPEN_REQUESTS_MAX: Final = 16
REPORT_S: Final = 1.0


class ChatEngine(Protocol):
    """The model and its tokenizer."""

    model: MeshModel

    def tokenize(self, prompt: str | list[dict[str, str]]) -> list[int]:
        """The tokens of a text, or of the messages of a chat."""

    def generate(self, tokens: list[int], new_tokens: int, on_tokens: Callable[[list[int]], None]) -> Generation:
        """Decode greedily. `on_tokens` gets the response so far after each token."""

    def decode(self, tokens: Any) -> str:
        """The text of a response."""


class _Message(msgspec.Struct):
    role: str
    content: str


class _Request(msgspec.Struct):
    model: str | None = None
    messages: list[_Message] = []
    prompt: str = ""
    """Only for ``/tokenize``."""
    max_tokens: Annotated[int, msgspec.Meta(ge=1)] | None = None
    stream: bool = False


@dataclass(eq=False)
class _Job:
    tokens: list[int]
    new_tokens: int
    tag: PromptTag | None
    """A router's tag, under which it learns the prompt's chunk keys from the agent."""
    uncached_tokens: int = 0
    """What is left to prefill."""


class ChatServer:
    """`start` returns the URL. The threads end with the process."""

    def __init__(self, engine: ChatEngine, name: str, agent_socket: str) -> None:
        self._engine = engine
        self._name = name
        self._space = engine.model.space
        self._link = AgentLink(connect_to(agent_socket))
        self._model_thread = ThreadPoolExecutor(1, "demo-model")

        self._jobs: list[_Job] = []
        self._has_changed = threading.Event()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"

    def start(self) -> str:
        """Begin to serve, and to report to the agent."""
        threading.Thread(target=lambda: asyncio.run(self._serve()), name="demo-http", daemon=True).start()
        supervised_thread("demo-load", self._report_load).start()
        return self._url

    async def _serve(self) -> None:
        application = web.Application()
        application.router.add_get("/health", self._health)
        application.router.add_get("/v1/models", self._models)
        application.router.add_post("/tokenize", self._tokenize)
        application.router.add_post("/v1/chat/completions", self._chat)

        runner = web.AppRunner(application, access_log=None)
        await runner.setup()
        await web.SockSite(runner, self._listener).start()
        await asyncio.Event().wait()

    # --- requests ----------------------------------------------------------------------------------------------------
    async def _health(self, _request: web.Request) -> web.Response:
        return web.Response()

    async def _models(self, _request: web.Request) -> web.Response:
        return web.json_response({"object": "list", "data": [{"id": self._name, "object": "model"}]})

    async def _tokenize(self, request: web.Request) -> web.Response:
        tokens = self._tokens_of(await self._read(request))
        return web.json_response({"tokens": tokens, "count": len(tokens)})

    async def _chat(self, request: web.Request) -> web.StreamResponse:
        body = await self._read(request)
        _, tag = split_tag(request.headers.get(VLLM_HEADER))
        job = _Job(self._tokens_of(body), body.max_tokens or NEW_TOKENS_DEFAULT, tag)
        if len(job.tokens) + job.new_tokens > CONTEXT_TOKENS_MAX:
            raise _error(web.HTTPBadRequest, f"prompt and max_tokens exceed the demo's {CONTEXT_TOKENS_MAX} tokens")
        if len(self._jobs) >= OPEN_REQUESTS_MAX:
            raise _error(web.HTTPTooManyRequests, f"the demo's engines take {OPEN_REQUESTS_MAX} requests at once")

        head = {"id": f"chatcmpl-{uuid.uuid4().hex}", "created": int(time.time()), "model": self._name}
        texts: asyncio.Queue[str | None] = asyncio.Queue()
        generating = asyncio.create_task(self._generate(job, texts))
        if body.stream:
            return await _stream(request, self._events(head, job, texts, generating))

        generation = await generating
        message = {"role": "assistant", "content": self._engine.decode(generation.sequences[0, len(job.tokens) :])}
        choice = {"index": 0, "message": message, "finish_reason": _finish_reason(job, generation)}
        return web.json_response({**head, "object": "chat.completion", "choices": [choice], **_usage(generation)})

    async def _events(
        self, head: dict[str, Any], job: _Job, texts: asyncio.Queue[str | None], generating: asyncio.Task[Generation]
    ) -> AsyncIterator[dict[str, Any]]:
        """The events of a streamed response. `texts` has the response so far after each token, and then None."""
        head = {**head, "object": "chat.completion.chunk"}
        sent = ""
        while (text := await texts.get()) is not None:
            if not text.endswith("\N{REPLACEMENT CHARACTER}"):  # the rest of that character is in the next token
                delta = {"role": "assistant", "content": text[len(sent) :]}
                sent = text
                yield {**head, "choices": [{"index": 0, "delta": delta, "finish_reason": None}]}

        generation = await generating
        choice = {"index": 0, "delta": {}, "finish_reason": _finish_reason(job, generation)}
        yield {**head, "choices": [choice], **_usage(generation)}

    async def _read(self, request: web.Request) -> _Request:
        try:
            body = msgspec.json.decode(await request.read(), type=_Request)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise _error(web.HTTPBadRequest, f"the demo's engines take messages with plain text: {error}") from None

        if body.model not in (None, self._name):
            raise _error(web.HTTPNotFound, f"there is no such model: use {self._name}")
        return body

    def _tokens_of(self, body: _Request) -> list[int]:
        tokens = self._engine.tokenize(msgspec.to_builtins(body.messages) if body.messages else body.prompt)
        if not tokens:
            raise _error(web.HTTPBadRequest, "the request has no messages")
        return tokens

    # --- the model and its load --------------------------------------------------------------------------------------
    async def _generate(self, job: _Job, texts: asyncio.Queue[str | None]) -> Generation:
        loop = asyncio.get_running_loop()

        def on_tokens(tokens: list[int]) -> None:
            job.uncached_tokens = 0
            loop.call_soon_threadsafe(texts.put_nowait, self._engine.decode(tokens))

        self._jobs.append(job)
        try:
            await asyncio.to_thread(self._report_prompt, job)
            job.uncached_tokens = await asyncio.to_thread(self._uncached_tokens, job.tokens)
            self._has_changed.set()
            generate = self._engine.generate
            return await loop.run_in_executor(self._model_thread, generate, job.tokens, job.new_tokens, on_tokens)
        finally:
            self._jobs.remove(job)
            self._has_changed.set()
            texts.put_nowait(None)

    def _report_prompt(self, job: _Job) -> None:
        if job.tag is None:
            return

        chains = {self._space.id_bytes: self._space.chain(job.tokens)}
        with contextlib.suppress(KVMeshError), self._link.use(has_reply=False) as mesh:
            mesh.connector.report_prompt(job.tag, len(job.tokens), chains)

    def _uncached_tokens(self, tokens: list[int]) -> int:
        chain = self._space.chain(tokens)
        holders = []
        with contextlib.suppress(KVMeshError), self._link.use() as mesh:
            holders = mesh.locate(chain)["holders"] if chain else []
        return len(tokens) - max((holder["run_chunks"] for holder in holders), default=0) * self._space.chunk_tokens

    def _report_load(self) -> None:
        """Without its agent the engine keeps serving. The link logs the loss, and reconnects."""
        while True:
            self._has_changed.clear()
            jobs = list(self._jobs)
            with contextlib.suppress(KVMeshError), self._link.use(has_reply=False) as mesh:
                mesh.tell_load(
                    sum(job.uncached_tokens for job in jobs),
                    self._engine.model.prefill_tokens_per_s,
                    serves={self._name: self._space},
                    url=self._url,
                    open_requests=len(jobs),
                    report=EngineReport(slots=1, tag_header=VLLM_HEADER),
                )
            self._has_changed.wait(REPORT_S)


async def _stream(request: web.Request, events: AsyncIterator[dict[str, Any]]) -> web.StreamResponse:
    """Send server-sent events. The headers go with the first, so that a router times the first token."""
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    with contextlib.suppress(ConnectionError):  # the client has left
        async for event in events:
            await response.prepare(request)
            await response.write(b"data: " + msgspec.json.encode(event) + b"\n\n")
        await response.write(b"data: [DONE]\n\n")
    return response


def _finish_reason(job: _Job, generation: Generation) -> str:
    return "length" if generation.sequences.shape[1] - len(job.tokens) >= job.new_tokens else "stop"


def _usage(generation: Generation) -> dict[str, Any]:
    total_tokens = generation.sequences.shape[1]
    usage = {
        "prompt_tokens": generation.prompt_tokens,
        "completion_tokens": total_tokens - generation.prompt_tokens,
        "total_tokens": total_tokens,
        "prompt_tokens_details": {"cached_tokens": generation.tokens_reused},
    }
    return {"usage": usage}


def _error(kind: Callable[..., web.HTTPException], message: str) -> web.HTTPException:
    return kind(text=msgspec.json.encode({"error": {"message": message}}).decode(), content_type="application/json")
