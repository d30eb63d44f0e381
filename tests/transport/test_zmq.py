"""Behaviour specific to the ZeroMQ transport: its listening port, its connections and its receiver thread."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import socket
import time
from collections.abc import Iterator

import pytest
import zmq

from kvmesh.base.errors import SettingsError, UnreachableError
from kvmesh.base.units import KIB, MIB
from kvmesh.transport.access import ClusterKeys
from kvmesh.transport.frames import Answer, decode_at_holder, encode
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION, QUIET_HEARTBEAT_TIMEOUT_S
from kvmesh.transport.zmq import connection_pool as zmq_links
from kvmesh.transport.zmq import zmtp
from kvmesh.transport.zmq.assembly import Assembly
from kvmesh.transport.zmq.transport import ZmqTransport, open_zmq
from tests.support.ports import free_port, has_ipv6
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S, Chunks, collect, echo, key, two, wants
from tests.transport.scripted_peers import bulk_links, transport


@pytest.fixture(params=["no key", "key"])
def access(request: pytest.FixtureRequest) -> ClusterKeys | None:
    return ClusterKeys(lambda: (bytes(32),)) if request.param == "key" else None


# --- the port ----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "example.org", ""])
def test_listening_on_a_non_loopback_address_requires_a_cluster_key(host: str) -> None:
    with pytest.raises(SettingsError, match="cannot listen on"):
        asyncio.run(open_zmq(host, 0, None, echo))


def test_error_names_the_port_in_use() -> None:
    async def main() -> None:
        first = await open_zmq("127.0.0.1", port := free_port(), None, echo)
        with pytest.raises(SettingsError, match=f"port {port} on 127.0.0.1 is in use"):
            await open_zmq("127.0.0.1", port, None, echo)
        await first.close()
        again = await open_zmq("localhost", port, None, echo)  # closing has freed the port
        assert again.address == f"127.0.0.1:{port}"
        await again.close()

    asyncio.run(main())


def test_error_names_an_invalid_port() -> None:
    with pytest.raises(SettingsError, match="port 70000"):
        asyncio.run(open_zmq("127.0.0.1", 70000, None, echo))


@pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")
def test_calls_and_reads_work_over_ipv6() -> None:
    async def main() -> None:
        source = Chunks.filled(2, 300 * KIB)
        holder = await open_zmq("::1", 0, source, echo)
        assert holder.address.startswith("[::1]:")
        async with transport() as reader:
            assert await reader.call(holder.address, b"6", timeout_s=LONG_S) == b"6"
            assert len(await collect(reader.read(holder.address, wants([0, 1], 300 * KIB), deadline_s=LONG_S))) == 2
        await holder.close()

    asyncio.run(main())


@pytest.mark.parametrize("address", ["", "nowhere", "127.0.0.1", "127.0.0.1:99999", "[::1]", "a b:1", "h:1;h:2"])
def test_invalid_peer_address_fails_calls_and_reads(address: str) -> None:
    async def main() -> None:
        async with transport() as node:
            with pytest.raises(UnreachableError, match=r"address|cannot connect"):
                await node.call(address, b"", timeout_s=LONG_S)
            assert await collect(node.read(address, wants([0], 1), deadline_s=1000)) == {}

    asyncio.run(main())


# --- connections -------------------------------------------------------------------------------------------------
@contextlib.contextmanager
def mute() -> Iterator[str]:
    """A listener whose connections the kernel accepts, but which never sends a ZeroMQ greeting."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


