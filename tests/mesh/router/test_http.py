"""The router as a general HTTP reverse proxy: headers, redirects, WebSockets and retries."""

from __future__ import annotations

import asyncio
import gzip
import json
import logging
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from kvmesh.router.http.headers import from_engine
from kvmesh.router.requests.bodies import Body, BodyMemory
from kvmesh.router.requests.model_name import model_outside_json
from kvmesh.router.requests.request_body import RequestBody, open_body
from tests.mesh.router.standalone import ASKED, CHAT, router, through
from tests.support.engine import StubEngine
from tests.support.waiting import wait_until_async


@through(4)
async def test_request_moves_on_while_its_engines_stay_alive(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    for engine in engines:
        engine.drops = 1
        engine.handler = lambda path, _: web.Response() if path == "/health" else None
    async with session.post(url + CHAT, json=ASKED) as answer:
        assert answer.status == 502
    assert [engine.paths().count(CHAT) for engine in engines] == [1] * 4


@through()
async def test_request_lost_on_keepalive_connection_is_retried(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    for _ in range(3):
        engines[0].drops = 1
        async with session.post(url + CHAT, json=ASKED) as answer:
            assert answer.status == 200


@through(2)
async def test_request_answered_with_503_is_retried_on_another_engine(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    a, b = engines
    a.status = 503
    for _ in range(4):
        async with session.post(url + CHAT, json=ASKED) as answer:
            assert (answer.status, answer.headers["X-Engine"]) == (200, "b")
    await b.stop()
    async with session.post(url + CHAT, json=ASKED) as answer:
        assert answer.status == 503


@through(2)
async def test_request_is_routed_by_model_name_wherever_the_request_carries_it(
    session: aiohttp.ClientSession, url: str, engines: list[StubEngine]
) -> None:
    form = aiohttp.FormData({"model": "b"})
    form.add_field("file", b"RIFF" * 1000, filename="a.wav")
    packed = {
        "data": gzip.compress(json.dumps(ASKED | {"model": "b"}).encode()),
        "headers": {"Content-Encoding": "gzip"},
    }
    ways: list[tuple[str, str, dict[str, Any]]] = [
        ("GET", "/v1/models/b", {}),
        ("GET", "/v1/models/b?x=1", {}),
        ("GET", "/any?model=b", {}),
        ("POST", CHAT, packed),
        ("POST", "/v1/audio/transcriptions", {"data": form}),
    ]
    for method, path, given in ways:
        async with session.request(method, url + path, **given) as answer:
            assert answer.headers["X-Engine"] == "b", path


@pytest.mark.parametrize(
    ("target", "body", "model"),
    [("/v1/models/org%2Fname", b"", "org/name"), ("/v1/models/org/name", b"", "org/name"), ("/v1/models", b"", ""),
     ("/x?model=a&model=b", b"", "a"), ("/x", b"\xff\x00", ""), ("/x", b'name="model"', ""),
     ("/x", b'--x\r\nContent-Disposition: form-data; name="model"\r\nContent-Type: text/plain\r\n\r\nm\r\n--x--', "m")],
)  # fmt: skip
def test_model_name_is_found_outside_a_json_body(target: str, body: bytes, model: str) -> None:
    assert asyncio.run(model_outside_json(target, body)) == model


def test_undecodable_body_is_left_unchanged() -> None:
    for encoding in ("gzip", "br", ""):
        body = asyncio.run(open_body(b"no gzip", {"content-encoding": encoding}, Body(BodyMemory())))
        assert body == RequestBody(b"no gzip", b"no gzip")


@pytest.mark.parametrize(
    ("place", "passed"),
    [("http://127.0.0.1:8001/v1/x?y=%2F", "/v1/x?y=%2F"), ("http://127.0.0.1:8001/base/v1", "/v1"),
     ("http://elsewhere/v1", "http://elsewhere/v1"), ("/v1", "/v1"), ("http://[", "http://[")],
)  # fmt: skip
def test_redirect_location_is_rewritten_to_point_at_the_router(place: str, passed: str) -> None:
    engine = "http://127.0.0.1:8001/base" if "/base" in place else "http://127.0.0.1:8001"
    assert from_engine({"Location": place}, engine)["Location"] == passed


async def raw(url: str, *lines: str) -> str:
    """Send `lines` verbatim as an HTTP request, and return the response."""
    reader, writer = await asyncio.open_connection(*url.removeprefix("http://").split(":"))
    writer.write("\r\n".join([*lines, "Connection: close", "", ""]).encode())
    answer = (await reader.read()).decode()
    writer.close()
    return answer


@through()
async def test_proxy_forwards_headers(session: aiohttp.ClientSession, url: str, engines: list[StubEngine]) -> None:
    (engine,) = engines
    token = "Bearer " + "x" * 12_000
    async with session.post(
        url + CHAT, json=ASKED, headers={"Authorization": token, "Proxy-Connection": "keep-alive", "Via": "1.1 front"}
    ) as answer:
        assert answer.status == 200
    headers = engine.asked[-1][2]
    assert (headers["Authorization"], "Proxy-Connection" in headers) == (token, False)
    assert headers["Via"].startswith("1.1 front, 1.1 kvmesh-")
    assert "200 OK" in await raw(url, "GET http://front.example/v1/x?y=1 HTTP/1.1", "Host: front.example")
    assert engine.asked[-1][0] == "/v1/x"


def test_api_key_appears_in_no_log_and_no_response(caplog: pytest.LogCaptureFixture) -> None:
    @through()
    async def scene(session: aiohttp.ClientSession, url: str, engines: list[StubEngine]) -> None:
        for header in ("Authorization: Bearer secret" + "x" * 70_000, "Authorization : Bearer secret", "Bearer secret"):
            answer = await raw(url, "GET /v1/x HTTP/1.1", "Host: x", header)
            assert answer.startswith("HTTP/1.0 400")
            assert "not a valid HTTP/1.1 request" in answer
            assert "secret" not in answer + caplog.text

    with caplog.at_level(logging.DEBUG):
        scene()


@through()
async def test_proxy_relays_websocket(session: aiohttp.ClientSession, url: str, engines: list[StubEngine]) -> None:
    async with session.ws_connect(f"{url}/v1/realtime?model=m", protocols=("other", "realtime")) as socket:
        assert socket.protocol == "realtime"
        await socket.send_str("hello")
        await socket.send_bytes(b"\x00")
        assert [(await socket.receive()).data for _ in range(2)] == ["hello", b"\x00"]
        await socket.send_str("end")
        assert (await socket.receive()).type is aiohttp.WSMsgType.CLOSE
        assert socket.close_code == 4000
    async with session.ws_connect(f"{url}/v1/realtime") as socket:
        pass  # the client disconnects
    engines[0].answer = web.json_response({"detail": "Not Found"}, status=404)
    with pytest.raises(aiohttp.WSServerHandshakeError) as raised:
        await session.ws_connect(f"{url}/v1/other")
    assert raised.value.status == 404


def test_router_that_is_its_own_backend_reports_a_routing_loop() -> None:
    async def run() -> None:
        async with StubEngine("a") as stub, aiohttp.ClientSession() as session, router(f"a={stub.url}") as url:
            await wait_until_async(lambda: bool(stub.asked), 10, "the router knows its models")
            stub.answer = web.Response()
            async with session.get(f"{url}/x") as answer:
                via = stub.asked[-1][2]["Via"]
                assert answer.status == 200
            for path in ("/x", "/v1/models"):
                async with session.get(url + path, headers={"Via": via}) as answer:
                    assert (answer.status, "--backend" in await answer.text()) == (508, True)

    asyncio.run(run())


@pytest.mark.parametrize(
    "headers",
    [
        b"Content-Type: text/plain; charset=utf-8\r\nContent-Disposition: form-data; name=model",  # as .NET sends it
        b'content-disposition:form-data;NAME="model"',
        b'Content-Disposition: form-data; x="a;b";\r\n\tname = model',
    ],
)
def test_model_is_found_in_every_spelling_of_a_form(headers: bytes) -> None:
    audio = b'--x\r\nContent-Disposition: form-data; name=file; filename="model"\r\n\r\n\xff name="model"\r\n'
    other = b"--x\r\nContent-Disposition: form-data; name=model_id\r\n\r\nno\r\n"
    assert asyncio.run(model_outside_json("/x", audio + other + b"--x\r\n" + headers + b"\r\n\r\nm\r\n--x--")) == "m"
