"""HTTP on agents and controllers: which requests are allowed, the errors for others, and the port."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from kvmesh.agent.agent import open_agent
from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import AgentSettings, ControllerSettings
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key, key_to_text
from kvmesh.node.controller import open_controller
from kvmesh.node.web import port, server
from kvmesh.node.web.guard import Guard, token, write_token
from kvmesh.node.web.health import Health

KEYS = [generate_key(), generate_key()]
LOCAL = {"Host": "localhost:7952"}


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, None),  # HTTP/1.0
        ({"Host": "127.0.0.1:7952"}, None),
        ({"Host": "[::1]:1"}, None),
        ({"Host": "kvmesh.example"}, 403),
        ({"Host": "127.0.0.1.example:7952"}, 403),
        ({"Host": "[::1"}, 403),
        ({"Host": ""}, 403),
        (LOCAL | {"Origin": "http://localhost:7952"}, None),
        (LOCAL | {"Origin": "http://localhost:3000"}, 403),
        (LOCAL | {"Origin": "http://kvmesh.example"}, 403),
        (LOCAL | {"Origin": "null"}, 403),
    ],
)
@pytest.mark.parametrize("path", ["/healthz", "/readyz"])
def test_loopback_port_refuses_cross_origin_and_rebinding_requests(
    path: str, headers: dict[str, str], status: int | None
) -> None:
    for keys in (None, lambda: KEYS):
        refusal = Guard(keys, on_loopback=True).refusal("GET", path, headers, lambda: True)
        assert (refusal and refusal.status) == status


def test_non_loopback_server_accepts_the_bearer_token_of_any_cluster_key() -> None:
    ring = KEYS[:1]
    guard = Guard(lambda: ring, on_loopback=False)

    def status(authorization: str) -> int | None:
        refusal = guard.refusal("GET", "/readyz", {"Host": "node1:7952", "Authorization": authorization})
        return refusal and refusal.status

    first, second = (f"Bearer {token(key)}" for key in KEYS)
    assert (status(first), status(second)) == (None, 401)
    ring.append(KEYS[1])
    assert (status(first), status(second), status(second.replace("Bearer", "bearer"))) == (None, None, None)
    del ring[0]
    assert (status(first), status(second)) == (401, None)
    for wrong in ("", "Bearer", "Bearer ", second[:-1], second.replace("Bearer", "Basic"), "Bearer \udcff", "Bearer é"):
        assert status(wrong) == 401
    assert guard.refusal("GET", "/readyz", {}) is not None
    assert guard.refusal("GET", "/healthz", {}) is None


def test_keyless_non_loopback_server_refuses_only_cross_origin_requests() -> None:
    guard = Guard(None, on_loopback=False)
    assert guard.refusal("GET", "/readyz", {"Host": "node1:7952"}) is None
    assert guard.refusal("GET", "/readyz", {"Host": "node1:7952", "Origin": "http://kvmesh.example"}) is not None


class FakeDiscovery:
    """The part of discovery that `Health` uses."""

    def __init__(self) -> None:
        self.map = self
        self.unread = 0
        self.others = 0
        self.join_refusal = ""

    def members(self) -> list[SimpleNamespace]:
        return [SimpleNamespace(role="agent", state="alive", protocol_version=1)] * (1 + self.others)


def test_process_becomes_ready_once_synced_and_stays_ready_barring_a_fault() -> None:
    mesh, faults = FakeDiscovery(), [""]
    health = Health(mesh, lambda: faults[0], joins=True)  # type: ignore[arg-type]
    assert health.unready()
    mesh.others, mesh.unread = 1, 1
    assert health.unready()
    mesh.unread = 0
    assert not health.unready()
    mesh.unread = 1
    assert not health.unready()
    faults[0] = "no socket"
    assert health.unready() == "no socket"
    assert not Health(FakeDiscovery(), str, joins=False).unready()  # type: ignore[arg-type]


def test_router_goes_on_looking_for_engines_after_the_last_older_agent_has_left(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("kvmesh.node.web.health.time", clock)
    agent = SimpleNamespace(role="agent", state="alive", protocol_version=1)
    mesh = FakeDiscovery()
    mesh.members = lambda: [SimpleNamespace(role="router", state="alive", protocol_version=2), agent]
    health = Health(mesh, str, joins=True)
    assert "lower mesh protocol" in health.unready()

    clock.monotonic = lambda: 600.0
    agent.protocol_version = 2
    assert "still looking" in health.unready()

    clock.monotonic = lambda: 602.0
    assert not health.unready()


def test_rejected_join_blocks_readiness_only_until_the_process_is_first_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvmesh.node.web.health.LEARNING_S", 0.0)
    health = Health(mesh := FakeDiscovery(), str, joins=True)  # type: ignore[arg-type]
    for refusal, expected in (("another key", "another key"), ("", ""), ("another key", "")):
        mesh.join_refusal = refusal
        assert health.unready() == expected


def test_process_without_peers_becomes_ready_after_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvmesh.node.web.health.LEARNING_S", 0.0)
    assert not Health(FakeDiscovery(), str, joins=True).unready()  # type: ignore[arg-type]


@contextlib.asynccontextmanager
async def serving(*routes: web.RouteDef) -> AsyncIterator[aiohttp.ClientSession]:
    """A client of a server with these routes."""
    listening = port.listen("127.0.0.1", 0)
    assert listening is not None
    close = await server.serve(listening, Guard(None, on_loopback=True), routes)
    async with aiohttp.ClientSession(f"http://127.0.0.1:{listening.getsockname()[1]}") as client:
        yield client
    await close()


async def said(client: aiohttp.ClientSession, method: str, path: str, **given: Any) -> tuple[int, Any]:
    async with client.request(method, path, **given) as response:
        assert response.content_type == "application/json"
        return response.status, await response.json()


def test_every_http_error_is_json(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(server, "BODY_BYTES_MAX", 64)

    async def take(request: web.Request) -> web.Response:
        return server.json_response({"sum": sum(await server.read(request, list[int]))})

    async def fail(_: web.Request) -> web.Response:
        raise KeyError("secret")

    async def wait(_: web.Request) -> web.Response:
        await asyncio.Event().wait()
        raise AssertionError

    async def scene() -> None:
        async with serving(web.post("/sum", take), web.get("/fail", fail), web.get("/wait", wait)) as client:
            assert await said(client, "POST", "/sum", data=b"[1, 2]") == (200, {"sum": 3})
            assert await said(client, "GET", "/none") == (404, {"error": "/none not found"})
            assert await said(client, "GET", "/sum") == (405, {"error": "/sum takes POST, not GET"})
            for body, status in ((b"", 400), (b"[1", 400), (b'["a"]', 400), (b"\xff", 400), (b"[" * 60, 400)):
                got = await said(client, "POST", "/sum", data=body)
                assert got[0] == status
                assert "invalid request body" in got[1]["error"]
            status, document = await said(client, "POST", "/sum", data=b"[" + b"1," * 64 + b"1]")
            assert (status, "exceeded" in document["error"]) == (413, True)
            with monkeypatch.context() as patch:
                patch.setattr(server, "REQUEST_S", 0.05)
                assert (await said(client, "GET", "/wait"))[0] == 503
            status, document = await said(client, "GET", "/fail")
            assert (status, "secret" in document["error"]) == (500, False)
            assert "KeyError" in caplog.text

    asyncio.run(scene())


def test_connection_beyond_limit_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 1)

    async def well(_: web.Request) -> web.Response:
        return server.json_response("well")

    async def scene() -> None:
        async with serving(web.get("/", well)) as client:
            assert await said(client, "GET", "/") == (200, "well")  # the connection stays open
            async with aiohttp.ClientSession(client._base_url) as other:
                with pytest.raises(aiohttp.ClientConnectionError):
                    await said(other, "GET", "/")
            assert await said(client, "GET", "/") == (200, "well")

    asyncio.run(scene())


def test_idle_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "IDLE_S", 0.02)

    async def scene() -> None:
        async with serving() as client:
            reader, writer = await asyncio.open_connection("127.0.0.1", client._base_url.port)
            writer.write(b"GET / HTTP/1.1\r\nHost: loc")
            assert await reader.read() == b""
            writer.close()

    asyncio.run(scene())


def test_http_port_conflict_is_an_error_unless_the_port_is_the_default(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = other.getsockname()[1]
        with pytest.raises(SettingsError, match=f"--http-port: port {taken} on 127.0.0.1 is in use; use another port"):
            port.listen("127.0.0.1", taken)
        monkeypatch.setattr(port, "HTTP_PORT_DEFAULT", taken)
        with caplog.at_level(logging.WARNING):
            assert port.listen("127.0.0.1", None) is None
        assert [record.message.partition(";")[0] for record in caplog.records] == [
            f"HTTP is disabled, since port {taken} on 127.0.0.1 is in use"
        ]


def test_agent_and_controller_serve_http(tmp_path: Path) -> None:
    key_file = tmp_path / "cluster.key"
    key_file.write_text("".join(f"{key_to_text(key)}\n" for key in KEYS))
    key_file.chmod(0o600)
    places = {"mesh_port": 0, "gossip_port": 0, "http_port": 0, "state_dir": tmp_path, "key_file": key_file}

    async def scene() -> None:
        closed = ControllerSettings("c", bind="0.0.0.0", advertise="127.0.0.1", **places)
        agent_settings = AgentSettings("a", memory_bytes=1 << 20, socket=tmp_path / "a.sock", **places)
        async with (
            open_controller(closed) as controller,
            open_agent(agent_settings) as agent,
            aiohttp.ClientSession() as client,
        ):
            own, beyond = (f"http://{facts['http_address']}" for facts in (agent.facts(), controller.facts()))
            for path in ("/healthz", "/readyz"):
                assert await said(client, "GET", own + path) == (200, {"status": "ok"})
            assert (await said(client, "GET", f"{own}/healthz", headers={"Host": "kvmesh.example"}))[0] == 403
            assert (await said(client, "GET", f"{beyond}/healthz"))[0] == 200
            assert await said(client, "GET", f"{beyond}/readyz") == (200, {})
            for key in KEYS:
                headers = {"Authorization": f"Bearer {token(key)}"}
                assert (await said(client, "GET", f"{beyond}/readyz", headers=headers))[0] == 200
            agent.listener.fault = "the agent's socket was removed"
            assert await said(client, "GET", f"{own}/healthz") == (503, {"error": agent.listener.fault})

    asyncio.run(scene())


@pytest.mark.parametrize("bind", ["0.0.0.0", "127.0.0.1"])
def test_token_of_prometheus_changes_nothing(tmp_path: Path, bind: str) -> None:
    Keyring(KEYS).save(tmp_path / "cluster.key")
    places = {"mesh_port": 0, "gossip_port": 0, "http_port": 0, "state_dir": tmp_path}
    settings = ControllerSettings("c", bind=bind, advertise="127.0.0.1", key_file=tmp_path / "cluster.key", **places)
    selection = {"model_name": "chat", "token_ids": [1, 2, 3], "selection_id": "1"}
    changes = [
        ("POST", "/workers", {"worker_id": 1, "model_name": "chat", "endpoint": "http://127.0.0.1:1"}),
        ("PATCH", "/workers/1", {}),
        ("POST", "/select", selection),
        ("POST", "/reservations", {"selection_id": "1"}),
        ("POST", "/reservations/1/prefill_complete", {}),
        ("DELETE", "/reservations/1", {}),
        ("POST", "/select_and_reserve", selection),
        ("DELETE", "/workers/1", {}),
    ]
    reading, writing = ({"Authorization": f"Bearer {derive(KEYS[1])}"} for derive in (token, write_token))

    async def scene() -> None:
        async with (
            open_controller(settings) as controller,
            aiohttp.ClientSession(f"http://{controller.http_address}") as client,
        ):
            for method, path, body in changes:
                before = await said(client, "GET", "/workers", headers=reading)
                status, document = await said(client, method, path, json=body, headers=reading)
                assert (status, "--write-token" in document["error"]) == (403, True)
                assert await said(client, "GET", "/workers", headers=writing) == before

                assert (await said(client, method, path, json=body, headers=writing))[0] in (200, 201)

            async with client.get("/metrics", headers=reading) as response:
                assert response.status == 200
            assert (await said(client, "POST", "/api/v1/locate", json={"token_ids": [1]}, headers=reading))[0] == 404

    asyncio.run(scene())


def test_request_with_too_many_values_is_refused_before_it_is_decoded() -> None:
    async def take(request: web.Request) -> web.Response:
        return server.json_response({"items": len((await server.read(request, dict))["a"])})

    async def scene() -> None:
        async with serving(web.post("/count", take)) as client:
            text = b'{"a":[' + b'"[{",' * 99_999 + b"1]}"
            assert await said(client, "POST", "/count", data=text) == (200, {"items": 100_000})

            status, document = await said(client, "POST", "/count", data=text.replace(b'"[{"', b"{}"))
            assert (status, document) == (413, {"error": "the request has more than 80,000 JSON objects and lists"})

    asyncio.run(scene())
