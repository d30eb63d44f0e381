"""Contract tests of the gossip network, run against both the in-memory implementation and real sockets."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from pathlib import Path

import pytest

from kvmesh.discovery.events import GossipEvent
from kvmesh.discovery.gossip.network.members_file import read_members_file
from kvmesh.discovery.gossip.swim.events import (
    AnswerPushPull,
    PacketReceived,
    PushPullAnswered,
    PushPullReceived,
    RefusePushPull,
    ResolveSeed,
    SaveMembers,
    SeedResolved,
    SendPacket,
    SendStreamPing,
    SendUserMessage,
    StartPushPull,
    StreamFailed,
    StreamPingAnswered,
    UserMessageReceived,
)
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Ack, Endpoint, Ping, Suspect, UserMessage
from kvmesh.discovery.gossip.wire.packet_codec import overhead_bytes
from kvmesh.discovery.limits import MEMBERS_REMEMBERED_MAX
from tests.discovery.network_support import WAIT_S, NetworkFactory, play, state_of
from tests.support.waiting import wait_until_async

KEY, OTHER_KEY = bytes(range(32)), bytes(range(1, 33))
Scene = Callable[[NetworkFactory], Awaitable[None]]


@pytest.fixture(params=["memory", "sockets"])
def at(request: pytest.FixtureRequest) -> Callable[[Scene], None]:
    return lambda scene: play(request.param, scene)


def test_single_and_compound_packets_are_delivered_both_ways(at: Callable[[Scene], None]) -> None:
    async def scene(here: NetworkFactory) -> None:
        a, b = await here.open("a"), await here.open("b")
        single = (Ping(7, "b", a.endpoint.ip, a.endpoint.port, "a"),)
        many = (Ack(7), *(Suspect(number, f"node-{number}", "b") for number in range(254)))
        a.do(SendPacket(b.endpoint, single))
        assert await b.hears(PacketReceived) == [PacketReceived(a.endpoint, single)]
        b.do(SendPacket(a.endpoint, many, crc=True))
        assert await a.hears(PacketReceived) == [PacketReceived(b.endpoint, many)]
        counters = a.network.counters
        assert (counters.packets_sent, counters.packets_received) == (1, 1)
        assert counters.packet_bytes_sent == b.network.counters.packet_bytes_received > 0
        assert counters.packet_bytes_received == b.network.counters.packet_bytes_sent > 8000
        assert counters.refused == counters.left_out == {}

    at(scene)


def test_packets_are_buffered_before_start_and_dropped_after_close(
    at: Callable[[Scene], None],
) -> None:
    async def scene(here: NetworkFactory) -> None:
        a, b = await here.open("a"), await here.open("b", start=False)
        a.do(SendPacket(b.endpoint, (Ack(1),)))
        a.do(SendStreamPing(5, b.endpoint, Ping(1, "b"), WAIT_S))
        await asyncio.sleep(0)
        assert b.events == []
        b.start()
        await b.hears(PacketReceived)
        await a.hears(StreamPingAnswered)
        await b.network.close()
        await b.network.close()
        a.do(SendPacket(b.endpoint, (Ack(2),)))
        a.do(SendStreamPing(6, b.endpoint, Ping(1, "b"), WAIT_S))
        for action in (
            SendPacket(a.endpoint, (Ack(3),)),
            StartPushPull(1, a.endpoint, b.state, WAIT_S),
            ResolveSeed("a:1"),
        ):
            b.do(action)  # a closed network ignores actions
        assert [failed.number for failed in await a.hears(StreamFailed)] == [6]
        assert len(b.events) == 1
        assert a.told(PacketReceived) == []

    at(scene)


@pytest.mark.parametrize("closes", [PacketReceived, PushPullReceived])
def test_network_can_be_closed_from_event_handler(at: Callable[[Scene], None], closes: type[GossipEvent]) -> None:
    async def scene(here: NetworkFactory) -> None:
        a, b = await here.open("a"), await here.open("b", start=False)
        closing: list[asyncio.Task[None]] = []

        def on_event(event: GossipEvent) -> None:
            b.events.append(event)
            if isinstance(event, closes):
                closing.append(asyncio.ensure_future(b.network.close()))

        b.network.start(on_event)
        for _ in range(10):
            a.do(SendPacket(b.endpoint, (Ack(1),)))
        a.do(StartPushPull(3, b.endpoint, a.state, WAIT_S))
        await wait_until_async(lambda: closing, WAIT_S, "it is closed")
        await asyncio.gather(*closing)
        await a.hears(StreamFailed)
        assert a.told(PushPullAnswered) == []

    at(scene)


@pytest.mark.parametrize("keyring", [None, Keyring([KEY])])
def test_push_pull_exchanges_state_and_counts_stream_bytes(
    at: Callable[[Scene], None], keyring: Keyring | None
) -> None:
    async def scene(here: NetworkFactory) -> None:
        a = await here.open("a", keyring=keyring, label="x")
        b = await here.open("b", keyring=keyring, label="x")
        assert a.network.packet_overhead_bytes == overhead_bytes(keyring is not None, "x")
        b.state = state_of("b", 1000, os.urandom(200))  # large enough to need several reads
        a.state = state_of("a", 800, os.urandom(400))
        a.do(StartPushPull(11, b.endpoint, a.state, WAIT_S))
        assert await a.hears(PushPullAnswered) == [PushPullAnswered(11, b.state)]
        (pulled,) = await b.hears(PushPullReceived)
        assert (pulled.state, pulled.source.ip) == (a.state, a.endpoint.ip)
        counters = a.network.counters
        assert (counters.streams_opened, counters.streams_failed) == (1, 0)
        assert (b.network.counters.streams_served, b.network.counters.streams_unread) == (1, 0)
        assert counters.stream_bytes_sent == b.network.counters.stream_bytes_received > 300_000
        assert counters.stream_bytes_received == b.network.counters.stream_bytes_sent > 200_000

    at(scene)


def test_push_pull_refusal_is_reported_with_sanitized_text(
    at: Callable[[Scene], None],
) -> None:
    async def scene(here: NetworkFactory) -> None:
        a, b = await here.open("a"), await here.open("b")
        b.on_pulled = lambda pulled: RefusePushPull(pulled.token, "no\nWARNING " + "x" * 2000)
        a.do(StartPushPull(12, b.endpoint, a.state, WAIT_S))
        (failed,) = await a.hears(StreamFailed)
        assert failed.number == 12
        assert failed.reason.startswith(f"{b.network.address}: it refused: no?WARNING xxx")
        assert len(failed.reason) < 600
        assert a.network.counters.streams_failed == 1

    at(scene)


def test_out_of_order_push_pull_responses_reach_their_own_streams(at: Callable[[Scene], None]) -> None:
    async def scene(here: NetworkFactory) -> None:
        a, b = await here.open("a"), await here.open("b")
        b.on_pulled = lambda _: None
        for number in (1, 2, 3):
            a.do(StartPushPull(number, b.endpoint, state_of(f"a{number}"), WAIT_S))
        for pulled in reversed(await b.hears(PushPullReceived, 3)):
            b.do(AnswerPushPull(pulled.token, state_of(f"to {pulled.state.nodes[0].name}")))
            b.do(AnswerPushPull(pulled.token, state_of("twice")))
        b.do(AnswerPushPull(999, state_of("nobody")))
        answers = {exchanged.number: exchanged.state.nodes[0].name for exchanged in await a.hears(PushPullAnswered, 3)}
        assert answers == {1: "to a1-0-0", 2: "to a2-0-0", 3: "to a3-0-0"}

    at(scene)


def test_stream_ping_is_acked_only_by_named_node(at: Callable[[Scene], None]) -> None:
    async def scene(here: NetworkFactory) -> None:
        a, b = await here.open("a"), await here.open("b")
        a.do(SendStreamPing(1, b.endpoint, Ping(21, "b"), WAIT_S))
        a.do(SendStreamPing(2, b.endpoint, Ping(22, "c"), WAIT_S))
        assert await a.hears(StreamPingAnswered) == [StreamPingAnswered(1)]
        (failed,) = await a.hears(StreamFailed)
        assert failed == StreamFailed(2, f"{b.network.address}: the stream was closed without a response")
        assert b.events == []
        assert b.network.counters.refused == {}

    at(scene)


def test_user_message_is_delivered_over_stream_and_sender_sees_only_failures(at: Callable[[Scene], None]) -> None:
    async def scene(here: NetworkFactory) -> None:
        a, b = await here.open("a"), await here.open("b")
        nobody = await here.nowhere()
        payload = os.urandom(100_000)
        a.do(SendUserMessage(31, b.endpoint, payload, WAIT_S))
        a.do(SendUserMessage(32, nobody, payload, WAIT_S))
        (came,) = await b.hears(UserMessageReceived)
        assert (came.payload, came.source.ip) == (payload, a.endpoint.ip)
        assert [failed.number for failed in await a.hears(StreamFailed)] == [32]
        assert len(a.events) == 1

    at(scene)


def test_unreachable_target_yields_exactly_one_failure_event(at: Callable[[Scene], None]) -> None:
    async def scene(here: NetworkFactory) -> None:
        a = await here.open("a")
        nobody = await here.nowhere()
        strange = [Endpoint(b"\1\2\3", 7), Endpoint(b"", 7), Endpoint(bytes(16), 7), Endpoint(b"\x7f\0\0\1", 0)]
        a.do(StartPushPull(1, nobody, a.state, WAIT_S))
        a.do(SendStreamPing(2, nobody, Ping(1, "x"), WAIT_S))
        for number, target in enumerate(strange, 3):
            a.do(StartPushPull(number, target, a.state, WAIT_S))
            a.do(SendPacket(target, (Ack(1),)))
        a.do(SendPacket(Endpoint(b"\x7f\0\0\1", 1 << 17), (Ack(1),)))
        a.do(SendPacket(nobody, (UserMessage(bytes(70_000)),)))  # longer than a packet can be
        failed = await a.hears(StreamFailed, 6)
        assert {event.number for event in failed} == {1, 2, 3, 4, 5, 6}
        assert all("\n" not in event.reason for event in failed)
        by_number = {event.number: event.reason for event in failed}
        assert by_number[1].endswith(": Connection refused")
        assert by_number[3] == "an address of 3 bytes: invalid IP address or port"
        a.do(SendPacket(nobody, (Ack(1),)))  # dropped without an event
        counters = a.network.counters
        assert (counters.streams_opened, counters.streams_failed, counters.unexpected_errors) == (0, 6, 0)
        assert counters.send_errors + counters.unreachable >= 3

    at(scene)


def test_stream_without_response_fails_at_timeout(at: Callable[[Scene], None]) -> None:
    async def scene(here: NetworkFactory) -> None:
        a, b = await here.open("a"), await here.open("b")
        b.on_pulled = lambda _: None
        a.do(StartPushPull(1, b.endpoint, a.state, 0.05))
        assert await a.hears(StreamFailed) == [StreamFailed(1, f"{b.network.address}: no response within 0.05 s")]

    at(scene)


def test_unexpected_message_kind_on_stream_is_refused(at: Callable[[Scene], None]) -> None:
    async def scene(here: NetworkFactory) -> None:
        a, b = await here.open("a"), await here.open("b")
        a.do(SendStreamPing(1, b.endpoint, Ack(1), WAIT_S))  # type: ignore[arg-type]
        (failed,) = await a.hears(StreamFailed)
        assert failed.reason == f"{b.network.address}: the response is not an ack to this ping"
        assert b.network.counters.refused == {"unknown_kind": 1}
        assert b.events == []

    at(scene)


def test_wrong_key_or_label_is_refused_counted_and_logged_once(
    at: Callable[[Scene], None], caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(here: NetworkFactory) -> None:
        a = await here.open("a", keyring=Keyring([KEY]))
        others = [
            await here.open("wrong", keyring=Keyring([OTHER_KEY])),
            await here.open("plain"),
            await here.open("labelled", keyring=Keyring([KEY]), label="x"),
        ]
        for other in others:
            for number in range(3):
                other.do(SendPacket(a.endpoint, (Ack(number),)))
                other.do(StartPushPull(number, a.endpoint, state_of("o", 1500), WAIT_S))
        for other in others:
            failed = await other.hears(StreamFailed, 3)
            assert all(a.network.address in event.reason for event in failed)
        await wait_until_async(lambda: a.network.counters.packets_received == 9, WAIT_S, "all packets came")
        assert a.network.counters.refused == {"undecryptable": 6, "plaintext": 6, "wrong_label": 6}
        assert a.events == []
        plain = others[1]
        a.do(SendPacket(plain.endpoint, (Ack(1),)))
        await wait_until_async(lambda: plain.network.counters.refused.get("encrypted"), WAIT_S, "it is refused")

    at(scene)
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    # Leave out the warnings about error responses, which the refused nodes log.
    asked = [warning for warning in warnings if "the response from" not in warning]
    for advice in ("an unknown cluster key", "is not encrypted", "with a different --label"):
        assert sum(advice in warning for warning in asked) == 1
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


def test_network_survives_handler_exceptions_and_logs_once_per_event_type(
    at: Callable[[Scene], None], caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(here: NetworkFactory) -> None:
        a, b = await here.open("a"), await here.open("b", start=False)
        fails = True

        def on_event(event: GossipEvent) -> None:
            if fails:
                raise ZeroDivisionError
            b.on_event(event)

        b.network.start(on_event)
        for number in range(3):
            a.do(SendPacket(b.endpoint, (Ack(number),)))
            a.do(StartPushPull(number, b.endpoint, a.state, WAIT_S))
        await a.hears(StreamFailed, 3)  # the streams fail at once, not at their timeout
        await wait_until_async(lambda: b.network.counters.unexpected_errors == 6, WAIT_S, "all are counted")
        fails = False
        a.do(SendPacket(b.endpoint, (Ack(9),)))
        a.do(StartPushPull(9, b.endpoint, a.state, WAIT_S))
        await b.hears(PacketReceived)
        await a.hears(PushPullAnswered)

    at(scene)
    errors = [record for record in caplog.records if record.levelname == "ERROR"]
    assert sorted(record.getMessage().split(";")[0] for record in errors) == [
        "internal error in the gossip protocol at PacketReceived",
        "internal error in the gossip protocol at PushPullReceived",
    ]


def test_seed_names_are_resolved(at: Callable[[Scene], None]) -> None:
    async def scene(here: NetworkFactory) -> None:
        a = await here.open("a")
        a.do(ResolveSeed("127.0.0.5:7000"))
        assert await a.hears(SeedResolved) == [SeedResolved("127.0.0.5:7000", (Endpoint(b"\x7f\0\0\5", 7000),))]
        for seed in ("no-such-host.invalid:7000", "127.0.0.5:no", "127.0.0.5", "127.0.0.5:70000", "a..b:1"):
            a.events.clear()
            a.do(ResolveSeed(seed))
            (resolved,) = await a.hears(SeedResolved)
            assert (resolved.seed, resolved.endpoints) == (seed, ())
            assert resolved.error
        assert a.network.counters.unexpected_errors == 0

    at(scene)


def test_forget_members_deletes_the_members_file_and_stops_later_saves(
    at: Callable[[Scene], None], tmp_path: Path
) -> None:
    async def scene(here: NetworkFactory) -> None:
        path = tmp_path / "state" / "a.members"
        members = [Endpoint(b"\x0a\0\0" + bytes([number]), 7000 + number) for number in range(100)]
        a = await here.open("a", members_file=path)
        for count in (1, 2, 100):
            a.do(SaveMembers(tuple(members[:count])))
        await wait_until_async(lambda: len(read_members_file(path)) > 2, WAIT_S, "the newest are written")
        assert read_members_file(path) == members[:MEMBERS_REMEMBERED_MAX]
        a.do(SaveMembers(tuple(members[:3])))
        await a.network.forget_members()
        a.do(SaveMembers(tuple(members[:3])))
        await a.network.close()
        assert list(path.parent.iterdir()) == []

    at(scene)


def test_members_file_errors_are_counted_and_logged_once(
    at: Callable[[Scene], None], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(here: NetworkFactory) -> None:
        (tmp_path / "state").write_text("a file where the folder should be")
        a = await here.open("a", members_file=tmp_path / "state" / "a.members")
        for count in (1, 2):
            a.do(SaveMembers((Endpoint(b"\x0a\0\0\1", count),)))
            await wait_until_async(lambda count=count: a.network.counters.file_errors == count, WAIT_S, "it is counted")
        (tmp_path / "state").unlink()
        a.do(SaveMembers((Endpoint(b"\x0a\0\0\1", 3),)))
        await wait_until_async(lambda: read_members_file(tmp_path / "state" / "a.members"), WAIT_S, "it is kept")

    at(scene)
    assert [record.getMessage().endswith("check --state-dir") for record in caplog.records] == [True]


def test_network_counters_are_a_json_serializable_copy(at: Callable[[Scene], None]) -> None:
    async def scene(here: NetworkFactory) -> None:
        a = await here.open("a", keyring=Keyring([KEY]))
        b = await here.open("b")
        b.do(SendPacket(a.endpoint, (Ack(1),)))
        await wait_until_async(lambda: a.network.counters.refused, WAIT_S, "it is refused")
        assert json.loads(json.dumps(asdict(a.network.counters)))["refused"] == {"plaintext": 1}
        earlier = a.network.counters
        b.do(SendPacket(a.endpoint, (Ack(1),)))
        await wait_until_async(lambda: a.network.counters.refused["plaintext"] == 2, WAIT_S, "again")
        assert earlier.refused == {"plaintext": 1}

    at(scene)
