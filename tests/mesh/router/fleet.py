"""Runs the router's HTTP proxy and gateway endpoint picker in front of stub engines, on loopback, in virtual time.

The stubs fail as vLLM 0.32 does: errors in a stream are server-sent events (``entrypoints/openai/*/serving.py``), a
server with a hung engine core still sends ``response.created``, and an engine core that is shutting down aborts new
requests (``_reject_add_in_shutdown``).

An SGLang stub answers ``/ready`` as 0.5.23 and 1.0.1 do under a readiness probe: with an empty 503 while it is paused,
and once ``/health`` has failed for 20 s (``health_generate`` in ``srt/entrypoints/http_server.py``, and ``is_ready``).

A stub that crashes has a dead engine core: it fails all requests, its ``/health`` gives 503
(``serve/instrumentator/health.py``), and its server exits within 5 s (``watchdog_loop``). With a LoRA resolver, any
request for an adapter loads it, also at ``/tokenize`` (``_check_model``). An API key guards ``/v1``
(``serve/middleware/authenticate.py``).

A simulated network outage delays the data of open connections, and a new connection retransmits its SYN after 1, 2, 4,
… s (RFC 6298, 2.1 and 5.5).
"""

import asyncio
import errno
import functools
import json
import time
from contextlib import AsyncExitStack, suppress
from random import Random, getrandbits
from typing import NamedTuple
from unittest import mock

import aiohttp
import msgspec
from aiohttp import web
from envoy.service.ext_proc.v3.external_processor_pb2 import ProcessingRequest

from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.config.settings import RouterSettings
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.gateway.gateway import EndpointPicker
from kvmesh.router.http.connections import open_session
from kvmesh.router.proxy.server import Proxy
from tests.support.engine import stop_sites
from tests.support.ports import free_port
from tests.support.virtual_time import run_in_virtual_time

SGLANG_HEALTH_TIMEOUT_S = 20
WATCHDOG_S = 5
ADAPTER_LOAD_S = 0.3
CHAT = "/v1/chat/completions"
MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"
APIS = (CHAT, MESSAGES, RESPONSES)
EVENTS = {  # each API's server-sent events: (start of stream, output token, error, abort)
    CHAT: (
        {"choices": [{"delta": {"role": "assistant", "content": ""}}]},
        {"choices": [{"delta": {"content": "word"}}]},
        {"error": {"code": 500}},
        {"choices": [{"delta": {"content": ""}, "finish_reason": "abort"}]},
    ),
    MESSAGES: (
        {"type": "message_start"},
        {"type": "content_block_delta", "delta": {"text": "word"}},
        {"type": "error", "error": {"type": "internal_error"}},
        {"type": "message_delta", "delta": {"stop_reason": None}, "usage": {"output_tokens": 0}},
    ),
    RESPONSES: (
        {"type": "response.created", "response": {"error": None}},
        {"type": "response.output_text.delta", "delta": "word"},
        {"type": "response.failed", "response": {"error": {"code": "server_error"}}},
        {"type": "response.completed", "response": {"status": "cancelled", "usage": {"output_tokens": 0}}},
    ),
}


def virtual(test):
    return functools.wraps(test)(lambda **arguments: run_in_virtual_time(test(**arguments)))


def event(document):
    return f"data: {json.dumps(document)}\n\n".encode()


