"""Encrypted records are received in place, small ones in batches, with and without the C module."""

import os
import socket
import threading

import pytest

from kvmesh.base.units import KIB, MIB
from kvmesh.transport.zmq import ciphers
from kvmesh.transport.zmq.ciphers import IDLE_BYTES, LENGTH, RECORD_BYTES_MAX, TAG_BYTES, RecordBuffer
from kvmesh.transport.zmq.zmtp import ZmtpError


@pytest.fixture(params=["compiled", "plain"])
def sockets(request, monkeypatch):
    if request.param == "plain":
        monkeypatch.setattr(ciphers, "RECEIVE", None)

    sender, receiver = socket.socketpair()
    with sender, receiver:
        yield sender, receiver


def record(plain_bytes):
    return LENGTH.pack(plain_bytes + TAG_BYTES) + os.urandom(plain_bytes + TAG_BYTES)


def next_record(buffer, receiver, coming_bytes=0):
    while (taken := buffer.take()) is None:
        receiver.recv(1, socket.MSG_PEEK)
        assert buffer.receive(receiver, coming_bytes, -1, 100)
    return taken


@pytest.mark.parametrize("has_one_size", [True, False])
def test_records_arrive_intact_and_only_a_few_bytes_move(sockets, monkeypatch, rng, has_one_size):
    sender, receiver = sockets
    sizes = [1, 5 * KIB, 248 * KIB, 1152 * KIB, RECORD_BYTES_MAX]
    frames = [[size] * 5 if has_one_size else rng.choices(sizes, k=5) for size in sizes]
    expected = []
    for frame in frames:
        expected += [(record(40), 0), *((record(size), sum(frame[index:])) for index, size in enumerate(frame))]

    moved = []
    move = RecordBuffer._move_to_start
    monkeypatch.setattr(RecordBuffer, "_move_to_start", lambda *call: move(*call) or moved.append(call[0]._high))
    sending = threading.Thread(target=sender.sendall, args=[b"".join(sent for sent, _ in expected)])
    sending.start()

    buffer = RecordBuffer()
    assert all(bytes(next_record(buffer, receiver, coming_bytes)) == sent for sent, coming_bytes in expected)
    sending.join()
    assert max(moved) <= IDLE_BYTES or not has_one_size
    assert len(buffer._bytes) < RECORD_BYTES_MAX + IDLE_BYTES

    buffer.shrink()
    assert len(buffer._bytes) == IDLE_BYTES


def test_small_records_of_a_frame_arrive_in_one_receive(sockets):
    sender, receiver = sockets
    sender.sendall(b"".join(record(8 * KIB) for _ in range(10)))

    buffer = RecordBuffer()
    next_record(buffer, receiver, 80 * KIB)
    assert len(list(iter(buffer.take, None))) == 9


def test_oversized_record_is_refused_before_the_buffer_grows(sockets):
    sender, receiver = sockets
    sender.sendall(LENGTH.pack(RECORD_BYTES_MAX + TAG_BYTES + 1))

    buffer = RecordBuffer()
    with pytest.raises(ZmtpError, match="invalid length"):
        next_record(buffer, receiver)
    assert len(buffer._bytes) == IDLE_BYTES


def test_wait_ends_with_a_command_or_with_the_connection(sockets):
    sender, receiver = sockets
    receiver.setblocking(False)
    buffer = RecordBuffer()
    buffer.feed(memoryview(record(MIB)[:100]))

    wake_fd = os.eventfd(1)
    with pytest.raises(BlockingIOError):
        buffer.receive(receiver, MIB, wake_fd, 10**9)
    os.close(wake_fd)

    sender.close()
    assert buffer.receive(receiver, MIB, -1, 10**9) == 0
