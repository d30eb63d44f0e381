"""Routing with per-engine state (sleep mode, stored responses, LoRA adapters), and the requests that change it."""

import asyncio
import itertools
from contextlib import AsyncExitStack, asynccontextmanager

import aiohttp
import pytest
from aiohttp import web

from kvmesh.protocol.engine_sleep import says_asleep
from tests.mesh.router.standalone import ASKED, CHAT, router, through
from tests.support.engine import StubEngine
from tests.support.waiting import wait_until_async

RESPONSES = "/v1/responses"


@asynccontextmanager
async def fleet(names="abc", prepare=lambda engine: None, **settings):
    """A function that sends requests to a new router, and the router's engines."""
    async with AsyncExitStack() as stack:
        engines = [await stack.enter_async_context(StubEngine(name)) for name in names]
        for engine in engines:
            engine.models = ["m"]
            prepare(engine)
        backends = [f"{engine.name}={engine.url}" for engine in engines]
        url = await stack.enter_async_context(router(*backends, **settings))
        await wait_until_async(lambda: all(engine.asked for engine in engines), 10, "the router knows their models")
        session = await stack.enter_async_context(aiohttp.ClientSession())

        async def ask(path, document=None, node=None, method="POST"):
            headers = {"x-kvmesh-node": node} if node else {}
            async with session.request(method, url + path, json=document, headers=headers) as answer:
                return answer.status, answer.headers.get("x-kvmesh-node"), await answer.text()

        ask.backends = backends
        yield ask, engines


def reached(engines, path):
    return "".join(engine.name for engine in engines if path in engine.paths())


@pytest.mark.long  # the router polls once a second
@pytest.mark.parametrize("path", ["/is_sleeping", "/is_paused"])
def test_an_engine_that_sleeps_gets_no_requests_until_it_wakes(path):
    async def nodes(ask):
        return {(await ask(CHAT, ASKED))[1] for _ in range(20)}

    async def scene():
        async with fleet("ab", lambda engine: setattr(engine, "sleeps", "")) as (ask, (a, b)), asyncio.timeout(10):
            for a.sleeps, b.sleeps, awake in ((path, "", "b"), ("", "", "ab"), (path, path, "ab")):
                while await nodes(ask) != set(awake):  # noqa: ASYNC110 - there is no event to wait for
                    await asyncio.sleep(0.1)
                assert await nodes(ask) == set(awake)

    asyncio.run(scene())


@pytest.mark.parametrize(
    ("path", "status", "answer", "expected"),
    [
        ("/ready", 503, b"", True), ("/ready", 200, b"", False), ("/ready", 503, b"<html>", None),
        ("/is_paused", 200, b'{"is_paused":false}', False), ("/is_sleeping", 200, b'{"is_sleeping": true}', True),
        ("/is_sleeping", 200, b'{"ok": true}', None), ("/is_sleeping", 401, b"", None),
    ],
)  # fmt: skip
def test_engine_is_marked_asleep_only_by_a_recognized_sleep_status_response(path, status, answer, expected):
    assert says_asleep(path, status, answer) is expected


@pytest.mark.parametrize("path", ["/sleep", "/release_memory_occupation"])
def test_an_engine_that_is_put_to_sleep_through_the_router_is_skipped_at_once(path):
    def prepare(engine):
        engine.sleeps = ""
        engine.handler = lambda asked, _: setattr(engine, "sleeps", "/is_sleeping") if asked == "/sleep" else None

    async def scene():
        async with fleet("ab", prepare) as (ask, _):
            assert (await ask(path, node="a"))[:2] == (200, "a")
            assert {(await ask(CHAT, ASKED))[1] for _ in range(20)} == {"b"}

    asyncio.run(scene())


@pytest.mark.parametrize(
    "path",
    ["/sleep", "/wake_up/", "/reset_prefix_cache", "/flush_cache", "/update_weights", "/init_weights_update_group",
     "/plugin_weight_update", "/abort_requests", "/checkpoint/prepare", "/dumper/configure"],
)  # fmt: skip
def test_control_request_goes_to_the_named_engine_or_to_all_with_control_all(path):
    async def scene():
        async with fleet() as (ask, engines):
            status, _, text = await ask(path)
            assert (status, "x-kvmesh-node (a, b, c)" in text, "--control-all" in text) == (400, True, True)
            assert (await ask(path, node="d"))[0] == 404
            assert not reached(engines, path)
            assert [(await ask(path, node=name))[:2] for name in ("b", engines[2].url)] == [(200, "b"), (200, "c")]
            assert reached(engines, path) == "bc"
        async with fleet(control_all=True) as (ask, engines):
            assert ((await ask(path))[:2], reached(engines, path)) == ((200, "a, b, c"), "abc")
            engines[1].status = 500
            status, _, text = await ask(path)
            assert (status, "succeeded on 2 of 3 engines; it failed on b (500)" in text) == (502, True)
        async with fleet("a") as (ask, engines):
            assert (await ask(path))[:2] == (200, "a")

    asyncio.run(scene())


@pytest.mark.parametrize("control_all", [False, True])
@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE"])
def test_unknown_call_needs_a_named_engine_or_a_served_model(method, control_all):
    async def scene():
        async with fleet(control_all=control_all) as (ask, engines):
            for document in (None, {}, {"model": "unknown"}):
                status, _, text = await ask("/new", document, method=method)
                assert (status, "x-kvmesh-node (a, b, c)" in text) == (400, True)
            assert (await ask("/new", node="d", method=method))[0] == 404
            assert not reached(engines, "/new")

            for document in (None, {"model": "m"}, {"model": "unknown"}) * 3:
                assert (await ask("/new", document, "b", method))[:2] == (200, "b")
            assert reached(engines, "/new") == "b"
            assert len({(await ask("/new", {"model": "m"}, method=method))[1] for _ in range(30)}) > 1
            assert (await ask("/new", method="GET"))[0] == 200

    asyncio.run(scene())


