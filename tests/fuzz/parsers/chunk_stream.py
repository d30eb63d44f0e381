"""The reader's side of a chunk stream, whose holder sends wrong items, wrong payloads and damaged frames.

A chunk that is reported as received has exactly its bytes, no chunk has two results, nothing is written outside the
buffers, and the read ends once. From an intact stream, every chunk is received.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import msgspec

from kvmesh.transport.checksum import checksum, mask_checksum
from kvmesh.transport.counters import Counters
from kvmesh.transport.frames import HELD, Bulk, Item, ToReader, encode
from kvmesh.transport.interface import Landing, Outcome, Want
from kvmesh.transport.limits import MESH_PROTOCOL_VERSION
from kvmesh.transport.zmq.connection_pool import PeerConnection
from kvmesh.transport.zmq.handshake import Null
from kvmesh.transport.zmq.reads import BulkRead, ReadReceiver
from kvmesh.transport.zmq.zmtp import ZmtpConnection
from tests.transport.ends import LONG_S, key, pattern
from tests.transport.scripted_peers import GREETING, READY, frames

from .choices import Case, Choices
from .values import INTEGERS, typed

READ_ID = 1
GUARD = b"\xa5" * 64
"""The bytes on both sides of each buffer."""


class OneConnectionPool:
    """In place of a `ConnectionPool`: one connection on a socket pair, which sends nothing."""

    def __init__(self, receiving: socket.socket) -> None:
        self.connection = PeerConnection("holder:1", ZmtpConnection(Null()), 0.0, 0.0, receiving, connected=True)

    def connection_for(self, _address: str) -> PeerConnection:
        return self.connection

    def close(self, connection: PeerConnection) -> None:
        connection.closed = True

    def flush(self, connection: PeerConnection) -> None:
        connection.zmtp.take_outgoing()

    def read_ended(self, _connection: PeerConnection) -> None:
        pass


@contextlib.contextmanager
def open_cases(_folder: Path) -> Iterator[list[Case]]:
    yield [chunk_stream]


def chunk_stream(choices: Choices) -> str:
    sizes = choices.some(lambda: choices.of((100, 1, 3000, 20_000)), fewest=1)
    chunks = [pattern(number + 1, size + 8)[8:] for number, size in enumerate(sizes)]
    buffers = [bytearray(GUARD + bytes(size) + GUARD) for size in sizes]
    wants = [Want(key(number), memoryview(buffer)[len(GUARD) : -len(GUARD)]) for number, buffer in enumerate(buffers)]

    is_intact = choices.one_in(4)
    messages = list(_messages(choices, chunks, is_intact))
    stream = b"".join(messages) if is_intact else choices.tampered(messages)
    landings = _read(wants, choices.pieces(GREETING + READY + stream))

    received = [landing.index for landing in landings if landing.outcome is Outcome.LANDED]
    assert all(wants[index].into == chunks[index] for index in received), "a wrong byte was received"
    assert len({landing.index for landing in landings}) == len(landings), "a chunk has two results"
    assert all(buffer.startswith(GUARD) and buffer.endswith(GUARD) for buffer in buffers), "written outside a buffer"

    if len(received) == len(chunks):
        return "received"
    assert not is_intact, "a chunk of an intact stream is missing"
    return "corrupt" if any(landing.outcome is Outcome.CORRUPT for landing in landings) else "incomplete"


def _messages(choices: Choices, chunks: list[bytes], is_intact: bool) -> Iterator[bytes]:
    """The holder's messages. Each has the next piece of some of the chunks."""
    unsent = {index: list(choices.pieces(chunk, cuts_max=2)) for index, chunk in enumerate(chunks)}
    while unsent:
        items = []
        payload = b""
        for index in sorted(set(choices.some(lambda: choices.of(list(unsent)), fewest=1))):
            offset = len(chunks[index]) - sum(map(len, unsent[index]))
            piece = unsent[index].pop(0)
            if not unsent[index]:
                del unsent[index]

            item = Item(index, HELD, mask_checksum(checksum(chunks[index]), key(index), None), offset, len(piece))
            items.append(item if is_intact or not choices.one_in(6) else _changed(choices, item))
            payload += piece

        header = encode(Bulk(MESH_PROTOCOL_VERSION, READ_ID, items))
        if not is_intact:
            payload = choices.maybe_damaged(payload, 8)
            if choices.one_in(12):
                header = encode(typed(choices, ToReader, {"version": [MESH_PROTOCOL_VERSION], "id": [READ_ID]}))
        yield frames(header, *choices.pieces(payload))


def _changed(choices: Choices, item: Item) -> Item:
    field = choices.of(Item.__struct_fields__)
    value = getattr(item, field)
    return msgspec.structs.replace(item, **{field: choices.of((value ^ 1, value ^ 2, choices.of(INTEGERS)))})


def _read(wants: list[Want], packets: Iterable[bytes]) -> list[Landing]:
    """Read `wants` from a holder that sends `packets`, and then closes the connection."""
    landings: list[Landing] = []
    ends: list[int] = []

    def call_each(callbacks: Iterable[Callable[[], None]]) -> None:
        for callback in callbacks:
            callback()

    sending, receiving = socket.socketpair()
    receiving.setblocking(False)
    with sending, receiving:
        pool = OneConnectionPool(receiving)
        receiver = ReadReceiver(pool, Counters(), call_each, commands=())
        ends_s = time.monotonic() + LONG_S
        receiver.start(BulkRead("holder:1", wants, ends_s, landings.extend, lambda: ends.append(len(landings))))

        for packet in packets:
            sending.sendall(packet)
            while receiver.receive(pool.connection):
                pass
        sending.close()
        receiver.receive(pool.connection)

    assert ends == [len(landings)], "the read must end once, after its last result"
    return landings
