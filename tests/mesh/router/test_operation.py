"""Operating a router: metrics, the access log, draining, and limits on request size and memory."""

import asyncio
import json
import logging
import re
import ssl
import urllib.error
import urllib.request
from pathlib import Path

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvmesh.node.scoring import prompt
from kvmesh.node.web import metrics
from kvmesh.router import statistics
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.http.refusal import error_text
from kvmesh.router.requests import bodies
from tests.mesh.router.standalone import ASKED, CHAT, router
from tests.support.cluster import Cluster
from tests.support.engine import StubEngine
from tests.support.ports import free_port
from tests.support.virtual_time import VirtualClock
from tests.support.waiting import wait_until_async

DOCS = Path(__file__).parents[3] / "docs"


async def scrape(session, port):
    async with session.get(f"http://127.0.0.1:{port}/metrics") as answer:
        samples = [
            sample for family in text_string_to_metric_families(await answer.text()) for sample in family.samples
        ]
    return {
        (
            sample.name.removeprefix("kvmesh_router_"),
            *(value for name, value in sorted(sample.labels.items()) if name != "engine"),
        ): sample.value
        for sample in samples
    }


def test_metrics_count_requests_decisions_and_engines():
    async def scene():
        port = free_port()
        async with (
            StubEngine("a") as a,
            StubEngine("b") as b,
            router(f"a={a.url}", f"b={b.url}", http_port=port) as url,
            aiohttp.ClientSession() as session,
        ):

            async def ask(**more):
                async with session.post(url + CHAT, json=ASKED | more) as answer:
                    await answer.read()

            await wait_until_async(lambda: a.asked and b.asked, 10, "the router knows their models")
            await asyncio.sleep(0.05)
            await ask(model="a")
            await ask(model="a", stream=False)
            b.status = 400
            await ask(model="b")
            b.status = 503
            while not (await scrape(session, port))["retries_total",]:
                await ask()
            seen = await scrape(session, port)
            good = seen["requests_total", "a", "200"]
            assert (seen["requests_total", "b", "400"], seen["retries_total",], seen["engines", "up"]) == (1, 1, 2)
            assert (seen["duration_seconds_count",], seen["ttft_seconds_bucket", "+Inf"]) == (good, good - 1)
            assert seen["decisions_total", "load_only"] == seen["fallbacks_total", "no_agent"] == good + 2
            assert (seen["open_requests", "a"], seen["body_bytes",]) == (0, 0)
            await a.stop()
            await b.stop()
            await ask()
            seen = await scrape(session, port)
            assert (seen["requests_total", "", "503"], seen["engines", "up"], seen["engine_up", "a"]) == (1, 0, 0)

    asyncio.run(scene())


def test_docs_list_all_router_metrics_and_fallback_causes():
    stats = {"epoch": 0, "router": statistics.Statistics().document(EnginePool(None, [("a", "u")]), 0)}
    stats["router"]["models"] = {
        "m": {"statuses": {"200": 1}, "ttft": statistics.Histogram(statistics.BUCKETS_S).document()}
    }
    stats["router"]["prompts_read_by"] = {"history": 1}
    stats["router"]["expected_wait_s"] = {"m": 0.0}
    stats["router"]["breaks"] = [{"model": "m", "cause": "tools_changed", "requests": 1, "lost_tokens": 1}]
    names = re.findall(r"^# TYPE (kvmesh_router\w+)", metrics.exposition_text(stats, {}, "")[0].decode(), re.MULTILINE)
    manual = (DOCS / "metrics.md").read_text()
    assert sorted(re.findall(r"^\| `(kvmesh_router\w+)", manual, re.MULTILINE)) == sorted(names)
    assert [name for name in (*statistics.FALLBACKS, *statistics.DECISIONS) if name not in manual] == []


def test_access_log_line_contains_no_prompt_api_key_or_control_characters(caplog):
    async def scene():
        async with StubEngine() as a, router(f"a={a.url}", access_log=True) as url, aiohttp.ClientSession() as session:
            asked = {"model": "m\x1b]0;x\n" + "y" * 1000, "prompt": "secret", "stream": True}
            headers = {"Authorization": "Bearer secret", "X-Request-Id": "id-4711"}
            async with session.post(f"{url}/v1/completions?key=secret", json=asked, headers=headers) as answer:
                await answer.read()

    try:
        asyncio.run(scene())
    finally:
        statistics.access_log.setLevel(logging.NOTSET)
    [line] = [record.getMessage() for record in caplog.records if record.name == "kvmesh.router.access"]
    assert all(part in line for part in ("path='/v1/completions' status=200", "ttft_s=", "node='a'", "'id-4711'"))
    assert (line.isprintable(), "secret" in line, len(line) < 600) == (True, False, True)


@pytest.mark.cluster
@pytest.mark.slow  # starts a process
def test_draining_router_fails_readiness_and_lets_open_streams_finish(tmp_path):
    def readyz(process):
        try:
            with urllib.request.urlopen(f"http://{process.ready['http_address']}/readyz") as answer:
                return answer.status
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    async def scene(cluster):
        async with StubEngine() as a, aiohttp.ClientSession() as session:
            a.between, flags = asyncio.Event(), ["--port", "0", "--http-port", "0", "--backend", f"a={a.url}"]
            process = await asyncio.to_thread(cluster.router, "r", flags=flags)
            async with session.post(f"http://{process.ready['proxy_address']}{CHAT}", json=ASKED) as answer:
                assert readyz(process) == 200
                stopping = asyncio.create_task(asyncio.to_thread(process.stop))
                await wait_until_async(lambda: readyz(process) == 503, 10, "it is not ready")
                a.between.set()
                assert (await answer.read()).endswith(b"two\n\n")
            await stopping

    with Cluster(tmp_path) as cluster:
        asyncio.run(scene(cluster))


