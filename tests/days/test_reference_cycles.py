"""Failures and reads on real sockets leave no reference cycles. `test_growth.py` has the requests that succeed.

Nodes collect garbage rarely (`GC_THRESHOLDS`). An exception in a cycle keeps every frame that it has passed, and with
them a request's body.
"""

import asyncio
import contextlib
import json
import socket
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
from aiohttp.test_utils import TestServer

import kvmesh
from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.base.errors import ProtocolError, UnreachableError
from kvmesh.base.units import KIB
from kvmesh.config.settings import RouterSettings
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.http.connections import open_session
from kvmesh.router.proxy.server import Proxy
from tests.days.census import cyclic_garbage
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE
from tests.support.engine import StubEngine
from tests.support.ports import free_port
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S, Chunks, Ends, HangingHandler, collect, wants

pytestmark = pytest.mark.slow("collects all garbage twice")

TURNS_TO_SETTLE = 20
"""Enough turns of the event loop for cancelled tasks and closed connections to end."""


def garbage_of(set_up):
    """The cyclic garbage that some work leaves. `set_up(stack)` returns that work, as a coroutine function."""

    async def run(work):
        await work()
        for _ in range(TURNS_TO_SETTLE):
            await asyncio.sleep(0)

    stack = AsyncExitStack()
    with asyncio.Runner() as runner:
        try:
            work = runner.run(set_up(stack))
            return cyclic_garbage(lambda: runner.run(run(work)))
        finally:
            runner.run(stack.aclose())


# --- the router: each function starts a faulty engine, and returns its URL -------------------------------------------
async def refuses_connections(_stack):
    return f"http://127.0.0.1:{free_port()}"


async def accepts_no_connection(stack):
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
    stack.enter_context(socket.create_connection(listener.getsockname()))  # fills the backlog
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