async def listen(app, port):
    runner = web.AppRunner(app, handler_cancellation=True, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    return runner


class Stub:
    """A stub engine with injectable failures. It also produces the load reports that its agent would send to routers.

    `mode` is "works", "fails", "dead", "frozen", "paused" or "drains". `reports` selects the load report: "all"
    (complete), "old" (only the queue, as from an old connector), or "" (none: the engine has no agent). `kind` is
    "vllm", "sglang", or "sglang 0.4.0" for SGLang with the connector of kvmesh 0.4.0, which does not report being
    paused. Stubs with one `name` share a host. `resolvable`: the adapters that it loads on demand.

    A request's field ``crashes`` kills the engine: "early", or "late", after the first output.
    """

    def __init__(
        self, name, slots=64, reports="all", model="m", context_tokens=None, kind="vllm", key="", resolvable=()
    ):
        self.key = key
        self.resolvable = resolvable
        self.adapters = set()
        self.crashes = 0
        self.is_starting = False
        """Its connector reports, but its server does not listen yet."""
        self._exiting = None

        self.kind = kind
        self.has_route = True
        self.reachable = asyncio.Event()
        self.reachable.set()
        self.stored_responses = set()
        self.context_tokens = context_tokens

        self.name = name
        self.slots = slots
        self.reports = reports
        self.model = model
        self.mode = "works"
        self.port = free_port()
        self.runner = None
        self.url = f"http://127.0.0.1:{self.port}"

        self.asked = []
        self.streamed_to = set()
        """The ``id`` of each request that has been sent output."""
        self.open = 0
        self._stepped_at = 0.0
        self.checked = []
        self.without_output = 0
        """The number of in-flight requests that have not produced their first token."""
        self.lists_models = asyncio.Event()
        self.lists_models.set()
        self._slots = asyncio.Semaphore(slots)

    async def start(self):
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._handle)
        self.runner = self.runner or await listen(app, self.port)
        self.mode = "works"
        self.is_starting = False

    def crash(self):
        async def exit_soon():
            await asyncio.sleep(WATCHDOG_S)
            self._exiting = None
            await self.stop()

        self.mode = "dead"
        self.crashes += 1
        self._exiting = asyncio.create_task(exit_soon())

    async def stop(self):
        self.adapters.clear()
        if self._exiting:
            self._exiting.cancel()
        if runner := self.runner:
            self.runner = None
            await stop_sites(runner)
            await runner.cleanup()

    def report_to(self, table, now):
        self._stepped_at = self._stepped_at if self.mode in ("frozen", "paused") else now
        report = EngineReport(
            0, self.open, self.slots, since_step_s=now - self._stepped_at, is_leaving=self.mode == "drains"
        )
        if self.kind == "sglang":
            report = msgspec.structs.replace(report, is_paused=self.mode == "paused")

        if self.runner or self.is_starting:
            text = msgspec.json.encode(report) if self.reports == "all" else b""
            process = ProcessId(self.port, "id")
            table.tell(process, now, queue_tokens=0, open_requests=self.open, url=self.url, report=text)

    def _is_ready(self):
        is_unhealthy = self.mode == "frozen" and time.monotonic() - self._stepped_at > SGLANG_HEALTH_TIMEOUT_S
        return not is_unhealthy and self.mode != "paused"

    async def _handle(self, request):
        await self.reachable.wait()
        response = await self._respond(request)
        await self.reachable.wait()
        return response

    async def _has_model(self, name):
        if name in self.resolvable and name not in self.adapters:
            await asyncio.sleep(ADAPTER_LOAD_S)
            self.adapters.add(name)
        return name in (self.model, *self.adapters)

    async def _describe(self, request):
        self.checked.append(request.path)
        await self.lists_models.wait()
        if request.path == "/health":
            return web.Response(status=503 if self.mode == "dead" else 200)
        if request.path == "/is_paused" and self.kind == "vllm":
            return web.json_response({"is_paused": self.mode == "paused"})
        if request.path == "/ready" and self.kind != "vllm":
            return web.Response(status=200 if self._is_ready() else 503)
        if request.path == "/tokenize" and self.resolvable and await self._has_model((await request.json())["model"]):
            return web.json_response({"tokens": []})

        cards = [{"id": self.model, "max_model_len": self.context_tokens}]
        cards += [{"id": name, "parent": self.model} for name in self.adapters]
        response = web.json_response({"data": cards}, status=200 if "models" in request.path else 404)
        response.enable_compression()
        return response

    async def _respond(self, request):
        if self.key and request.path.startswith("/v1") and request.headers.get("Authorization") != f"Bearer {self.key}":
            return web.json_response({"error": "Unauthorized"}, status=401)
        if request.path not in APIS:
            return await self._describe(request)

        body = await request.json()
        first, output, error, abort = EVENTS[request.path]
        self.asked.append(time.monotonic())
        if self.kind == "vllm" and not await self._has_model(body["model"]):
            return web.json_response({"error": {"message": "no such model", "code": 404}}, status=404)
        if body.get("crashes") == "early" and self.mode == "works":
            self.crash()

        if self.context_tokens and body.get("tokens", 0) + body.get("max_tokens", 0) > self.context_tokens:
            return web.json_response({"error": {"message": "maximum context length", "code": 400}}, status=400)
        if body.get("previous_response_id") not in {None, *self.stored_responses}:
            return web.json_response({"error": {"message": "not found", "code": 404}}, status=404)

        is_failing = self.mode in ("fails", "dead") or body.get("poison")
        end = error if is_failing else abort if self.mode == "drains" else None
        if end and not body["stream"]:
            return web.Response(status=500)

        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})

        async def send(document):
            if body["stream"]:
                await self.reachable.wait()
                with suppress(ConnectionError):
                    await response.prepare(request)
                    await response.write(event(document))

        await send(first)
        if end:
            await send(end)
            return response

        self.open += 1
        self.without_output += 1
        has_output = False
        try:
            async with self._slots:
                for _ in range(body["seconds"]):
                    while self.mode in ("frozen", "paused"):  # noqa: ASYNC110
                        await asyncio.sleep(0.5)
                    if self.mode == "dead":
                        await send(error)
                        return response if body["stream"] else web.Response(status=500)

                    await send(output)
                    if body["stream"]:
                        self.streamed_to.add(body.get("id"))
                    if body.get("crashes") == "late":
                        self.crash()
                    self.without_output -= not has_output
                    has_output = True
                    await asyncio.sleep(1)
        finally:
            self.open -= 1
            self.without_output -= not has_output
        return response if body["stream"] else web.json_response(output)