async def begin(url, length, *lines):
    reader, writer = await asyncio.open_connection(*url.removeprefix("http://").split(":"))
    writer.write(
        "\r\n".join((f"POST {CHAT} HTTP/1.1", "Host: x", f"Content-Length: {length}", *lines, "", "")).encode()
    )
    return reader, writer


async def head(reader):
    return (await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 10)).decode()


@pytest.mark.parametrize("lines", [(), ("Expect: 100-continue",)], ids=["plain", "expect"])
def test_oversized_content_length_gets_413_before_the_body_is_sent(lines):
    async def scene():
        async with StubEngine() as a, router(f"a={a.url}") as url:
            reader, writer = await begin(url, 1 << 30, *lines)
            assert (await head(reader)).startswith("HTTP/1.1 413")
            writer.close()

    asyncio.run(scene())


def test_body_memory_is_bounded_and_silent_client_times_out():
    async def scene():
        async with StubEngine() as a, router(f"a={a.url}", body_memory_bytes=1000) as url:
            connections = [await begin(url, 700) for _ in range(3)]
            for _, writer in connections[:2]:
                writer.write(bytes(600))

            heads = [asyncio.ensure_future(head(reader)) for reader, _ in connections[:2]]
            [refused], [holding] = await asyncio.wait(heads, return_when=asyncio.FIRST_COMPLETED)
            assert re.match(r"HTTP/1.1 503.*Retry-After: 1", refused.result(), re.DOTALL)

            holding.cancel()  # its own timeout must not see the jump
            await asyncio.wait([holding])
            clock.jump(bodies.SILENCE_S_MAX)
            assert (await head(connections[heads.index(holding)][0])).startswith("HTTP/1.1 408")

            connections.append(await begin(url, 700, "Expect: 100-continue"))
            assert (await head(connections[-1][0])).startswith("HTTP/1.1 100")
            connections[-1][1].write(bytes(700))
            assert (await head(connections[-1][0])).startswith("HTTP/1.1 200")
            for _, writer in connections:
                writer.close()

    with VirtualClock() as clock:
        asyncio.run(scene())


def test_large_request_bodies_cannot_exhaust_the_memory_for_small_ones():
    memory = bodies.BodyMemory()
    large = [bodies.Body(memory).grow(120 << 20) for _ in range(3)]
    assert [response and response.status for response in large] == [None, None, 503]
    assert bodies.Body(memory).grow(1 << 20) is None


def test_namespace_of_a_long_salt_is_not_cached():
    from kvmesh.keys.descriptions import namespace_to_json
    from tests.support.chunks import SPACE

    description, tokens = namespace_to_json(SPACE).decode(), [1] * SPACE.chunk_tokens
    prompt._space_of.cache_clear()
    assert prompt.prompt_of(prompt.InferenceRequest("m", "s" * 1000, tokens), description, len(tokens)).keys
    assert not prompt._space_of.cache_info().currsize


@pytest.mark.parametrize("field", ["messages", "kv_transfer_params", "tools", "metadata"])
@pytest.mark.parametrize("depth", [300, 900, 5000])
def test_deeply_nested_json_is_forwarded_to_the_engine(field, depth, caplog):
    async def scene():
        async with StubEngine(routes=()) as a, router(f"a={a.url}") as url, aiohttp.ClientSession() as session:
            deep = '[{"role": "user", "content": [{"order": "any", "x": ' + "[" * depth + "]" * depth + "}]}]"
            async with session.post(url + CHAT, data=f' {{"{field}": {deep}}}') as answer:  # the stub skips the space
                assert answer.status == 200

    asyncio.run(scene())
    assert "Error" not in caplog.text


def test_order_header_is_omitted_for_very_many_documents():
    async def scene():
        parts = [{"type": "text", "text": f"passage {number}", "order": "any"} for number in range(2000)]
        async with (
            StubEngine() as a,
            router(f"a={a.url}") as url,
            aiohttp.ClientSession() as session,
            session.post(url + CHAT, json={"messages": [{"role": "user", "content": parts}]}) as answer,
        ):
            assert (answer.status, "x-kvmesh-order" in answer.headers) == (200, False)
            assert '"order"' not in json.dumps(a.asked[-1][1])

    asyncio.run(scene())


def test_tls_failures_are_reported_as_tls_errors(caplog):
    async def scene():
        async with (
            StubEngine() as a,
            router(f"a={a.url.replace('http', 'https')}") as url,
            aiohttp.ClientSession() as session,
            session.post(url + CHAT, json=ASKED) as answer,
        ):
            assert (answer.status, "the TLS handshake failed" in caplog.text) == (503, True)

    asyncio.run(scene())
    untrusted = aiohttp.ClientConnectorCertificateError(None, ssl.SSLCertVerificationError(1, "self-signed"))
    assert re.search("certificate is not trusted.*self-signed.*SSL_CERT_FILE", error_text(untrusted))
