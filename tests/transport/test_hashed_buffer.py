"""The C and Python implementations of `HashedBuffer` write the same bytes and give the same checksums and errors."""

from __future__ import annotations

import fcntl
import os
import socket
import subprocess
import sys
import termios
import threading
from collections.abc import Callable, Iterator

import pytest
import xxhash
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.base.units import MIB
from kvmesh.transport.hashed_buffer import COMPILED, HashedBuffer, PlainHashedBuffer, hashed_buffer
from tests.support.waiting import wait_until
from tests.transport.ends import LONG_S, pattern

Make = Callable[[memoryview], HashedBuffer]
# Sizes around XXH3's boundaries: its short-input limit (240 bytes), stripes (64) and blocks (1024).
SIZES = [1, 63, 240, 241, 256, 1023, 1024, 1025, 1088, 1089, 2048, 2049, 5000, 65_536, MIB + 7]


@pytest.fixture(params=["plain", "compiled"])
def make(request: pytest.FixtureRequest) -> Make:
    if request.param == "plain":
        return PlainHashedBuffer
    if COMPILED is None:
        pytest.skip("the C one was not compiled here")
    return COMPILED


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with ours, theirs:
        yield ours, theirs


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("past_cache", [False, True])
@pytest.mark.parametrize("at_once", [7, 1024, 4096, 1 << 30])
def test_copy_fills_buffer_and_hashes_it(make: Make, size: int, past_cache: bool, at_once: int) -> None:
    if size // at_once > 10_000:
        at_once = 1000
    content, into = pattern(3, size), bytearray(size)
    hashed = make(memoryview(into))
    for at in range(0, size, at_once):
        hashed.copy(memoryview(content)[at : at + at_once], past_cache)
    assert into == content
    assert hashed.digest() == xxhash.xxh3_64_intdigest(content)


@pytest.mark.long  # thousands of draws
@given(st.data())
def test_any_mix_of_copies_and_in_place_writes_gives_the_same_checksum(data: st.DataObject) -> None:
    size = data.draw(st.integers(1, 5000))
    content = memoryview(os.urandom(size))
    for make in (PlainHashedBuffer, COMPILED or PlainHashedBuffer):
        into = memoryview(bytearray(size + 64))[data.draw(st.integers(0, 64)) :][:size]
        hashed, at = make(into), 0
        while at < size:
            piece = content[at : at + data.draw(st.integers(1, size))]
            if data.draw(st.booleans()):
                hashed.copy(piece, data.draw(st.booleans()))
            else:
                into[at : at + len(piece)] = piece
                hashed.written(len(piece))
            at += len(piece)
        assert into == content
        assert hashed.digest() == xxhash.xxh3_64_intdigest(content)


def test_receive_fills_buffer_and_hashes_it(make: Make, pair: tuple[socket.socket, socket.socket]) -> None:
    ours, theirs = pair
    content, into = pattern(4, 3 * MIB), memoryview(bytearray(3 * MIB))
    hashed, at = make(into), 0
    with pytest.raises(BlockingIOError):
        hashed.receive(ours.fileno(), 10)
    sending = threading.Thread(target=theirs.sendall, args=(content,))
    sending.start()
    while at < len(into):
        try:
            at += hashed.receive(ours.fileno(), min(MIB + 5, len(into) - at))
        except BlockingIOError:
            continue
    sending.join()
    assert into == content
    assert hashed.digest() == xxhash.xxh3_64_intdigest(content)


def test_receive_takes_no_more_than_requested(make: Make, pair: tuple[socket.socket, socket.socket]) -> None:
    ours, theirs = pair
    theirs.send(b"abcdef")
    hashed = make(memoryview(bytearray(5)))
    assert hashed.receive(ours.fileno(), 4) == 4
    assert ours.recv(10) == b"ef"


@pytest.mark.parametrize("is_woken", [False, True])
def test_wake_fd_interrupts_receive_even_while_data_is_available(is_woken: bool) -> None:
    if COMPILED is None:
        pytest.skip("the C one was not compiled here")

    size_bytes = 5 * MIB // 2
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), timeout=LONG_S) as theirs,
        listener.accept()[0] as ours,
    ):
        # Linux grows a TCP socket's buffer to hold its low-water mark, also for a user who may not set that size.
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size_bytes)
        theirs.sendall(bytes(size_bytes))
        wait_until(lambda: unread_bytes(ours) == size_bytes, LONG_S, "the socket holds all")
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

        wake_fd = os.eventfd(is_woken)
        count = COMPILED(memoryview(bytearray(size_bytes))).receive(ours.fileno(), size_bytes, wake_fd, 60_000)

    os.close(wake_fd)
    assert count >= 2 * MIB
    assert (count < size_bytes) == is_woken


def unread_bytes(connection: socket.socket) -> int:
    return int.from_bytes(fcntl.ioctl(connection, termios.FIONREAD, bytes(4)), sys.byteorder)


def test_receive_returns_remaining_bytes_before_reporting_the_close(
    make: Make, pair: tuple[socket.socket, socket.socket]
) -> None:
    ours, theirs = pair
    theirs.send(b"abc")
    theirs.close()
    hashed = make(memoryview(bytearray(10)))
    assert hashed.receive(ours.fileno(), 10) == 3
    with pytest.raises(ConnectionResetError):
        hashed.receive(ours.fileno(), 7)


def test_out_of_bounds_writes_are_rejected(make: Make, pair: tuple[socket.socket, socket.socket]) -> None:
    around = bytearray(30)
    hashed = make(memoryview(around)[10:20])
    for act in (
        lambda: hashed.copy(memoryview(bytes(11))),
        lambda: hashed.written(11),
        lambda: hashed.written(-1),
        lambda: hashed.receive(pair[0].fileno(), 11),
        hashed.digest,
    ):
        with pytest.raises(ValueError):
            act()
    hashed.copy(memoryview(b"x" * 10))
    with pytest.raises(ValueError):
        hashed.copy(memoryview(b"y"))
    assert around == bytes(10) + b"x" * 10 + bytes(10)


def test_hashed_buffer_requires_writable_memory(make: Make) -> None:
    with pytest.raises((BufferError, TypeError, ValueError)):
        make(memoryview(b"read only")).copy(memoryview(b"x"))


def test_underlying_memory_is_released_on_close_or_garbage_collection(make: Make) -> None:
    into = bytearray(10)
    hashed = make(memoryview(into))
    hashed.close()
    with pytest.raises(ValueError):
        hashed.written(1)
    into.append(1)  # resizing fails while a buffer is exported
    another = make(memoryview(into))
    del another
    into.append(1)


def test_concurrent_use_by_two_threads_is_refused() -> None:
    """Only the C implementation needs this check: it releases the GIL, which protects the Python implementation."""
    if COMPILED is None:
        pytest.skip("the C one was not compiled here")
    size = 256 * MIB
    hashed = COMPILED(memoryview(bytearray(size)))
    refused = 0

    def hash_all() -> None:
        nonlocal refused
        try:
            hashed.written(size)
        except ValueError:
            refused += 1

    threads = [threading.Thread(target=hash_all) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert refused == 3, "also after the first is done: there is no room then"


def test_c_implementation_is_used_unless_disabled() -> None:
    assert hashed_buffer is (COMPILED or PlainHashedBuffer)
    code = "from kvmesh.transport import hashed_buffer as f; print(f.hashed_buffer.__name__)"
    said = subprocess.run([sys.executable, "-c", code], env=os.environ | {"KVMESH_PLAIN": "1"}, capture_output=True)
    assert said.stdout.strip() == b"PlainHashedBuffer"
