"""The router as an endpoint picker for a real Envoy, which runs with the example configuration that users copy."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import shutil
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import openai
import pytest
import yaml

import kvmesh
from kvmesh.base.units import MIB
from tests.mesh.router.site import CachingEngine, plain_template
from tests.support import sessions
from tests.support.chunks import SPACE, put
from tests.support.cluster import Cluster, Process
from tests.support.engine import StubEngine, tokens_of
from tests.support.ports import free_port
from tests.support.waiting import wait_until_async

pytest.importorskip("grpc", reason="gateways need packages: make setup")
ENVOY = shutil.which("envoy", path=Path(sys.prefix, "envoy", "envoy", "_bin")) or shutil.which("envoy")
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(ENVOY is None, reason="Envoy is not installed: make setup"),
]

EXAMPLE = Path(__file__).parents[2] / "examples" / "envoy.yaml"
TEXT = "The keeper wrote down the weather, the ships, and what the sea had brought."
SUBSET = "x-gateway-destination-endpoint-subset"
MESSAGES = [{"role": "user", "content": TEXT}]
LARGE = [{"role": "user", "content": TEXT * (5 * MIB // len(TEXT))}]
"""Messages that exceed gRPC's default size limit."""
PIECES = [json.dumps({"id": "1", "choices": [{"index": 0, "delta": {"content": word}}]}) for word in ("one ", "two")]


@asynccontextmanager
async def envoy(
    folder: Path, router: Process, change: Callable[[dict[str, Any]], None] = lambda _: None
) -> AsyncIterator[openai.AsyncOpenAI]:
    """Run Envoy with `router` as its endpoint picker, and yield a client. `change` edits the example configuration."""
    port, config, log = free_port(), yaml.safe_load(EXAMPLE.read_text()), folder / "envoy.log"
    resources = config["static_resources"]
    resources["listeners"][0]["address"]["socket_address"] = {"address": "127.0.0.1", "port_value": port}
    asked = resources["clusters"][0]["load_assignment"]["endpoints"][0]["lb_endpoints"][0]["endpoint"]
    asked["address"]["socket_address"]["port_value"] = int(router.ready["gateway_address"].rpartition(":")[2])
    change(resources)
    (folder / "envoy.yaml").write_text(json.dumps(config))
    flags = ("--disable-hot-restart", "--concurrency", "1", "-l", "warning", "--log-path", str(log))
    process = await asyncio.create_subprocess_exec(str(ENVOY), "-c", str(folder / "envoy.yaml"), *flags)

    async def listens() -> bool:
        assert process.returncode is None, log.read_text()
        with contextlib.suppress(ConnectionRefusedError):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()
            await writer.wait_closed()
            return True
        return False

    try:
        await wait_until_async(listens, 30, "Envoy listens")
        async with openai.AsyncOpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="x") as client:
            yield client
    finally:
        process.terminate()
        await process.wait()


async def ask(client: openai.AsyncOpenAI, messages: list[dict[str, str]] = MESSAGES, **headers: str) -> str:
    """Send a chat request. Return the chosen node and the routing reason, or the HTTP error."""
    create: Any = client.chat.completions.with_raw_response.create
    try:
        raw = await create(model="m", messages=messages, stream=True, extra_headers=headers)
    except openai.APIStatusError as error:
        return f"{error.status_code}: {error.body}"
    said = [event.choices[0].delta.content async for event in raw.parse()]
    assert "".join(said) == "one two"
    return f"{raw.headers['x-kvmesh-node']}: {raw.headers['x-kvmesh-reason']}"


