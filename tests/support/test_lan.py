"""Fault injection in the in-memory network for gossip tests: stopped and stalled hosts, partitions and packet loss."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from kvmesh.base.errors import SettingsError
from kvmesh.discovery.gossip.swim.events import (
    PacketReceived,
    PushPullAnswered,
    ResolveSeed,
    SeedResolved,
    SendPacket,
    SendStreamPing,
    SendUserMessage,
    StartPushPull,
    StreamFailed,
    StreamPingAnswered,
    UserMessageReceived,
)
from kvmesh.discovery.gossip.wire.messages import Ack, Endpoint, Ping
from tests.discovery.network_support import WAIT_S, NetworkFactory, RecordingNetwork, play, state_of
from tests.support import lan as lan_module
from tests.support.lan import Lan

Scene = Callable[[NetworkFactory, Lan, RecordingNetwork, RecordingNetwork], Awaitable[None]]


def run(scene: Scene) -> None:
    async def at(here: NetworkFactory) -> None:
        assert here.lan is not None
        await scene(here, here.lan, await here.open("a"), await here.open("b"))

    play("memory", at)


async def turns(count: int = 20) -> None:
    """Run enough loop iterations for all pending deliveries."""
    for _ in range(count):
        await asyncio.sleep(0)


def numbers(side: RecordingNetwork) -> list[int]:
    return [message.seq for came in side.told(PacketReceived) for message in came.messages if isinstance(message, Ack)]


def test_stalled_host_traffic_is_queued_in_order() -> None:
    async def scene(here: NetworkFactory, lan: Lan, a: RecordingNetwork, b: RecordingNetwork) -> None:
        lan.stall("b")
        for number in range(3):
            a.do(SendPacket(b.endpoint, (Ack(number),)))
            b.do(SendPacket(a.endpoint, (Ack(number),)))
        a.do(SendStreamPing(1, b.endpoint, Ping(1, "b"), WAIT_S))
        b.do(SendStreamPing(2, a.endpoint, Ping(2, "a"), WAIT_S))
        await turns()
        assert a.events == b.events == []
        lan.resume("b")
        await a.hears(StreamPingAnswered)
        await b.hears(StreamPingAnswered)
        assert numbers(a) == numbers(b) == [0, 1, 2]

    run(scene)


def test_stalled_host_buffers_no_more_than_a_kernel_would(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lan_module, "PACKETS_HELD_MAX", 2)

    async def scene(here: NetworkFactory, lan: Lan, a: RecordingNetwork, b: RecordingNetwork) -> None:
        lan.stall("b")
        for number in range(5):
            a.do(SendPacket(b.endpoint, (Ack(number),)))
            b.do(SendPacket(a.endpoint, (Ack(number),)))
        await turns()
        lan.resume("b")
        await turns()
        assert numbers(a) == numbers(b) == [0, 1]

    run(scene)


def test_partition_drops_packets_and_stalls_streams() -> None:
    async def scene(here: NetworkFactory, lan: Lan, a: RecordingNetwork, b: RecordingNetwork) -> None:
        c = await here.open("c")
        b.on_pulled = lambda _: lan.cut("a", "b")  # cut during the push/pull, so that no response arrives
        a.do(StartPushPull(1, b.endpoint, state_of("a", 1000, bytes(300)), 0.05))
        await a.hears(StreamFailed)
        lan.cut("a", "b")  # on a busy machine, the push/pull may time out before `on_pulled` runs
        a.do(SendPacket(b.endpoint, (Ack(1),)))
        a.do(SendStreamPing(2, b.endpoint, Ping(1, "b"), WAIT_S))
        c.do(SendPacket(b.endpoint, (Ack(2),)))
        await b.hears(PacketReceived)
        assert numbers(b) == [2]
        assert a.told(StreamPingAnswered) == []
        lan.heal("a", "b")
        await a.hears(StreamPingAnswered)

    run(scene)


def test_stopped_host_closes_streams_and_can_reopen() -> None:
    async def scene(here: NetworkFactory, lan: Lan, a: RecordingNetwork, b: RecordingNetwork) -> None:
        b.on_pulled = lambda _: None
        a.do(StartPushPull(1, b.endpoint, a.state, WAIT_S))
        lan.stall("c")
        await turns()
        await lan.stop("b")
        a.do(SendStreamPing(2, b.endpoint, Ping(1, "b"), WAIT_S))
        reasons = {failed.number: failed.reason for failed in await a.hears(StreamFailed, 2)}
        assert reasons == {
            1: "10.0.0.2:7951: the stream was closed without a response",
            2: "10.0.0.2:7951: Connection refused",
        }
        again = await here.open("b")
        assert again.endpoint == b.endpoint
        a.do(StartPushPull(3, again.endpoint, a.state, WAIT_S))
        await a.hears(PushPullAnswered)

    run(scene)


def test_stopping_stalled_host_refuses_pending_connections() -> None:
    async def scene(here: NetworkFactory, lan: Lan, a: RecordingNetwork, b: RecordingNetwork) -> None:
        lan.stall("b")
        a.do(SendStreamPing(1, b.endpoint, Ping(1, "b"), WAIT_S))
        await turns()
        await lan.stop("b")
        lan.resume("b")
        assert (await a.hears(StreamFailed))[0].reason.endswith("Connection refused")

    run(scene)


def test_stream_writer_notices_that_its_reader_closed() -> None:
    async def scene(here: NetworkFactory, lan: Lan, a: RecordingNetwork, b: RecordingNetwork) -> None:
        c = await here.open("c", start=False)
        a.do(SendUserMessage(1, c.endpoint, bytes(1 << 20), WAIT_S))  # exceeds the buffer of c, which never reads
        await turns()
        await lan.stop("c")
        assert (await a.hears(StreamFailed))[0].reason.endswith("Broken pipe")
        a.do(SendUserMessage(2, b.endpoint, bytes(1 << 20), WAIT_S))
        await b.hears(UserMessageReceived)

    run(scene)


@pytest.mark.parametrize(("share", "least", "most"), [(0.0, 1000, 1000), (0.3, 600, 800), (1.0, 0, 0)])
def test_packet_loss_is_reproducible_with_the_same_seed(share: float, least: int, most: int) -> None:
    def arrived() -> list[int]:
        async def play_once() -> list[int]:
            lan = Lan(Random(7))
            lan.lose(share)
            a, b = (RecordingNetwork(lan.open(name), state_of(name)) for name in "ab")
            a.start()
            b.start()
            for number in range(1000):
                a.do(SendPacket(b.endpoint, (Ack(number),)))
            await turns()
            await a.network.close()
            await b.network.close()
            return numbers(b)

        return asyncio.run(play_once())

    first = arrived()
    assert least <= len(first) <= most
    assert first == arrived()


def test_lan_resolves_names_and_refuses_a_port_in_use() -> None:
    async def scene(here: NetworkFactory, lan: Lan, a: RecordingNetwork, b: RecordingNetwork) -> None:
        lan.name_hosts("seed.mesh", ["b", "a", "b", "d"])
        a.do(ResolveSeed("seed.mesh:7951"))
        found = (b.endpoint, a.endpoint, Endpoint(b"\x0a\0\0\3", 7951))
        assert await a.hears(SeedResolved) == [SeedResolved("seed.mesh:7951", found)]
        with pytest.raises(SettingsError, match="--gossip-port: port 7951 on a is in use"):
            lan.open("other", host="a")
        other = lan.open("other", host="a", port=7000)
        assert other.address == "10.0.0.1:7000"
        await lan.stop("a")
        assert lan.open("other", host="a", port=7000).endpoint == other.endpoint

    run(scene)