async def server_that_sends(stack, response):
    async def respond(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            await reader.read(1 << 20)
            writer.write(response)

    server = await stack.enter_async_context(await asyncio.start_server(respond, "127.0.0.1", 0))
    return f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def speaks_no_http(stack):
    return await server_that_sends(stack, b"SSH-2.0\r\n\r\n")


async def truncates_responses(stack):
    return await server_that_sends(stack, b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n")


async def stub_with(stack, **behaviour):
    engine = await stack.enter_async_context(StubEngine())
    vars(engine).update(behaviour)
    return engine.url


async def drops_requests(stack):
    return await stub_with(stack, drops=100)


async def breaks_before_output(stack):
    return await stub_with(stack, breaks=True, pieces=['{"choices": [{"delta": {"role": "assistant"}}]}'])


async def breaks_streams(stack):
    return await stub_with(stack, breaks=True, pieces=['{"choices": [{"text": "one"}]}'])


async def fails_requests(stack):
    return await stub_with(stack, status=500)


async def refuses_the_key(stack):
    return await stub_with(stack, key="secret")


FAULTS = (
    refuses_connections, accepts_no_connection, speaks_no_http, truncates_responses, drops_requests,
    breaks_before_output, breaks_streams, fails_requests, refuses_the_key,
)  # fmt: skip


def load_of(role, url):
    engines = EngineLoads((url,))
    serves = {"m": namespace_to_json(SPACE).decode()}
    engines.tell(ProcessId(1, "id"), 0.0, queue_tokens=0, rate=1000.0, serves=serves, role=role)
    return engines.load(0.0, {})


async def start_router(stack, loads):
    """Returns its pool of engines, and its URL."""
    session = await stack.enter_async_context(open_session())
    pool = EnginePool(session, ())
    pool.update_from_agents(loads)

    routes = PromptRouter(SimpleNamespace(runs=lambda *_, **__: []))
    proxy = Proxy(pool, routes, lambda *_: None, session, RouterSettings(), signal_failure=lambda *_: None)
    server = await stack.enter_async_context(TestServer(proxy.app(), handler_cancellation=True))
    return pool, server.make_url("")


async def post(url, prompt):
    """Send a completion request on a bare socket, since aiohttp's client would add cycles of its own."""
    body = json.dumps({"model": "m", "stream": True, "prompt": prompt})
    head = f"POST /v1/completions HTTP/1.1\r\nHost: router\r\nConnection: close\r\nContent-Length: {len(body)}"
    reader, writer = await asyncio.open_connection(url.host, url.port)
    writer.write(f"{head}\r\n\r\n{body}".encode())
    return reader, writer


@pytest.mark.parametrize("roles", [("both", "both"), ("prefill", "decode")], ids="-".join)
@pytest.mark.parametrize("prompt", ["hello", list(range(600))], ids=["text", "tokens"])
@pytest.mark.parametrize("fault", FAULTS)
def test_failed_requests_and_health_checks_leave_no_reference_cycles(fault, prompt, roles, monkeypatch):
    if fault is accepts_no_connection:
        monkeypatch.setattr("kvmesh.router.http.connections.CONNECT_TIMEOUT_S", 0.02)
        monkeypatch.setattr("kvmesh.router.proxy.tries.HOST_GONE_S", 0.0)

    async def set_up(stack):
        loads = {node: load_of(role, await fault(stack)) for node, role in zip("ab", roles, strict=True)}
        pool, url = await start_router(stack, loads)

        async def work():
            reader, writer = await post(url, prompt)
            with contextlib.closing(writer), contextlib.suppress(ConnectionResetError):
                await asyncio.wait_for(reader.read(), LONG_S)

            for engine in pool.servers():
                await pool.check_now(engine, {})

        return work

    assert garbage_of(set_up) == {}


@pytest.mark.parametrize("roles", [("both", "both"), ("prefill", "decode")], ids="-".join)
@pytest.mark.parametrize("prompt", ["hello", list(range(600))], ids=["text", "tokens"])
def test_abandoned_requests_leave_no_reference_cycles(prompt, roles):
    async def set_up(stack):
        engines = [await stack.enter_async_context(StubEngine(name)) for name in "ab"]
        loads = {engine.name: load_of(role, engine.url) for engine, role in zip(engines, roles, strict=True)}
        _, url = await start_router(stack, loads)
        for engine in engines:
            engine.hangs = True

        async def work():
            _, writer = await post(url, prompt)
            await wait_until_async(lambda: any(engine.asked for engine in engines), LONG_S, "an engine is asked")
            writer.close()

        return work

    assert garbage_of(set_up) == {}


def test_departed_engine_leaves_no_reference_cycles():
    """It has a model of its GPU cache, and its latest requests."""

    async def set_up(stack):
        load = load_of("both", await stub_with(stack))
        pool, _ = await start_router(stack, {"a": load})

        async def work():
            pool.update_from_agents({"renamed": load})
            assert [engine.node for engine in pool.all()] == ["renamed"]

        return work

    assert garbage_of(set_up) == {}


# --- an agent's clients ----------------------------------------------------------------------------------------------
def test_closed_connection_of_a_client_leaves_no_reference_cycles(tmp_path):
    with LocalAgents(tmp_path) as agents:
        agents.start("a")
        socket_path = agents.mesh("a").socket

        def work():
            with kvmesh.connect(socket_path) as mesh:
                mesh.stats()
            for _ in range(TURNS_TO_SETTLE):
                agents.do(lambda: None)

        assert "Session" not in cyclic_garbage(work)


# --- between nodes ---------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("chunk_bytes", [KIB, 300 * KIB])
@pytest.mark.parametrize("backend", ["zmq", "lanes", "shm"])
def test_served_reads_leave_no_reference_cycles(backend, chunk_bytes):
    async def set_up(stack):
        ends = await stack.enter_async_context(Ends(backend))
        holder = await ends.open(Chunks.filled(4, chunk_bytes))
        reader = await ends.open()

        async def work():
            for _ in range(3):
                reading = reader.read(holder.address, wants(range(5), chunk_bytes), deadline_s=LONG_S)
                assert len(await collect(reading)) == 5

        return work

    assert garbage_of(set_up) == {}


def test_failed_calls_and_reads_leave_no_reference_cycles():
    async def refuse(_request):
        raise ProtocolError("no")

    async def set_up(stack):
        ends = await stack.enter_async_context(Ends("zmq"))
        caller = await ends.open()
        refusing = await ends.open(handler=refuse)
        hanging = await ends.open(handler=HangingHandler())
        departed = f"127.0.0.1:{free_port()}"

        async def work():
            with contextlib.suppress(UnreachableError):
                pytest.fail(await caller.call(departed, b"", timeout_s=LONG_S))
            with contextlib.suppress(ProtocolError):
                pytest.fail(await caller.call(refusing.address, b"", timeout_s=LONG_S))
            with contextlib.suppress(UnreachableError):
                pytest.fail(await caller.call(hanging.address, b"", timeout_s=0.02))
            for chunk_bytes in (KIB, 300 * KIB):
                await collect(caller.read(departed, wants(range(4), chunk_bytes), deadline_s=LONG_S))

        return work

    assert garbage_of(set_up) == {}