def test_gateway_routes_conversation_to_its_cache_and_fails_over(tmp_path: Path) -> None:
    chain = SPACE.chain(tokens_of({"messages": MESSAGES}))
    count = len(chain)

    async def run() -> None:
        async with StubEngine("a") as at_a, StubEngine("b") as at_b:
            at_a.pieces = at_b.pieces = [*PIECES, "[DONE]"]
            a = cluster.agent("a", flags=["--engine", at_a.url])
            b = cluster.agent("b", join=[a.gossip_address], flags=["--engine", at_b.url])
            flags = ["--port", "0", "--gateway-port", "0", "--max-wait", "60"]
            router = cluster.router("r", join=[a.gossip_address], flags=flags)
            with kvmesh.connect(a.socket) as mesh_a, kvmesh.connect(b.socket) as mesh_b:
                put(mesh_a, SPACE, chain)
                async with envoy(tmp_path, router) as client:
                    for queues, wanted in (
                        ((0, 0), f"a: {count} of {count} chunks cached"),
                        ((100_000, 0), f"b: 0 of {count} chunks cached, {count} to fetch from peers"),
                        ((100_000, 100_000), "429: "),
                        ((0, 100_000), f"a: {count} of {count} chunks cached"),
                        ((100_000, 1_000), "b: "),  # the router has seen b's short queue before a stops
                        ((0, 1_000), "a: "),
                    ):
                        for mesh, queue in zip((mesh_a, mesh_b), queues, strict=True):
                            mesh.tell_load(queue, 100.0, serves={"m": SPACE})
                        once = client.with_options(max_retries=0)
                        await until(once, wanted)
                    await at_a.stop()
                    assert (await ask(client)).startswith("b: ")  # the OpenAI client retries automatically
                    await at_b.stop()
                    await until(client, "503: ")

    async def until(client: openai.AsyncOpenAI, wanted: str) -> None:
        async def seen() -> bool:
            return (await ask(client)).startswith(wanted)

        await wait_until_async(seen, 20, f"the answer is {wanted}")

    with Cluster(tmp_path) as cluster:
        asyncio.run(run())


def test_gateway_handles_large_slow_and_missing_request_bodies(tmp_path: Path) -> None:
    async def slow(part: asyncio.Event) -> AsyncIterator[bytes]:
        yield b'{"model": "m", '
        await part.wait()
        yield b'"prompt": "slow"}'

    async def run() -> None:
        async with StubEngine("a", routes=()) as a:
            flags = ["--port", "0", "--gateway-port", "0", "--backend", f"a={a.url}"]
            async with envoy(tmp_path, cluster.router("r", flags=flags)) as client:
                a.pieces = [*PIECES, "[DONE]"]
                assert (await ask(client, LARGE)).startswith("a: ")
                assert a.asked[-1][1]["messages"] == LARGE
                part = asyncio.Event()
                async with aiohttp.ClientSession() as session:
                    url = str(client.base_url.join("completions"))
                    asking = asyncio.create_task(session.post(url, data=slow(part)))
                    assert (await ask(client)).startswith("a: ")
                    part.set()
                    async with await asking as answer:
                        assert answer.headers["x-kvmesh-node"] == "a"
                assert a.asked[-1][1]["prompt"] == "slow"
                assert [model.id async for model in client.models.list()] == ["m", "a"]

    with Cluster(tmp_path, membership="static") as cluster:
        asyncio.run(run())


def test_request_counts_as_load_until_its_response_ends(tmp_path: Path) -> None:
    async def run() -> None:
        async with StubEngine("a", routes=()) as a:
            a.pieces, a.between = [*PIECES, "[DONE]"], asyncio.Event()
            flags = ["--port", "0", "--gateway-port", "0", "--backend", f"a={a.url}"]
            async with envoy(tmp_path, cluster.router("r", flags=flags)) as client:
                create: Any = client.chat.completions.with_raw_response.create
                begun = [await create(model="m", messages=MESSAGES, stream=True) for _ in range(2)]
                assert [raw.headers["x-kvmesh-reason"][-3:] for raw in begun] == [": 0", ": 1"]
                a.between.set()
                for raw in begun:
                    assert len([event async for event in raw.parse()]) == 2

                async def idle() -> bool:
                    return (await ask(client)).endswith(": 0")

                await wait_until_async(idle, 20, "no request is open")

    with Cluster(tmp_path, membership="static") as cluster:
        asyncio.run(run())


