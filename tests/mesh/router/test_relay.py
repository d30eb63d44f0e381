"""Streams relayed past aiohttp's parser arrive intact, however their HTTP chunks are split or slow the client is."""

import asyncio
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import aiohttp
import pytest

from kvmesh.router.http.response_reader import ResponseReader
from kvmesh.router.http.usage import UsageCorrector
from kvmesh.router.proxy import forwarding, server
from tests.mesh.router.fleet import CHAT, EVENTS, RoutedEngines, event
from tests.support.waiting import wait_until_async

HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
END = b"0\r\n\r\n"
_, OUTPUT, ERROR, _ = map(event, EVENTS[CHAT])


def chunk(data):
    return b"%x\r\n%s\r\n" % (len(data), data)


@asynccontextmanager
async def routed():
    """A proxy, and a function that opens a stream: it returns the client's response and the engine's writer."""
    writers, handlers = asyncio.Queue(), set()

    async def serve(reader, writer):
        handlers.add(asyncio.current_task())
        with suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            while head := (await reader.readuntil(b"\r\n\r\n")).lower():
                await reader.readexactly(int(head.partition(b"content-length: ")[2].partition(b"\r\n")[0] or 0))
                if head.startswith(b"post %s " % CHAT.encode()):
                    writer.write(HEAD + chunk(OUTPUT))
                    writers.put_nowait(writer)
                else:
                    writer.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
        writer.transport.abort()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
        async with RoutedEngines() as fleet:
            url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
            fleet.stubs = [SimpleNamespace(name="a", url=url, reports="")]
            router = await fleet.router()

            async def stream():
                response = await fleet.client.post(router.url + CHAT, json={"model": "m", "stream": True})
                assert await response.content.readexactly(len(OUTPUT)) == OUTPUT
                return response, await writers.get()

            yield router, stream
        for handler in handlers:
            handler.cancel()
        await asyncio.gather(*handlers)


async def in_lockstep(response, engine, events=5):
    for _ in range(events):
        engine.write(chunk(OUTPUT))
        assert await response.content.readexactly(len(OUTPUT)) == OUTPUT


@pytest.fixture
def writes(monkeypatch):
    """What the router has written through aiohttp."""
    written = []
    write = aiohttp.web.StreamResponse.write
    monkeypatch.setattr(
        aiohttp.web.StreamResponse, "write", lambda self, data: written.append(data) or write(self, data)
    )
    return written


@pytest.fixture
def corrects_usage(monkeypatch):
    """Responses are treated as a decode engine's, for a prompt with 16 cached tokens."""

    async def cached_before():
        return 16

    def pass_on(request, begun, *more, pass_on=server.pass_on):
        return pass_on(request, begun._replace(usage=UsageCorrector(cached_before, is_stream=True)), *more)

    monkeypatch.setattr(server, "pass_on", pass_on)


def usage_event(cached):
    return b'data: {"usage":{"prompt_tokens_details":{"cached_tokens":%d}}}\n\n' % cached


@pytest.mark.usefixtures("corrects_usage")
@pytest.mark.parametrize("cut", [0, 3, usage_event(592).index(b"d_tokens")])
def test_disaggregated_events_bypass_aiohttp_except_for_their_usage(writes, cut):
    async def run():
        async with routed() as (_, stream):
            response, engine = await stream()
            await in_lockstep(response, engine, 20)
            assert len(writes) == 2

            engine.write(chunk(OUTPUT + usage_event(592)[:cut]))
            assert await response.content.readexactly(len(OUTPUT)) == OUTPUT
            engine.write(chunk(usage_event(592)[cut:]))
            assert await response.content.readuntil(b"\n\n") == usage_event(16)

            writes.clear()
            await in_lockstep(response, engine)
            assert not writes

            engine.write(chunk(b"data: [DONE]") + END)
            assert await response.read() == b"data: [DONE]"

    asyncio.run(run())


@pytest.mark.parametrize("is_known_protocol", [True, False], ids=["bypass", "fallback"])
def test_relayed_events_bypass_aiohttp_writes_and_error_events_count_as_failures(
    is_known_protocol, writes, monkeypatch
):
    if not is_known_protocol:
        monkeypatch.setattr(forwarding, "asyncio", SimpleNamespace(Protocol=type("Other", (), {})))

    async def run():
        async with routed() as (router, stream):
            response, engine = await stream()
            await in_lockstep(response, engine, 50)
            assert len(writes) == (2 if is_known_protocol else 51)

            engine.write(chunk(ERROR))
            assert await response.content.readexactly(len(ERROR)) == ERROR
            engine.write(END)
            assert await response.read() == b""
            await wait_until_async(lambda: router.engines.all()[0].failures == 1, 10, "the error counts")

    asyncio.run(run())


@pytest.mark.parametrize("is_disaggregated", [False, True])
def test_http_chunks_split_anywhere_arrive_intact_and_connection_is_reused(rng, request, is_disaggregated):
    if is_disaggregated:
        request.getfixturevalue("corrects_usage")

    async def run():
        async with routed() as (_, stream):
            connections = set()
            for _ in range(10):
                response, engine = await stream()
                connections.add(engine)
                await in_lockstep(response, engine)

                # Some payloads look like chunks themselves.
                payloads = rng.choices([OUTPUT, chunk(OUTPUT), END, b"x" * 70_000], [8, 3, 2, 1], k=30)
                for framed in [*map(chunk, payloads), END]:
                    cuts = sorted(rng.choices([0, 1, 3, 4, len(framed) - 2, len(framed) - 1], k=rng.randrange(3)))
                    for start, end in zip([0, *cuts], [*cuts, None], strict=True):
                        engine.write(framed[start:end])
                        await asyncio.sleep(rng.choice([0, 0.001]))
                assert await response.read() == b"".join(payloads)
            assert len(connections) < 5

    asyncio.run(run())


def test_slow_client_applies_backpressure_only_to_its_own_stream():
    async def run():
        async with routed() as (_, stream):
            (slow, flooding), other = await stream(), await stream()
            await in_lockstep(slow, flooding)

            payload, count = OUTPUT * 500, 0
            while flooding.transport.get_write_buffer_size() < 1 << 20:
                flooding.write(chunk(payload))
                await in_lockstep(*other, events=1)
                count += 1
                assert count * len(payload) < 64 << 20, "the router buffers without bound"

            flooding.write(END)
            assert await slow.read() == payload * count
            other[0].close()

    asyncio.run(run())


def test_client_or_engine_disconnect_is_propagated_to_the_other_side():
    async def run():
        async with routed() as (_, stream):
            response, engine = await stream()
            await in_lockstep(response, engine)
            engine.transport.abort()
            with pytest.raises(aiohttp.ClientPayloadError):
                await response.read()

            response, engine = await stream()
            await in_lockstep(response, engine)
            response.close()
            await wait_until_async(engine.is_closing, 10, "the engine's request is cancelled")

    asyncio.run(run())


@pytest.mark.parametrize("cut", range(1, len(ERROR)))
def test_error_event_is_detected_when_split_across_reads(cut):
    reader = ResponseReader(200, {"content-type": "text/event-stream"})
    for data in (OUTPUT, OUTPUT, ERROR[:cut], ERROR[cut:]):
        reader.feed(data)
    assert reader.fault
