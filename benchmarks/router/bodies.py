"""What one request costs a router, whatever its shape: ``python -m benchmarks.router.bodies [--json]``.

A real proxy runs on the main thread. Its engine and its client run on another, so the main thread's CPU time is the
router's alone. A *stall* is the CPU time of one turn of the event loop, in which no other request or stream is served.
"""

from __future__ import annotations

import asyncio
import gc
import gzip
import json
import logging
import statistics
import threading
import time
import tracemalloc
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec
from aiohttp import web

from benchmarks.support.agents import space
from benchmarks.support.figures import Figure, main
from kvmesh.base.units import MIB
from kvmesh.config.settings import RouterSettings
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.node.process import GC_THRESHOLDS
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.prompts.body import CHAT, COMPLETIONS, MESSAGES, RESPONSES
from kvmesh.prompts.generate import GENERATE
from kvmesh.prompts.json_shape import BYTES_MAX, CONTAINERS_MAX, TOKEN_IDS_MAX, VALUES_MAX
from kvmesh.prompts.upload import upload_of
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.http.connections import open_session
from kvmesh.router.proxy.server import Proxy

TITLE: Final = "bodies: the router's CPU time and memory for one request"
USUAL_TURNS: Final = 100
"""A turn has 1,000 tokens."""
MANY: Final = CONTAINERS_MAX - 100
LARGEST_BYTES: Final = 250 * MIB
READ_BYTES: Final = BYTES_MAX - MIB
DOCUMENT: Final = {"type": "text", "text": "No results.", "order": "any"}


class Request(NamedTuple):
    """One request of the client."""

    path: str
    body: bytes
    encoding: str = "identity"


def request(path: str, **fields: Any) -> Request:
    """A request with these fields."""
    return Request(path, msgspec.json.encode({"model": "m", **fields}))


def compressed(plain: Request) -> Request:
    """The same request with gzip."""
    return Request(plain.path, gzip.compress(plain.body, 1), "gzip")


def turns(count: int, chars: int) -> list[dict[str, Any]]:
    """Alternating messages."""
    return [{"role": ("user", "assistant")[number % 2], "content": "w" * chars} for number in range(count)]


def user(content: Any) -> list[dict[str, Any]]:
    """One message."""
    return [{"role": "user", "content": content}]