def test_gateway_supports_tls_health_checks_subset_hints_and_buffered_mode(tmp_path: Path) -> None:
    async def run() -> None:
        async with StubEngine("a", routes=()) as a, StubEngine("b", routes=()) as b:
            a.pieces = b.pieces = [*PIECES, "[DONE]"]
            flags = [
                "--port",
                "0",
                "--gateway-port",
                "0",
                "--gateway-tls",
                "--backend",
                f"a={a.url}",
                "--backend",
                f"b={b.url}",
            ]

            def change(resources: dict[str, Any]) -> None:
                filters = resources["listeners"][0]["filter_chains"][0]["filters"][0]["typed_config"]["http_filters"]
                hint = {SUBSET: ["10.0.0.9:1", b.url.removeprefix("http://")]}
                kind = "type.googleapis.com/envoy.extensions"
                space = "envoy.lb.subset_hint"
                picker = filters[0]["typed_config"]
                picker["processing_mode"] = {
                    "request_body_mode": "BUFFERED",
                    "response_body_mode": "FULL_DUPLEX_STREAMED",
                    "response_trailer_mode": "SEND",
                }
                picker["metadata_options"] = {"forwarding_namespaces": {"untyped": [space]}}
                filters.insert(0, {
                    "name": "envoy.filters.http.set_metadata",
                    "typed_config": {
                        "@type": f"{kind}.filters.http.set_metadata.v3.Config",
                        "metadata": [{"metadata_namespace": space, "value": hint}],
                    },
                })  # fmt: skip
                taken = {"metadata_namespace": space, "key": SUBSET}
                filters.insert(1, {
                    "name": "envoy.filters.http.header_to_metadata",
                    "typed_config": {
                        "@type": f"{kind}.filters.http.header_to_metadata.v3.Config",
                        "request_rules": [{"header": SUBSET, "on_header_present": taken}],
                    },
                })  # fmt: skip
                resources["listeners"][0]["per_connection_buffer_limit_bytes"] = 16 * MIB  # Envoy buffers whole bodies
                resources["clusters"][0] |= {
                    "transport_socket": {
                        "name": "tls",
                        "typed_config": {"@type": f"{kind}.transport_sockets.tls.v3.UpstreamTlsContext"},
                    },
                    "health_checks": [{
                        "timeout": "2s", "interval": "0.1s", "unhealthy_threshold": 1, "healthy_threshold": 1,
                        "grpc_health_check": {"service_name": "envoy.service.ext_proc.v3.ExternalProcessor"},
                        "tls_options": {"alpn_protocols": ["h2"]},
                    }],
                    "common_lb_config": {"healthy_panic_threshold": {"value": 0}},
                }  # fmt: skip

            router = cluster.router("r", flags=flags)
            async with envoy(tmp_path, router, change) as client:
                for _ in range(6):
                    assert (await ask(client)).startswith("b: ")
                assert (await ask(client, LARGE)).startswith("b: ")
                assert b.asked[-1][1]["messages"] == LARGE
                once, nowhere = client.with_options(max_retries=0), {SUBSET: "10.0.0.9:1,10.0.0.9:2"}
                assert (await ask(once, **nowhere)).startswith("503: ")

    with Cluster(tmp_path, membership="static") as cluster:
        asyncio.run(run())


@pytest.mark.parametrize("mode", ["FULL_DUPLEX_STREAMED", "BUFFERED"])
def test_gateway_routes_later_turns_by_engine_reported_chunk_keys(tmp_path, mode):
    def with_mode(resources):
        [manager] = resources["listeners"][0]["filter_chains"][0]["filters"]
        modes = manager["typed_config"]["http_filters"][0]["typed_config"]["processing_mode"]
        modes["request_body_mode"] = mode

    async def run():
        agent = cluster.agent("a")
        with kvmesh.connect(agent.socket) as mesh:
            async with CachingEngine("a", mesh) as engine:
                engine.template = lambda *inputs: "It is Tuesday." + plain_template(*inputs)
                engine.pieces = [*PIECES, "[DONE]"]
                router = cluster.router("r", join=[agent.gossip_address], flags=["--port", "0", "--gateway-port", "0"])
                async with envoy(tmp_path, router, with_mode) as client:

                    async def is_tagged():
                        engine.tell_load()
                        await ask(client, next(sessions.chat(next(seeds)))["messages"])
                        return bool(engine.served) and engine.served[-1].is_tagged

                    await wait_until_async(is_tagged, 30, "the picker knows that the engine takes tags")
                    for turn, body in enumerate(sessions.chat()):
                        engine.tell_load()
                        own = (
                            {"extra_body": {"session_id": "own"}}
                            if turn % 2
                            else {"extra_headers": {"x-session-id": "own"}}
                        )
                        raw = await client.chat.completions.with_raw_response.create(**body, **own, stream=True)
                        assert len([event async for event in raw.parse()]) == 2
                        served = engine.served[-1]
                        assert (served.session_id, served.is_tagged) == ("own", True)
                        assert not turn or raw.headers["x-kvmesh-reason"].startswith(f"{served.cached_chunks} of ")
                        await asyncio.sleep(1)  # simulates a tool call

    seeds = itertools.count(1)
    with Cluster(tmp_path) as cluster:
        asyncio.run(run())


def test_example_envoy_config_raises_default_circuit_breaker_limits() -> None:
    for cluster in yaml.safe_load(EXAMPLE.read_text())["static_resources"]["clusters"]:
        (limits,) = cluster["circuit_breakers"]["thresholds"]
        assert min(limits["max_connections"], limits["max_pending_requests"], limits["max_requests"]) >= 100_000
