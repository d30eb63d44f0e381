"""The proxy between a client and engines: what it passes on, to which engine, and what happens if one fails."""

from __future__ import annotations

import asyncio
import gzip
import json
import sys
import tracemalloc
from contextlib import AsyncExitStack

import aiohttp
import pytest
from aiohttp import web

from kvmesh.base.errors import SettingsError
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.router.engines.pool import EnginePool
from tests.mesh.router.standalone import ASKED, CHAT, router, through
from tests.support.engine import StubEngine, occupy
from tests.support.ports import free_port
from tests.support.waiting import wait_until_async


@through()
async def test_proxy_relays_a_stream_incrementally(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    (engine,) = engines
    engine.between = asyncio.Event()
    async with session.post(
        url + CHAT, json=ASKED, headers={"Authorization": "Bearer x", "Connection": "x-own", "X-Own": "1"}
    ) as answer:
        assert await answer.content.readany() == b"data: one\n\n"  # while the engine waits
        engine.between.set()
        assert await answer.read() == b"data: two\n\n"
    assert (answer.headers["X-Engine"], answer.headers["Content-Type"]) == ("a", "text/event-stream")
    assert (answer.headers["x-kvmesh-node"], answer.headers["x-kvmesh-reason"]) == (
        "a",
        "load only; fewest open requests: 0",
    )
    path, document, headers = engine.asked[-1]
    assert (path, document, headers["Authorization"], "X-Own" in headers) == (CHAT, ASKED, "Bearer x", False)


@through()
async def test_client_disconnect_cancels_the_engine_request(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    (engine,) = engines
    engine.between = asyncio.Event()
    async with session.post(url + CHAT, json=ASKED) as answer:
        await answer.content.readany()
        answer.close()
    await asyncio.wait_for(engine.cancelled.wait(), 10)
    engine.cancelled.clear()
    engine.pieces = ["only"]  # the engine waits before its first output
    asking = asyncio.create_task(session.post(url + CHAT, json=ASKED))
    await wait_until_async(lambda: engine.paths().count(CHAT) == 2, 10, "the engine has it")
    asking.cancel()
    await asyncio.wait_for(engine.cancelled.wait(), 10)


@through(routes=())
async def test_request_body_is_freed_once_the_response_begins(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    """The router holds the body neither while the response streams nor while the keep-alive connection is idle."""
    (engine,) = engines
    engine.between = asyncio.Event()
    tracemalloc.start(8)
    try:
        async with session.post(url + CHAT, json=ASKED | {"user": "x" * 900_000}) as answer:
            await answer.content.readany()
            streaming = _bytes_of_router()
            engine.between.set()
            await answer.read()
        assert (streaming < 100_000, _bytes_of_router() < 100_000) == (True, True)
    finally:
        tracemalloc.stop()


def _bytes_of_router() -> int:
    """The bytes that the proxy and its callees have allocated and not freed."""
    only = tracemalloc.Filter(True, "*/kvmesh/router/server.py", all_frames=True)
    return sum(statistic.size for statistic in tracemalloc.take_snapshot().filter_traces([only]).statistics("filename"))


@through()
async def test_responses_are_forwarded_unchanged(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    (engine,) = engines
    headers = [("Set-Cookie", "a=1"), ("Set-Cookie", "b=2"), ("Content-Encoding", "gzip"), ("Retry-After", "7")]
    engine.answer = web.Response(body=b"no gzip at all", status=429, reason="Slow Down", headers=headers)
    async with session.post(
        f"{url}/any/where%2Fever?x=%2F", data=gzip.compress(b'{"x": 1}'), headers={"Content-Encoding": "gzip"}
    ) as answer:
        assert (answer.status, answer.reason, await answer.read()) == (429, "Slow Down", b"no gzip at all")
        assert answer.headers.getall("Set-Cookie") == ["a=1", "b=2"]
        assert (answer.headers["Retry-After"], answer.headers["Content-Length"]) == ("7", "14")
    assert engine.asked[-1][:2] == ("/any/where/ever", {"x": 1})
    engine.answer = web.Response(status=204)
    async with session.delete(f"{url}/x") as answer:
        assert (answer.status, await answer.read()) == (204, b"")


@through(2)
async def test_request_is_retried_on_another_engine_before_its_response_begins(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    a, b = engines
    a.drops = b.drops = 1
    async with session.post(url + CHAT, json=ASKED) as answer:
        assert answer.status == 502  # each engine was tried once
        assert [f"{engine.name}: " in (await answer.json())["error"]["message"] for engine in engines] == [True, True]
    a.drops = 1
    for _ in range(5):
        async with session.post(url + CHAT, json=ASKED) as answer:
            assert await answer.read() == b"data: one\n\ndata: two\n\n"
    a.drops = b.drops = 1
    async with session.post(f"{url}/unknown", json={"model": "m"}) as answer:
        assert answer.status == 502
    assert a.drops + b.drops == 1  # no retry: the engine may have executed the request


@through(2)
async def test_request_is_not_retried_after_response_begins(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    for engine in engines:
        engine.breaks = True
    async with session.post(url + CHAT, json=ASKED) as answer:
        assert await answer.content.readany() == b"data: one\n\n"
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()
    assert sum(engine.paths().count(CHAT) for engine in engines) == 1


@through(2)
async def test_proxy_handles_an_unreachable_engine(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    a, b = engines
    await a.stop()
    for _ in range(3):
        async with session.post(url + CHAT, json=ASKED) as answer:
            assert (answer.status, answer.headers["x-kvmesh-node"]) == (200, "b")
    await b.stop()
    async with session.post(url + CHAT, json=ASKED) as answer:
        assert (answer.status, answer.headers["Retry-After"]) == (503, "5")


@through(3)
async def test_proxy_without_a_mesh_routes_by_load(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    for engine in engines:
        engine.between = asyncio.Event()
    open_ones = [await session.post(url + CHAT, json=ASKED) for _ in range(6)]
    assert [engine.paths().count(CHAT) for engine in engines] == [2, 2, 2]
    for engine in engines:
        assert engine.between is not None
        engine.between.set()
    for answer in open_ones:
        await answer.read()


@through(2)
async def test_models_endpoint_lists_the_models_of_all_engines(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    async with session.get(f"{url}/v1/models") as answer:
        assert await answer.json() == {"object": "list", "data": [{"id": "m"}, {"id": "a"}, {"id": "b"}]}
        assert answer.headers["Access-Control-Allow-Origin"] == "*"
    for name in "abab":
        async with session.post(url + CHAT, json=ASKED | {"model": name}) as answer:
            assert answer.headers["x-kvmesh-node"] == name


def test_engine_that_refuses_connections_is_logged_as_down_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(EnginePool, "watch", lambda _: asyncio.Event().wait())  # disable health checks

    async def run() -> None:
        async with router(f"a=http://127.0.0.1:{free_port()}") as url, aiohttp.ClientSession() as session:
            for _ in range(2):
                async with session.get(f"{url}/health") as answer:
                    assert answer.status == 503

    asyncio.run(run())
    assert sum("on a is down" in message for message in caplog.messages) == 1


def test_gateway_port_requires_the_gateway_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "kvmesh.router.gateway.gateway", raising=False)
    monkeypatch.delattr("kvmesh.router.gateway.gateway", raising=False)
    monkeypatch.setitem(sys.modules, "grpc", None)

    async def run() -> None:
        async with router(gateway_port=0):
            pass

    with pytest.raises(SettingsError, match=r'packages that are missing: pip install "kvmesh\[gateway\] @ git'):
        asyncio.run(run())


def test_engine_stays_in_the_pool_after_its_agent_disappears() -> None:
    engines = EnginePool(None, [("a", "http://1")])  # type: ignore[arg-type]
    engines.update_from_agents({"a": NodeLoad(engines=("http://1", "http://2")), "b": NodeLoad(engines=("http://3",))})
    assert {(engine.node, engine.url[-1]) for engine in engines.all()} == {("a", "1"), ("a", "2"), ("b", "3")}
    busy = engines.all()[1]
    occupy(busy, 1)
    engines.update_from_agents({"a": NodeLoad()})  # a may have restarted, and b does not respond
    assert [engine.url[-1] for engine in engines.all()] == ["1", "2", "3"]
    busy.unreachable("gone")
    engines.update_from_agents({"a": NodeLoad()})
    assert [engine.url for engine in engines.all()] == ["http://1", "http://3"]
    engines.update_from_agents({"c": NodeLoad(engines=("http://3",))})  # b has restarted under the name c
    assert {(engine.node, engine.url) for engine in engines.all()} == {("a", "http://1"), ("c", "http://3")}
    engines.all()[1].unreachable("gone")
    engines.update_from_agents({})
    assert [engine.url for engine in engines.all()] == ["http://1", "http://3"], "without an agent it may come back"


@pytest.mark.parametrize("url", ["http://x..y:1", "http://x:99999", "http://["])
def test_invalid_engine_url_does_not_stop_the_health_check_loop(url: str) -> None:
    async def scene() -> None:
        async with StubEngine("b") as stub, aiohttp.ClientSession() as session:
            engines = EnginePool(session, [("b", stub.url)])
            engines.update_from_agents({"a": NodeLoad(engines=(url,))})
            watching = asyncio.create_task(engines.watch())
            await wait_until_async(
                lambda: all(engine.models or not engine.is_up for engine in engines.all()), 10, "a look"
            )
            assert {engine.node: engine.is_up for engine in engines.all()} == {"a": False, "b": True}
            assert not watching.done()
            watching.cancel()

    asyncio.run(scene())


@pytest.mark.slow  # waits for the shutdown timeout
def test_stopping_router_lets_responses_finish_within_a_timeout() -> None:
    async def scene() -> None:
        async with StubEngine("a") as stub, AsyncExitStack() as stack:
            session = await stack.enter_async_context(aiohttp.ClientSession())
            for is_in_time in (True, False):
                stub.between = asyncio.Event()
                serving = AsyncExitStack()
                url = await serving.enter_async_context(router(f"a={stub.url}", shutdown_s=2.0))
                answer = await session.post(url + CHAT, json=ASKED)
                await answer.content.readany()
                ending = asyncio.create_task(serving.aclose())
                if is_in_time:
                    await asyncio.sleep(0)
                    stub.between.set()
                    assert await answer.read() == b"data: two\n\n"
                else:
                    with pytest.raises(aiohttp.ClientPayloadError):
                        await asyncio.wait_for(answer.read(), 3.5)
                await ending

    asyncio.run(scene())


def test_router_without_engines_says_how_to_add_one() -> None:
    async def ask() -> None:
        async with router() as url, aiohttp.ClientSession() as session, session.post(url + CHAT, json=ASKED) as answer:
            assert answer.status == 503
            assert "--backend" in json.loads(await answer.read())["error"]["message"]
            with pytest.raises(SettingsError, match="--port"):
                async with router(port=int(url.rpartition(":")[2])):
                    pass

    asyncio.run(ask())