APIS: Final[dict[str, Callable[[int], Request]]] = {
    "chat": lambda count: request(CHAT, messages=turns(2 * count + 1, 2000)),
    "messages": lambda count: request(MESSAGES, messages=turns(2 * count + 1, 2000)),
    "responses": lambda count: request(RESPONSES, input=turns(2 * count + 1, 2000)),
    "completions": lambda count: request(COMPLETIONS, prompt="word" * 1000 * count),
    "token ids": lambda count: request(COMPLETIONS, prompt=list(range(1000)) * count),
    "generate": lambda count: request(GENERATE, input_ids=list(range(1000)) * count),
}
"""A prompt of so many turns in each API."""
UP_TO_8_MB: Final[list[Callable[[], Request]]] = [
    lambda: compressed(request(CHAT, messages=[{}] * 2_600_000)),
    lambda: request(CHAT, messages=[{}] * MANY),
    lambda: request(CHAT, messages=turns(MANY, 60)),
    lambda: request(CHAT, messages=[*user([DOCUMENT] * 8), *turns(MANY, 4)]),
    lambda: request(CHAT, messages=user([DOCUMENT | {"text": str(number)} for number in range(55_000)])),
    lambda: request(CHAT, messages=user([dict.fromkeys(map(str, range(VALUES_MAX // 2 - 100)), 1)])),
    lambda: request(CHAT, messages=user("hi"), tools=[{"name": str(-number)} for number in range(MANY)]),
    lambda: request(CHAT, messages=user('\\"[' * 1_500_000)),
    lambda: request(MESSAGES, messages=user([{"type": "tool_result"}] * MANY)),
    lambda: request(MESSAGES, messages=user([{"type": "thinking", "thinking": "w" * 80}] * 60_000)),
    lambda: request(RESPONSES, input=[{"type": "function_call", "name": "f"}] * MANY),
    lambda: request(COMPLETIONS, prompt=[1] * (TOKEN_IDS_MAX - 100)),
    lambda: request(COMPLETIONS, prompt=["a"] * (VALUES_MAX - 100)),
    lambda: Request(CHAT, json.dumps({"model": "m", "messages": turns(MANY, 50), "x": float("nan")}).encode()),
    lambda: Request("/v1/audio/transcriptions", (b'\nContent-Disposition: model"' + b";" * 4000) * 1900),
]
"""The shapes that cost the most, most of them just below a limit."""
OF_ANY_SIZE: Final[list[Callable[[], Request]]] = [
    lambda: request(CHAT, messages=user("w" * READ_BYTES)),
    lambda: request(CHAT, messages=user("\n" * (READ_BYTES // 2))),
    lambda: request(CHAT, messages=user([DOCUMENT, DOCUMENT | {"text": "\n" * (READ_BYTES // 2)}])),
    lambda: request(CHAT, messages=user([{"type": "image_url", "image_url": "data:" + "A" * READ_BYTES}])),
    lambda: Request(CHAT, b'{"model":"m","messages":[' + b"{}," * (LARGEST_BYTES // 3) + b"{}]}"),
    lambda: Request(CHAT, b"\n" * READ_BYTES),
    lambda: request(CHAT, messages=user("\n" * (LARGEST_BYTES // 2))),
    lambda: compressed(request(CHAT, messages=user("w" * LARGEST_BYTES), kv_transfer_params={"kvmesh_handover": 1})),
]


async def engine(asked: web.BaseRequest) -> web.Response:
    """Responds at once, and keeps nothing. A text has one token for every four bytes."""
    size_bytes = 0
    async for piece in asked.content.iter_any():
        size_bytes += len(piece)

    if asked.path == "/tokenize":
        return web.Response(body=b'{"tokens":[' + b"7," * (size_bytes // 4) + b"7]}")
    if asked.path.endswith(("/render", "/version")):
        return web.Response(status=404)
    return web.json_response({"choices": [{"text": "word"}]})


class Outside:
    """The thread of the engine and the client."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` there."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))


async def listen(runner: web.BaseRunner) -> str:
    """Serve on a free port, and return the URL."""
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    return f"http://127.0.0.1:{runner.addresses[0][1]}"


@asynccontextmanager
async def routed() -> AsyncIterator[Callable[[Request], Coroutine[Any, Any, None]]]:
    """Yields a function that sends a request through a new router, and waits for its response."""
    outside = Outside()

    async def start_engine() -> tuple[web.BaseRunner, str]:
        runner = web.ServerRunner(web.Server(engine, auto_decompress=False))
        return runner, await listen(runner)

    async def post(sent: Request) -> None:
        headers = {"Content-Encoding": sent.encoding}
        async with aiohttp.request("POST", url + sent.path, data=upload_of(sent.body), headers=headers) as response:
            response.raise_for_status()

    async with AsyncExitStack() as stack:
        engine_runner, engine_url = await outside.run(start_engine())
        stack.push_async_callback(lambda: outside.run(engine_runner.cleanup()))

        session = await stack.enter_async_context(open_session())
        pool = EnginePool(session, [("a", engine_url)])
        pool.loads = {"a": NodeLoad(0, 1e4, serves={"m": namespace_to_json(space(64 << 10)).decode()})}
        routes = PromptRouter(ClusterMap(random=Random(0)))
        proxy = Proxy(pool, routes, lambda *_: None, session, RouterSettings(sort_tools=True))

        runner = web.AppRunner(proxy.app(), auto_decompress=False)
        url = await listen(runner)
        stack.push_async_callback(runner.cleanup)
        yield lambda sent: outside.run(post(sent))


async def longest_stall_s(shapes: list[Callable[[], Request]]) -> float:
    """Each request is sent twice, since the second one finds the first in the router's history."""
    longest_s = 0.0
    for make in shapes:
        sent = make()
        gc.collect()
        async with routed() as send:
            for _ in range(2):
                sending = asyncio.ensure_future(send(sent))
                while not sending.done():
                    began_s = time.thread_time()
                    await asyncio.sleep(0)
                    longest_s = max(longest_s, time.thread_time() - began_s)
                    time.sleep(0.0002)  # noqa: ASYNC251 - lets the other thread run
                sending.result()
    return longest_s


async def first_turn_cost(sent: Request, rounds: int) -> tuple[float, int]:
    """The CPU time and the peak of memory for a prompt that is new to the router."""
    times_s = []
    for _ in range(rounds):
        async with routed() as send:
            began_s = time.thread_time()
            await send(sent)
            times_s.append(time.thread_time() - began_s)

    async with routed() as send:
        tracemalloc.start()
        await send(sent)
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    return statistics.median(times_s), peak_bytes


def stalls(_rounds: int) -> list[Figure]:
    """The longest stall by one request."""
    return [
        Figure("longest stall, a request of up to 8 MB", asyncio.run(longest_stall_s(UP_TO_8_MB)), "s", goal=0.25),
        Figure("longest stall, a request of up to 250 MiB", asyncio.run(longest_stall_s(OF_ANY_SIZE)), "s", goal=1.0),
    ]


def growth(rounds: int) -> list[Figure]:
    """A million tokens beside ten times the cost of 100,000. A ratio near 1 or above means linear."""
    figures = []
    baseline = "ten times that of 100,000"
    for name, make in APIS.items():
        usual_s, usual_bytes = asyncio.run(first_turn_cost(make(USUAL_TURNS), min(rounds, 5)))
        large_s, large_bytes = asyncio.run(first_turn_cost(make(10 * USUAL_TURNS), min(rounds, 5)))
        figures += [
            Figure(f"{name}, a million tokens: CPU time", 1e3 * large_s, "ms", baseline, 1e4 * usual_s),
            Figure(f"{name}, a million tokens: memory", large_bytes / MIB, "MiB", baseline, 10 * usual_bytes / MIB),
        ]
    return figures


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    gc.freeze()  # as in a node
    gc.set_threshold(*GC_THRESHOLDS)
    main({"stalls": stalls, "growth": growth}, TITLE)