def loads_of(stubs):
    """The agents' load reports, by host."""
    now = time.monotonic()
    tables = {}
    for stub in stubs:
        stub.report_to(tables.setdefault(stub.name, EngineLoads()), now)

    loads = {name: msgspec.json.decode(table.load(now, {}).encode(), type=NodeLoad) for name, table in tables.items()}
    for load in loads.values():
        load.reported_at = now
    return loads


BROKEN = -1


class Result(NamedTuple):
    status: int
    """The HTTP status, 0 if the client timed out, or `BROKEN` if the response was cut off."""
    body: bytes = b""
    headers: dict = {}  # noqa: RUF012

    @property
    def is_ok(self):
        return b"word" in self.body


class RoutedEngines(AsyncExitStack):
    def __init__(self, *stubs):
        super().__init__()
        self.stubs = stubs
        self.stall_s = 0
        """If nonzero, simulate one event loop stall of this many seconds during the next connect to ``stubs[-1]``."""
        self._stalled_s = 0

    async def __aenter__(self):
        loop = asyncio.get_running_loop()
        monotonic = time.monotonic
        self.enter_context(mock.patch.object(loop, "sock_connect", functools.partial(self._connect, loop.sock_connect)))
        self.enter_context(mock.patch.multiple(time, monotonic=lambda: monotonic() + self._stalled_s))

        for stub in self.stubs:
            await stub.start()
            self.push_async_callback(stub.stop)
        self.client = await self.enter_async_context(aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)))
        return self

    async def _connect(self, connect, socket, address):
        stub = next((stub for stub in self.stubs if isinstance(stub, Stub) and stub.port == address[1]), None)
        if self.stall_s and stub is self.stubs[-1]:
            self._stalled_s += self.stall_s
            self.stall_s = 0

        if stub is not None:
            if not stub.has_route:
                raise OSError(errno.EHOSTUNREACH, "No route to host")

            pause_s = 1
            while not stub.reachable.is_set():
                await asyncio.sleep(pause_s)
                pause_s *= 2
        await connect(socket, address)

    def add(self, stub):
        """Add an engine that is loading its weights."""
        stub.is_starting = True
        self.stubs = (*self.stubs, stub)
        self.push_async_callback(stub.stop)
        return stub

    def cut_off(self, stubs, seconds, *, has_route=True):
        """Simulate a network outage of `seconds` that makes the engines in `stubs` and their agents unreachable."""

        def heal():
            for stub in stubs:
                stub.has_route = True
                stub.reachable.set()

        for stub in stubs:
            stub.has_route = has_route
            stub.reachable.clear()
        self.callback(asyncio.get_running_loop().call_later(seconds, heal).cancel)

    def spawn(self, work):
        task = asyncio.create_task(work)
        self.push_async_callback(asyncio.wait, [task])
        self.callback(task.cancel)

    async def router(self, max_wait_s=1e9, stall_timeout_s=120):
        pooled, fresh = [await self.enter_async_context(open_session(keep=keep)) for keep in (True, False)]
        pool = EnginePool(pooled, [(stub.name, stub.url) for stub in self.stubs if not stub.reports], stall_timeout_s)
        proxy = Proxy(
            pool,
            PromptRouter(ClusterMap(random=Random(1)), random=Random(getrandbits(32))),
            lambda *_: None,
            fresh,
            RouterSettings(max_wait_s=max_wait_s),
        )
        self.push_async_callback(proxy.close)

        port = free_port()
        runner = await listen(proxy.app(), port)
        self.push_async_callback(runner.cleanup)
        proxy.url = f"http://127.0.0.1:{port}"

        async def poll():
            while True:
                reporting = [stub for stub in self.stubs if stub.reports and stub.reachable.is_set()]
                pool.update_from_agents(loads_of(reporting))
                await asyncio.sleep(0.5)

        self.spawn(poll())
        self.spawn(pool.watch())
        self.spawn(pool.lag.watch())
        await asyncio.sleep(1)
        return proxy

    async def ask(self, to, path=CHAT, *, picks=False, patience_s=3, key="", **fields):
        body = {"model": "m", "stream": True, "seconds": 1} | fields
        with suppress(TimeoutError):
            async with asyncio.timeout(patience_s):
                if picks:
                    return await self._through_gateway(to, path, body)
                headers = {"Authorization": f"Bearer {key}"} if key else {}
                async with self.client.post(to.url + path, json=body, headers=headers) as response:
                    try:
                        return Result(response.status, await response.read(), response.headers)
                    except aiohttp.ClientPayloadError:
                        return Result(BROKEN)
        return Result(0)

    async def _through_gateway(self, proxy, path, body):
        def headers(values):
            return {"headers": {"headers": [{"key": name, "value": value} for name, value in values.items()]}}

        async def parts():
            yield ProcessingRequest(request_headers=headers({":path": path}))
            yield ProcessingRequest(request_body={"body": json.dumps(body).encode(), "end_of_stream": True})
            try:
                response = await self.client.post(f"http://{addresses[0]}{path}", json=body)
            except aiohttp.ClientConnectionError:  # Envoy then responds itself
                yield ProcessingRequest(response_headers=headers({":status": "503"}))
                return

            async with response:
                values = {":status": str(response.status), "content-type": response.content_type}
                yield ProcessingRequest(response_headers=headers(values))
                async for data in response.content.iter_any():
                    received.append(data)
                    yield ProcessingRequest(response_body={"body": data})
                yield ProcessingRequest(response_body={"end_of_stream": True})

        addresses = []
        received = []
        refusals = []
        async for reply in EndpointPicker(proxy).process(parts(), None):
            if reply.HasField("immediate_response"):
                refusals.append(Result(reply.immediate_response.status.code, reply.immediate_response.body))
            if "envoy.lb" in reply.dynamic_metadata:
                addresses += reply.dynamic_metadata["envoy.lb"].values()
        return refusals[0] if refusals else Result(200, b"".join(received))


async def traffic(ask, per_s, seconds):
    tasks = []
    for _ in range(per_s * seconds):
        tasks.append(asyncio.create_task(ask()))
        await asyncio.sleep(1 / per_s)
    return await asyncio.gather(*tasks)
