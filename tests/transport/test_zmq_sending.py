"""The sender thread for large messages, and the event loop's handoff to it: ordering, fairness and disconnects.

Where the outcome depends on a race between the event loop and the thread, the test forces the order: it blocks the
thread in `_send`, or at the point where the thread releases an outbox (a connection's send queue).
"""

from __future__ import annotations

import asyncio
import errno
import os
import random
import socket
import threading
import weakref
from collections.abc import Callable
from types import TracebackType

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.base.units import KIB, MIB
from kvmesh.transport.zmq import sender as zmq_sending
from kvmesh.transport.zmq.sender import BUFFERS_PER_CALL, DIRECT_SEND_BYTES_MAX, TURN_BYTES, Outbox, Sender
from kvmesh.transport.zmq.zmtp import JOINED_BYTES_MAX, Buffer, message
from tests.support.waiting import wait_until_async
from tests.transport.ends import LONG_S, pattern
from tests.transport.outboxes import (
    LARGE,
    Gate,
    SenderWithOutboxes,
    end_of,
    in_thread,
    really_send,
    receive,
    until_closed,
)


# --- order -------------------------------------------------------------------------------------------------------
def test_byte_order_is_kept_across_handoffs_between_event_loop_and_sender_thread() -> None:
    async def main() -> None:
        async with SenderWithOutboxes() as made:
            outbox, reading = made.connect()
            large = pattern(1, 512 * KIB)
            made.sender.send(outbox, [b"first"])
            handed = [outbox.in_thread]
            made.sender.send(outbox, [b"head of the large one", large])
            made.sender.send(outbox, [b"small, behind it"])
            handed.append(outbox.in_thread)
            said = b"first" + b"head of the large one" + large + b"small, behind it"
            assert await receive(reading, len(said)) == said
            await wait_until_async(lambda: not outbox.in_thread, LONG_S, "the loop has it back")
            made.sender.send(outbox, [b"small, alone"])
            handed.append(outbox.in_thread)
            assert handed == [False, True, False]
            assert await receive(reading, 12) == b"small, alone"

    asyncio.run(main())