@contextlib.contextmanager
def full() -> Iterator[str]:
    """A listener whose queue is full: a further connection gets no answer from the kernel."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(server.getsockname()))
        yield f"127.0.0.1:{server.getsockname()[1]}"


@pytest.mark.parametrize(
    ("peer", "module", "timeout"), [(full, zmq_links, "CONNECT_TIMEOUT_S"), (mute, zmtp, "HANDSHAKE_TIMEOUT_S")]
)
def test_peer_is_unreachable_if_connect_or_handshake_times_out(access, monkeypatch, peer, module, timeout) -> None:
    monkeypatch.setattr(module, timeout, 0.05)

    async def main() -> None:
        with peer() as address:
            async with transport(access=access) as node:
                with pytest.raises(UnreachableError, match="nothing answers"):
                    await node.call(address, b"", timeout_s=1000)
                assert await collect(node.read(address, wants([0], 1), deadline_s=1000)) == {}
                assert node.stats().peers_lost == 1

    asyncio.run(main())


def test_call_reconnects_if_the_idle_connection_is_near_its_heartbeat_timeout(access) -> None:
    """An occasional caller does not run its event loop between calls, so it does not answer heartbeats."""

    async def main() -> None:
        async with transport(access=access) as caller, transport(access=access) as peer:
            await caller.call(peer.address, b"", timeout_s=LONG_S)
            (link,) = caller._caller._pool
            await caller.call(peer.address, b"", timeout_s=LONG_S)
            assert list(caller._caller._pool) == [link]
            link.zmtp.received_s -= QUIET_HEARTBEAT_TIMEOUT_S - 1
            assert await caller.call(peer.address, b"again", timeout_s=LONG_S) == b"again"
            assert link.closed

    asyncio.run(main())


def test_output_of_a_closed_connection_is_dropped(access) -> None:
    """A connection may be closed between the queueing of a message and its flush."""

    async def main() -> None:
        async with transport(access=access) as caller, transport(access=access) as peer:
            await caller.call(peer.address, b"", timeout_s=LONG_S)
            pool = caller._caller._pool
            (link,) = pool
            assert link.zmtp.send(b"late")
            pool.close(link)

            pool.flush(link)
            assert await caller.call(peer.address, b"again", timeout_s=LONG_S) == b"again"

    asyncio.run(main())


def test_response_that_arrives_while_the_event_loop_is_blocked_does_not_time_out() -> None:
    def serve(peer: zmq.Socket[bytes], rest_s: float = 0.0) -> None:
        identity, header, request = peer.recv_multipart()
        message, _ = decode_at_holder([header, request])
        peer.send_multipart([identity, encode(Answer(MESH_PROTOCOL_VERSION, message.id)), request])
        time.sleep(rest_s)

    async def main() -> None:
        with zmq.Context() as context, context.socket(zmq.ROUTER) as peer:
            address = f"127.0.0.1:{peer.bind_to_random_port('tcp://127.0.0.1')}"
            async with transport() as caller:
                first = asyncio.create_task(caller.call(address, b"first", timeout_s=LONG_S))
                await asyncio.to_thread(serve, peer)
                assert await first == b"first"
                second = asyncio.create_task(caller.call(address, b"second", timeout_s=0.01))
                await asyncio.sleep(0)
                serve(peer, 0.05)  # blocks the loop, which then sees the response and the timeout together
                assert await second == b"second"

    asyncio.run(main())


@pytest.mark.usefixtures("receiver")
def test_idle_connections_are_closed_and_opened_again(access, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_links, "LINK_IDLE_S", 0.02)
    monkeypatch.setattr(zmq_links, "TICK_S", 0.01)

    async def main() -> None:
        source = Chunks.filled(1, 10)
        async with transport(source, access) as holder, transport(access=access) as reader:
            for _ in range(2):
                assert await reader.call(holder.address, b"x", timeout_s=LONG_S) == b"x"
                assert len(await collect(reader.read(holder.address, wants([0], 10), deadline_s=LONG_S))) == 1
                await wait_until_async(
                    lambda: not list(reader._caller._pool), LONG_S, "the control connection is closed"
                )
                await wait_until_async(lambda: not bulk_links(reader), LONG_S, "the bulk connection is closed")
            assert reader.stats().peers_lost == 0

    asyncio.run(main())


@pytest.mark.usefixtures("one_lane")
def test_concurrent_reads_spread_over_a_bounded_number_of_connections(access) -> None:
    async def main() -> None:
        source = Chunks.filled(8, MIB)
        async with transport(source, access) as holder, transport(access=access) as reader:
            reads = [collect(reader.read(holder.address, wants(range(8), MIB), deadline_s=LONG_S)) for _ in range(5)]
            assert [len(landings) for landings in await asyncio.gather(*reads)] == [8] * 5
            assert len(bulk_links(reader)) == 2

    asyncio.run(main())


def test_internal_receiver_error_fails_reads_but_calls_keep_working(
    receiver: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise ZeroDivisionError

    async def main() -> None:
        source = Chunks.filled(1, 10)
        async with two("zmq", source) as (holder, reader):
            monkeypatch.setattr(Assembly, "announce", fail)
            assert await collect(reader.read(holder.address, wants([0], 10), deadline_s=1000)) == {}
            assert await collect(reader.read(holder.address, wants([0], 10), deadline_s=1000)) == {}
            assert await reader.call(holder.address, b"calls go on", timeout_s=LONG_S) == b"calls go on"

    asyncio.run(main())
    assert (
        "the data plane thread failed" if receiver == "thread" else "internal error: closing a connection"
    ) in caplog.text
    caplog.clear()  # the logged tracebacks keep buffers alive


def test_opening_and_closing_leaks_nothing() -> None:
    """Checks for leaked transport objects. The leak detector checks for leaked threads, descriptors and contexts."""

    def transports() -> list[ZmqTransport]:
        gc.collect()
        return [thing for thing in gc.get_objects() if type(thing) is ZmqTransport]

    before = transports()  # left over from other tests

    async def main() -> None:
        for _ in range(5):
            source = Chunks.filled(4, MIB)
            async with transport(source) as holder, transport() as reader:
                await reader.call(holder.address, b"", timeout_s=LONG_S)
                reading = reader.read(holder.address, wants(range(4), MIB), deadline_s=LONG_S)
                await reading.__anext__()
                await reading.close()

    asyncio.run(main())
    assert all(instance in before for instance in transports())


def test_close_returns_promptly_during_a_read(access) -> None:
    async def main() -> None:
        source = Chunks.filled(60, MIB)
        async with transport(source, access) as holder:
            reader = await open_zmq("127.0.0.1", 0, None, echo, access=access)
            reading = reader.read(holder.address, wants(range(60), MIB), deadline_s=LONG_S)
            await reading.__anext__()
            began = time.monotonic()
            await reader.close()
            assert time.monotonic() - began < LONG_S / 4
            assert key(0) in source.held

    asyncio.run(main())
