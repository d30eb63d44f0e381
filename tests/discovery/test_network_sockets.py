"""The gossip network over UDP and TCP sockets: it keeps running after socket errors."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from kvmesh.discovery.gossip.network import sockets as sockets_module
from kvmesh.discovery.gossip.network.addresses import endpoint_of, sockaddr_of
from kvmesh.discovery.gossip.network.network import GossipNetwork
from kvmesh.discovery.gossip.network.opening import open_network
from kvmesh.discovery.gossip.network.sockets import PACKETS_PER_TURN, SocketCarrier
from kvmesh.discovery.gossip.swim.events import (
    PacketReceived,
    PushPullAnswered,
    ResolveSeed,
    SeedResolved,
    SendPacket,
    SendStreamPing,
    StreamPingAnswered,
)
from kvmesh.discovery.gossip.wire.messages import Ack, Endpoint, Ping
from kvmesh.discovery.limits import STREAM_BACKLOG
from tests.discovery.network_support import WAIT_S, RecordingNetwork, state_of
from tests.support.ports import free_port, has_ipv6
from tests.support.waiting import wait_until_async


class FaultySocket(socket.socket):
    """A real socket that raises the error numbers in `errors` before it works normally."""

    errors: list[int]

    def _moan(self) -> None:
        if self.errors:
            number = self.errors.pop(0)
            raise OSError(number, os.strerror(number))

    def sendto(self, *arguments: Any) -> int:
        self._moan()
        return super().sendto(*arguments)

    def recvfrom(self, *arguments: Any) -> tuple[bytes, Any]:
        self._moan()
        return super().recvfrom(*arguments)

    def accept(self) -> tuple[socket.socket, Any]:
        self._moan()
        return super().accept()


def faulty_network() -> tuple[RecordingNetwork, FaultySocket, FaultySocket]:
    """Return a network on loopback, and its UDP and TCP sockets, into which errors can be injected."""
    udp, tcp = FaultySocket(socket.AF_INET, socket.SOCK_DGRAM), FaultySocket(socket.AF_INET, socket.SOCK_STREAM)
    udp.errors, tcp.errors = [], []
    udp.bind(("127.0.0.1", 0))
    tcp.bind(("127.0.0.1", 0))
    tcp.listen(STREAM_BACKLOG)
    network = GossipNetwork(SocketCarrier(udp, tcp), name="a", endpoint=endpoint_of(udp.getsockname()))
    return RecordingNetwork(network, state_of("a")), udp, tcp


def run(scene: Callable[[], Awaitable[None]]) -> None:
    async def play() -> None:
        await scene()

    asyncio.run(play())


SENDING = {
    errno.EAGAIN: "send_buffer_full",
    errno.EINTR: "send_buffer_full",
    errno.ENOBUFS: "send_buffer_full",
    errno.ENETUNREACH: "unreachable",
    errno.EHOSTUNREACH: "unreachable",
    errno.ENETDOWN: "unreachable",
    errno.ECONNREFUSED: "refused_by_host",
    errno.EMSGSIZE: "send_errors",
    errno.EPERM: "send_errors",
    errno.EINVAL: "send_errors",
}


def test_send_errors_are_counted_by_cause_and_sending_continues() -> None:
    async def scene() -> None:
        a, udp, _ = faulty_network()
        a.start()
        for number, counter in SENDING.items():
            before = getattr(a.network.counters, counter)
            udp.errors[:] = [number]
            a.do(SendPacket(a.endpoint, (Ack(1),)))
            assert getattr(a.network.counters, counter) == before + 1
        assert a.network.counters.packets_sent == 0
        a.do(SendPacket(a.endpoint, (Ack(1),)))
        await a.hears(PacketReceived)
        assert a.network.counters.packets_sent == 1
        await a.network.close()

    run(scene)


def test_receive_errors_do_not_stop_reader_or_lose_packets() -> None:
    async def scene() -> None:
        a, udp, _ = faulty_network()
        a.start()
        udp.errors[:] = [errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENOMEM, errno.EINTR, errno.ECONNREFUSED]
        socket.socket.sendto(udp, b"\x02\x81\xa5SeqNo\x07", udp.getsockname())
        assert (await a.hears(PacketReceived))[0].messages == (Ack(7),)
        counters = a.network.counters
        assert (counters.refused_by_host, counters.unreachable, counters.receive_errors) == (2, 1, 1)
        await a.network.close()

    run(scene)


def test_icmp_error_on_connected_socket_is_counted() -> None:
    async def scene() -> None:
        a, udp, _ = faulty_network()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as gone:
            gone.bind(("127.0.0.1", free_port()))
            udp.connect(gone.getsockname())  # Linux reports ICMP errors only to connected UDP sockets by default
            target = endpoint_of(gone.getsockname())
        a.start()
        a.do(SendPacket(target, (Ack(1),)))
        await wait_until_async(lambda: a.network.counters.refused_by_host, WAIT_S, "the host said so")
        a.do(SendPacket(target, (Ack(1),)))
        await wait_until_async(lambda: a.network.counters.refused_by_host == 2, WAIT_S, "the host said so again")
        await a.network.close()

    run(scene)


def test_packet_burst_is_read_in_bounded_batches() -> None:
    async def scene() -> None:
        a, _, _ = faulty_network()
        a.network.start(lambda event: a.events.append(event))
        burst = 2 * PACKETS_PER_TURN + 1
        for number in range(burst):
            a.do(SendPacket(a.endpoint, (Ack(number),)))
        seen: list[int] = []
        while len(a.events) < burst:
            await asyncio.sleep(0)
            seen.append(len(a.events))
        assert max(after - before for before, after in zip([0, *seen], seen, strict=False)) == PACKETS_PER_TURN
        await a.network.close()

    run(scene)


def test_accept_pauses_and_resumes_when_out_of_file_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets_module, "ACCEPT_RETRY_S", 0.01)

    async def scene() -> None:
        a, udp, tcp = faulty_network()
        a.start()
        tcp.errors[:] = [errno.EMFILE, errno.ENFILE, errno.ECONNABORTED, errno.ENOBUFS]
        target = Endpoint(a.endpoint.ip, tcp.getsockname()[1])
        a.do(SendStreamPing(1, target, Ping(1, "a"), WAIT_S))
        await a.hears(StreamPingAnswered)
        assert a.network.counters.receive_errors == 3
        assert udp.errors == []
        tcp.errors[:] = [errno.EMFILE]
        a.do(SendStreamPing(2, target, Ping(2, "a"), WAIT_S))
        await wait_until_async(lambda: not tcp.errors, WAIT_S, "accepting failed")
        await a.network.close()  # close while accepting is paused

    run(scene)


@pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")
def test_dual_stack_socket_reports_ipv4_peers_with_four_byte_addresses() -> None:
    async def scene() -> None:
        both = RecordingNetwork(await open_network("::", 0, name="both", advertise="127.0.0.1"), state_of("both"))
        v4 = RecordingNetwork(await open_network("127.0.0.1", 0, name="v4"), state_of("v4"))
        v6 = RecordingNetwork(await open_network("::1", 0, name="v6"), state_of("v6"))
        for recorder in (both, v4, v6):
            recorder.start()
        assert both.endpoint.ip == b"\x7f\0\0\1"
        port = both.endpoint.port
        for recorder, ip in ((v4, b"\x7f\0\0\1"), (v6, bytes(15) + b"\1")):
            recorder.do(SendPacket(Endpoint(ip, port), (Ack(1),)))
            (came,) = await both.hears(PacketReceived)
            assert came.source == recorder.endpoint
            both.do(SendPacket(came.source, (Ack(2),)))
            await recorder.hears(PacketReceived)
            both.do(SendStreamPing(1, came.source, Ping(1, ""), WAIT_S))
            await both.hears(StreamPingAnswered)
            both.events.clear()
        v4.do(SendPacket(v6.endpoint, (Ack(1),)))
        assert v4.network.counters.unreachable == 1
        v4.do(ResolveSeed("[::1]:7000"))
        assert (await v4.hears(SeedResolved))[0].error == "it has no address that this node's --bind can reach"
        v6.do(ResolveSeed("[::1]:7000"))
        assert (await v6.hears(SeedResolved))[0].endpoints == (Endpoint(bytes(15) + b"\1", 7000),)
        for recorder in (both, v4, v6):
            await recorder.network.close()

    run(scene)


@pytest.mark.parametrize(
    ("address", "endpoint"),
    [
        (("10.1.2.3", 7), Endpoint(b"\x0a\1\2\3", 7)),
        (("::ffff:10.1.2.3", 7, 0, 0), Endpoint(b"\x0a\1\2\3", 7)),
        (("fe80::1%eth0", 7, 0, 2), Endpoint(b"\xfe\x80" + bytes(13) + b"\1", 7)),
        (("::1", 7, 0, 0), Endpoint(bytes(15) + b"\1", 7)),
    ],
)
def test_socket_addresses_round_trip_through_endpoints(address: Any, endpoint: Endpoint) -> None:
    assert endpoint_of(address) == endpoint
    is_v6 = len(endpoint.ip) == 16
    assert endpoint_of(sockaddr_of(endpoint, is_v6=True)) == endpoint
    if is_v6:
        with pytest.raises(OSError, match="IPv6"):
            sockaddr_of(endpoint, is_v6=False)
    else:
        assert sockaddr_of(endpoint, is_v6=False) == ("10.1.2.3", 7)
        assert sockaddr_of(Endpoint(bytes(10) + b"\xff\xff" + endpoint.ip, 7), is_v6=False) == ("10.1.2.3", 7)


def test_seed_lookup_deduplicates_and_survives_hanging_dns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asked: list[str] = []
    release = threading.Event()

    def getaddrinfo(host: str, port: int, **_: Any) -> list[Any]:
        asked.append(host)
        if host == "slow":
            release.wait(WAIT_S)
        if host == "broken":
            raise UnicodeError("label too long")
        four = [(socket.AF_INET, 0, 0, "", (f"10.0.0.{number}", port)) for number in (1, 2, 1)]
        return [*four, (socket.AF_INET6, 0, 0, "", ("::5", port, 0, 0))]

    monkeypatch.setattr("kvmesh.discovery.gossip.network.network.RESOLVE_TIMEOUT_S", 0.03)

    async def scene() -> None:
        a, _, _ = faulty_network()
        a.start()
        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        a.do(ResolveSeed("slow:7"))
        (late,) = await a.hears(SeedResolved)
        assert late.error == "the DNS lookup timed out after 0.03 s"
        a.do(ResolveSeed("slow:7"))
        await a.hears(SeedResolved, 2)
        assert asked == ["slow"]  # no second lookup starts while the first hangs
        monkeypatch.setattr("kvmesh.discovery.gossip.network.network.RESOLVE_TIMEOUT_S", WAIT_S)
        a.events.clear()
        a.do(ResolveSeed("quick:7"))
        found = (Endpoint(b"\x0a\0\0\1", 7), Endpoint(b"\x0a\0\0\2", 7))
        assert await a.hears(SeedResolved) == [SeedResolved("quick:7", found)]
        a.events.clear()
        a.do(ResolveSeed("broken:7"))
        assert (await a.hears(SeedResolved))[0].error == "it is not HOST:PORT: label too long"
        a.events.clear()
        release.set()
        a.do(ResolveSeed("slow:7"))
        assert (await a.hears(SeedResolved))[0].endpoints == found
        release.clear()
        a.do(ResolveSeed("slow:8"))
        await asyncio.sleep(0)
        await a.network.close()

    run(scene)
    release.set()  # the lookup finishes after the event loop has closed


def test_closing_network_closes_its_streams() -> None:
    async def scene() -> None:
        a, _, tcp = faulty_network()
        a.start()
        a.on_pulled = lambda _: None
        with socket.create_connection(tcp.getsockname()) as waits, socket.create_connection(tcp.getsockname()) as says:
            says.sendall(b"\x06")
            await wait_until_async(lambda: a.network.counters.streams_served == 2, WAIT_S, "both are served")
            late = socket.create_connection(tcp.getsockname())  # connects just as the network closes
            await a.network.close()
            late.close()
            waits.settimeout(WAIT_S)
            assert waits.recv(1) == b""
            says.settimeout(WAIT_S)
            assert says.recv(1) == b""
        assert a.told(PushPullAnswered) == []

    run(scene)