@pytest.mark.long
def test_messages_of_mixed_sizes_are_sent_in_order(rng: random.Random) -> None:
    sizes = (1, 100, 4 * KIB, 20 * KIB, LARGE)

    async def main() -> None:
        async with SenderWithOutboxes() as made:
            outbox, reading = made.connect(receive_bytes=64 * KIB)
            said = heard = b""
            for number in range(40):
                count = rng.randrange(1, 4)
                buffers: list[Buffer] = [pattern(number, rng.choice(sizes) + rng.randrange(8)) for _ in range(count)]
                made.sender.send(outbox, buffers)
                said += b"".join(buffers)
                if rng.random() < 0.5:  # so that the queue is sometimes empty and sometimes mid-buffer
                    count = len(said) - len(heard)
                    heard += await receive(reading, rng.choice((count, count // 2)))
            heard += await receive(reading, len(said) - len(heard))
            assert heard == said

    asyncio.run(main())


def test_event_loop_sends_small_messages_and_sender_thread_sends_large_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    senders: list[bool] = []
    takes: list[int] = []

    def send(outbox: Outbox, *_: int) -> None:
        """Simulate a socket that first accepts only the byte counts in `takes`, and then everything."""
        senders.append(in_thread())
        if takes:
            outbox.sending[0] = memoryview(outbox.sending[0])[takes.pop() :]
            raise BlockingIOError
        outbox.sending.clear()

    monkeypatch.setattr(zmq_sending, "_send", send)

    async def main() -> None:
        async with SenderWithOutboxes() as made:
            outbox, _ = made.connect()

            async def who_sends(size_bytes: int, *taken_bytes: int) -> list[bool]:
                senders.clear()
                takes.extend(taken_bytes)
                made.sender.send(outbox, [bytes(size_bytes - 1), b"x"])
                await wait_until_async(lambda: not outbox.in_thread and not outbox.waiting, LONG_S, "all has gone out")
                return senders

            assert await who_sends(2) == [False]
            assert await who_sends(DIRECT_SEND_BYTES_MAX) == [False]
            assert await who_sends(LARGE) == [True]
            assert await who_sends(LARGE, 1000) == [True, True]
            assert await who_sends(DIRECT_SEND_BYTES_MAX, 1000) == [False, True]
            assert await who_sends(2) == [False]

    asyncio.run(main())


@pytest.mark.skipif(zmq_sending.SEND is None, reason="only the compiled send can wait")
def test_event_loop_never_waits_for_a_full_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    loop_waits_ms: list[int] = []
    compiled_send = zmq_sending.SEND

    def send(fd: int, buffers: object, call_bytes: int, wake_fd: int, wait_ms: int) -> int:
        if not in_thread():
            loop_waits_ms.append(wait_ms)
        return compiled_send(fd, buffers, call_bytes, wake_fd, wait_ms)

    monkeypatch.setattr(zmq_sending, "SEND", send)

    async def main() -> None:
        async with SenderWithOutboxes() as made:
            outbox, reading = made.connect()
            made.sender.send(outbox, [bytes(DIRECT_SEND_BYTES_MAX)])
            assert len(await receive(reading, DIRECT_SEND_BYTES_MAX)) == DIRECT_SEND_BYTES_MAX

    asyncio.run(main())
    assert set(loop_waits_ms) == {0}


def test_blocked_send_waits_for_writable_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    refused: list[bool] = []

    def send(outbox: Outbox, *_: int) -> None:
        if in_thread() and not refused:
            refused.append(True)
            raise BlockingIOError
        really_send(outbox)

    monkeypatch.setattr(zmq_sending, "_send", send)

    async def main() -> None:
        async with SenderWithOutboxes() as made:
            outbox, reading = made.connect(receive_bytes=MIB)
            outbox.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MIB)
            large = pattern(1, LARGE)
            made.sender.send(outbox, [large])
            assert await receive(reading, LARGE) == large
            assert outbox.registered  # the sender polled the socket instead of retrying in a loop

    asyncio.run(main())


def test_sender_thread_never_sends_from_a_queue_that_the_event_loop_owns(monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loop sends more data at the exact moment when the thread releases the connection's send queue."""
    pushes: list[bool] = []

    class Letting:
        """A lock that blocks the sender thread right after it has released the outbox."""

        def __init__(self, outbox: Outbox) -> None:
            self.outbox = outbox
            self.lock = threading.Lock()
            self.gate = Gate()

        def __enter__(self) -> None:
            self.lock.acquire()

        def __exit__(self, *_: type[BaseException] | BaseException | TracebackType | None) -> None:
            given_back = in_thread() and not self.outbox.in_thread
            self.lock.release()
            if given_back and not self.gate.reached.is_set():
                self.gate.hold()

    really_push = Sender._push

    def push(sender: Sender, outbox: Outbox) -> bool:
        pushes.append(outbox.in_thread or outbox.closed)  # the thread also owns a closed outbox
        return really_push(sender, outbox)

    async def main() -> None:
        async with SenderWithOutboxes() as made:
            outbox, reading = made.connect(receive_bytes=MIB)
            outbox.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MIB)
            lock = Letting(outbox)
            outbox.lock = lock  # type: ignore[assignment]
            with lock.gate as gate:
                made.sender.send(outbox, [bytes(LARGE)])
                reader = asyncio.create_task(receive(reading, 2 * LARGE))
                await gate.is_reached()
                made.sender.send(outbox, [bytes(LARGE)])
            await reader
            await wait_until_async(lambda: not outbox.in_thread, LONG_S, "all has gone out")
            made.close(outbox)
            await made.stop()  # wait for the thread to finish
            assert all(pushes)

    monkeypatch.setattr(Sender, "_push", push)
    asyncio.run(main())


# --- fairness ----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("buffer_bytes", [64 * KIB, 1, 3 * MIB])
def test_sender_serves_connections_round_robin(buffer_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    turns: list[tuple[Outbox, list[Buffer]]] = []

    async def main() -> None:
        with Gate() as gate:

            def send(outbox: Outbox, *_: int) -> None:
                """Simulate sockets that accept all data."""
                if not in_thread():
                    raise BlockingIOError
                gate.hold()
                turns.append((outbox, list(outbox.sending)))
                outbox.sending.clear()

            monkeypatch.setattr(zmq_sending, "_send", send)
            async with SenderWithOutboxes() as made:
                first, second = made.connect()[0], made.connect()[0]
                buffers = [bytes(buffer_bytes)] * 3 * BUFFERS_PER_CALL
                for outbox in (first, second):
                    made.sender.send(outbox, [b"first"])
                    for buffer in buffers:
                        made.sender.send(outbox, [buffer], flow=1)
                await gate.is_reached()
                gate.open()
                await wait_until_async(lambda: not first.in_thread and not second.in_thread, LONG_S, "all is sent")

                order = [outbox for outbox, _ in turns]
                order = order[order.index(second) :]  # the thread may get `second` later than `first`
                assert order[:4] == [second, first] * 2
                assert abs(order.count(first) - order.count(second)) <= 2
                for outbox in (first, second):
                    sent = [turn for sender, turn in turns if sender is outbox]
                    assert sum(map(len, sent)) == 1 + len(buffers)
                    assert all(len(turn) <= BUFFERS_PER_CALL for turn in sent)
                    assert all(sum(map(len, turn[:-1])) < TURN_BYTES for turn in sent)

    asyncio.run(main())


def test_stalled_connection_blocks_no_other() -> None:
    async def main() -> None:
        async with SenderWithOutboxes() as made:
            stuck, _ = made.connect()
            good, reading = made.connect(receive_bytes=MIB)
            made.sender.send(stuck, [bytes(4 * MIB)])
            await wait_until_async(lambda: stuck.registered, LONG_S, "it takes no more")
            large = pattern(2, MIB)
            made.sender.send(good, [large])
            assert await receive(reading, len(large)) == large
            assert stuck.in_thread

    asyncio.run(main())


# --- closing connections -----------------------------------------------------------------------------------------
def test_queued_buffers_are_held_by_reference_until_close() -> None:
    async def main() -> None:
        async with SenderWithOutboxes() as made:
            outbox, _ = made.connect()
            lent = np.zeros(MIB, np.uint8)
            back = threading.Event()
            weakref.finalize(lent, back.set).atexit = False
            buffer = lent.data
            del lent
            for _ in range(1000):
                made.sender.send(outbox, [b"head", buffer])
            await wait_until_async(lambda: outbox.registered, LONG_S, "it takes no more")
            assert outbox.waiting > 1900
            assert all(kept == [b"head", buffer] and kept[1] is buffer for kept in outbox.queue.first)
            del buffer
            assert not back.is_set()
            made.close(outbox)
            await until_closed(outbox)
            assert back.is_set()

    asyncio.run(main())


@pytest.mark.parametrize("how", ["all goes out", "some goes out", "nothing goes out", "the connection has failed"])
def test_socket_close_is_deferred_until_the_sender_threads_send_returns(
    how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with SenderWithOutboxes() as made:
            outbox, _ = made.connect()
            with Gate() as gate:

                def send(outbox: Outbox, *_: int) -> None:
                    """Simulate a send call that is still running when the loop closes the connection."""
                    if not in_thread():
                        really_send(outbox)
                        return
                    gate.hold()
                    if how == "all goes out":
                        outbox.sending.clear()
                    elif how == "nothing goes out":
                        raise BlockingIOError
                    elif how == "the connection has failed":
                        raise BrokenPipeError

                monkeypatch.setattr(zmq_sending, "_send", send)
                made.sender.send(outbox, [bytes(LARGE)])
                await gate.is_reached()
                made.close(outbox)
                assert outbox.socket.fileno() != -1, "closed under a system call"
            await until_closed(outbox)

    asyncio.run(main())


@pytest.mark.parametrize("resets", [False, True], ids=["FIN", "RST"])
def test_disconnected_peer_leaks_nothing(resets: bool) -> None:
    async def main() -> None:
        async with SenderWithOutboxes() as made:
            for size_bytes in (100, 100 * KIB, 8 * MIB):
                outbox, reading = made.connect()
                made.sender.send(outbox, [bytes(size_bytes)])
                await receive(reading, 100)
                if resets:
                    reading.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
                reading.close()
                await wait_until_async(lambda box=outbox: not box.waiting, LONG_S, "nothing waits for it")  # type: ignore[misc]
                made.sender.send(outbox, [bytes(100)])
                made.sender.send(outbox, [bytes(LARGE)])
                made.close(outbox)
                await until_closed(outbox)
                for late in (b"late", bytes(LARGE)):
                    made.sender.send(outbox, [late])
                assert not outbox.waiting

    asyncio.run(main())


@pytest.mark.parametrize("who", ["loop", "thread"])
def test_nothing_is_sent_after_an_error_in_mid_frame(who: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A send error other than a disconnect (out of memory, an unreadable page) leaves a gap in the byte stream."""
    failed = threading.Event()

    def send(outbox: Outbox, *_: int) -> None:
        if in_thread() == (who == "thread") and not failed.is_set():
            outbox.socket.send(b"half of")
            failed.set()
            raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
        really_send(outbox)

    async def main() -> None:
        async with SenderWithOutboxes() as made:
            outbox, reading = made.connect()
            monkeypatch.setattr(zmq_sending, "_send", send)
            made.sender.send(outbox, [bytes(LARGE if who == "thread" else 10)])
            await wait_until_async(lambda: failed.is_set() and not outbox.in_thread, LONG_S, "it has failed")
            made.sender.send(outbox, [b"the next frame"])
            assert await receive(reading, 100) == b"half of", "the connection ends at the gap"

    asyncio.run(main())


def test_new_connection_that_reuses_a_file_descriptor_sends_correctly() -> None:
    async def main() -> None:
        async with SenderWithOutboxes() as made:
            for round_ in range(4):
                outbox, reading = made.connect()
                large = pattern(round_, 256 * KIB)
                made.sender.send(outbox, [large, large])
                await wait_until_async(lambda box=outbox: box.registered, LONG_S, "the thread waits for room")  # type: ignore[misc]
                assert await receive(reading, 2 * len(large)) == large + large
                if round_ % 2:
                    await wait_until_async(lambda box=outbox: not box.in_thread, LONG_S, "the loop has it")  # type: ignore[misc]
                made.close(outbox)
                reading.close()
                await until_closed(outbox)

    asyncio.run(main())


def test_stop_does_not_wait_for_unsent_data() -> None:
    async def main() -> None:
        async with SenderWithOutboxes() as made:
            made.connect()  # an idle connection
            readings = []
            for number in range(8):
                outbox, reading = made.connect()
                made.sender.send(outbox, [pattern(number, 64 * KIB)] * 100)
                readings.append(reading)
            await made.stop()
            for number, reading in enumerate(readings):
                heard = await end_of(reading)
                assert (pattern(number, 64 * KIB) * 100).startswith(heard)

    asyncio.run(main())


# --- internal errors ---------------------------------------------------------------------------------------------
def test_internal_error_closes_only_one_connection(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with SenderWithOutboxes() as made:
            outbox, reading = made.connect()
            other, hearing = made.connect(receive_bytes=MIB)

            def send(sending: Outbox, *_: int) -> None:
                if sending is outbox and in_thread():
                    raise ZeroDivisionError
                really_send(sending)

            monkeypatch.setattr(zmq_sending, "_send", send)
            made.sender.send(outbox, [b"head", bytes(LARGE)])
            assert await end_of(reading) == b""
            made.sender.send(outbox, [b"too late"])
            assert not outbox.waiting
            large = pattern(1, MIB)
            made.sender.send(other, [large])
            assert await receive(hearing, len(large)) == large
            made.close(outbox)
            await until_closed(outbox)

    asyncio.run(main())
    assert "internal error: closing a connection" in caplog.text


@pytest.mark.parametrize("closes_first", [False, True])
def test_event_loop_can_still_send_and_shut_down_after_sender_thread_crashes(
    closes_first: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    really_turn = Sender._turn

    def turn(sender: Sender) -> None:
        really_turn(sender)
        raise ZeroDivisionError

    monkeypatch.setattr(Sender, "_turn", turn)

    async def main() -> None:
        async with SenderWithOutboxes() as made:
            outbox, _ = made.connect()
            other, reading = made.connect()
            unheard, _ = made.connect()
            made.sender.send(outbox, [bytes(8 * MIB)])
            await wait_until_async(lambda: not made.sender._thread.is_alive(), LONG_S, "the thread has failed")
            made.sender.send(other, [b"small"])
            assert await receive(reading, 5) == b"small"
            made.sender.send(outbox, [b"into the queue"])
            made.sender.send(unheard, [bytes(LARGE)])
            if closes_first:
                for box in (outbox, unheard):
                    made.close(box)
            await made.stop()
            await until_closed(outbox, other, unheard)

    asyncio.run(main())
    assert "the sender thread failed" in caplog.text


# --- message framing ---------------------------------------------------------------------------------------------
SIZES = st.sampled_from(
    [0, 1, 2, 254, 255, 256, 257, JOINED_BYTES_MAX - 1, JOINED_BYTES_MAX, JOINED_BYTES_MAX + 1, 70_000]
) | st.integers(0, 2 * JOINED_BYTES_MAX)


def parts_of(wire: bytes) -> list[bytes]:
    """Parse `wire` as one message according to ZeroMQ RFC 23, without using the product's code."""
    parts, more = [], True
    while more:
        flags, wire = wire[0], wire[1:]
        assert flags in (0, 1, 2, 3)
        width = 8 if flags & 2 else 1
        size, wire = int.from_bytes(wire[:width], "big"), wire[width:]
        assert (size > 255) == bool(flags & 2)  # a long size field on a short frame is valid but wasteful
        assert len(wire) >= size
        parts.append(wire[:size])
        wire, more = wire[size:], bool(flags & 1)
    assert not wire
    return parts


@given(st.lists(SIZES, min_size=1, max_size=8), st.sampled_from([bytes, bytearray, memoryview]))
def test_message_framing_round_trips_without_copying_large_payloads(
    sizes: list[int], kind: Callable[[bytes], Buffer]
) -> None:
    parts = [kind(pattern(number, size)) for number, size in enumerate(sizes)]
    header, *payload = parts
    buffers = message(header, *payload)
    joined = b"".join(payload)
    assert parts_of(b"".join(buffers)) == [bytes(header), *([joined] if payload else [])]
    assert all(buffers)
    if len(joined) > JOINED_BYTES_MAX:
        assert [*map(id, buffers[1:])] == [id(part) for part in payload if part]  # without a copy
    else:
        assert len(buffers) == 1