@through(2)
async def test_unknown_call_to_a_named_engine_streams(session, url, engines):
    engines[1].between = asyncio.Event()
    async with session.post(f"{url}/new", headers={"x-kvmesh-node": "b"}) as answer:
        assert await answer.content.readany() == b"data: one\n\n"
        engines[1].between.set()
        await answer.read()


def test_adapter_call_that_only_engines_can_parse_reaches_all_of_them():
    async def scene():
        async with fleet() as (ask, engines):
            await ask("/v1/load_lora_adapter", {"lora_name": "sql", "scale": float("nan")})
            assert reached(engines, "/v1/load_lora_adapter") == "abc"

    asyncio.run(scene())


def test_metrics_request_is_not_sent_to_an_arbitrary_engine():
    async def scene():
        async with fleet() as (ask, engines):
            status, _, text = await ask("/metrics", method="GET")
            assert (status, "--http-port" in text, reached(engines, "/metrics")) == (404, True, "")
            assert (await ask("/metrics", node="b", method="GET"))[:2] == (200, "b")

    asyncio.run(scene())


def with_adapters(engine):
    def handle(path, document):
        if path == "/v1/models":
            cards = [
                {"id": name, "parent": engine.models[0] if index else None} for index, name in enumerate(engine.models)
            ]
            return web.json_response({"data": cards})
        if path.endswith("load_lora_adapter"):
            (engine.models.remove if "unload" in path else engine.models.append)(document["lora_name"])
        return web.Response(status=200 if document.get("model", engine.models[0]) in engine.models else 404)

    engine.models, engine.handler = ["other" if engine.name == "x" else "m"], handle


def test_lora_load_is_broadcast_to_its_models_engines_and_routable_immediately():
    async def scene():
        async with fleet("abx", with_adapters) as (ask, engines):
            status, _, text = await ask("/v1/load_lora_adapter", {"lora_name": "sql"})
            assert (status, "the engines serve m, other" in text) == (400, True)
            assert (await ask("/v1/load_lora_adapter", {"lora_name": "sql", "model": "m"}))[:2] == (200, "a, b")
            answers = {(await ask("/v1/embeddings", {"model": "sql"}))[:2] for _ in range(30)}
            assert answers == {(200, "a"), (200, "b")}
            assert (await ask("/v1/unload_lora_adapter", {"lora_name": "sql"}))[:2] == (200, "a, b")
            assert [engine.models for engine in engines] == [["m"], ["m"], ["other"]]
        async with fleet("ab", with_adapters) as (ask, engines):
            assert (await ask("/v1/load_lora_adapter", {"lora_name": "sql"}))[:2] == (200, "a, b")

    asyncio.run(scene())


def test_lora_load_reaches_engines_that_name_no_base_model():
    def without_models(engine):
        engine.handler = lambda path, _: web.Response(status=404 if path == "/v1/models" else 200)

    async def scene():
        async with fleet("ab", without_models) as (ask, _):
            assert (await ask("/v1/load_lora_adapter", {"lora_name": "sql"}))[:2] == (200, "a, b")

    asyncio.run(scene())


def storing(engine):
    kept, numbers = set(), itertools.count()

    def handle(path, document):
        if not path.startswith(RESPONSES) or path.endswith("/render"):
            return None
        wanted = document.get("previous_response_id") or path.removeprefix(RESPONSES).strip("/").partition("/")[0]
        if wanted and wanted not in kept:
            return web.json_response({"error": "not found"}, status=404)
        kept.add(name := f"resp_{engine.name}{next(numbers)}")
        event = f'event: response.created\ndata: {{"response": {{"id":"{name}"}}}}\n\n'
        return web.Response(text=event) if document.get("stream") else web.json_response({"id": name})

    engine.handler = handle


@pytest.mark.parametrize("stream", [False, True])
def test_requests_about_a_stored_response_go_only_to_the_engine_that_stored_it(stream):
    async def scene():
        async with fleet(prepare=storing) as (ask, engines):
            for _ in range(8):
                _, node, text = await ask(RESPONSES, {"input": "hi", "stream": stream})
                name = text[text.index("resp_") :].partition('"')[0]
                for engine in engines:
                    engine.asked.clear()
                assert (await ask(RESPONSES, {"input": "and?", "previous_response_id": name}))[:2] == (200, node)
                for method, rest in (("GET", ""), ("POST", "/cancel"), ("DELETE", "")):
                    assert (await ask(f"{RESPONSES}/{name}{rest}", method=method))[:2] == (200, node)
                assert {reached(engines, path) for path in (RESPONSES, f"{RESPONSES}/{name}")} == {node}

    asyncio.run(scene())


def test_unknown_stored_response_id_is_looked_up_on_all_engines():
    async def scene():
        async with fleet(prepare=storing) as (ask, engines), aiohttp.ClientSession() as session:
            for engine in engines:
                async with session.post(engine.url + RESPONSES, json={}) as answer:
                    name = (await answer.json())["id"]
                assert (await ask(RESPONSES, {"previous_response_id": name}))[:2] == (200, engine.name)
            assert (await ask(f"{RESPONSES}/resp_none", method="GET"))[0] == 404
            assert [engine.paths().count(f"{RESPONSES}/resp_none") for engine in engines] == [1, 1, 1]

    asyncio.run(scene())
