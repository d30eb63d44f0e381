"""Both ends of a connection to the mesh port: ZMTP, the CURVE handshake, encrypted calls and encrypted records.

handshake   a client without the cluster key never gets in, and a read-only key never gets more than that
calls       whatever happens to the stream, the messages that arrive are a prefix of those that were sent
records     the same for the bytes of a bulk connection
requests    a read request that is accepted lists only parts that lie inside their chunks
"""

from __future__ import annotations

import contextlib
import socket
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import msgspec

from kvmesh.base.units import MIB
from kvmesh.transport import frames
from kvmesh.transport.access import Access, ClusterKeys, ReadOnlyKey
from kvmesh.transport.interface import Slice
from kvmesh.transport.limits import CHUNK_BYTES_MAX, MESH_PROTOCOL_VERSION
from kvmesh.transport.zmq import ciphers, secure
from kvmesh.transport.zmq.message_connection import MessageConnection
from kvmesh.transport.zmq.zmtp import MORE, STAGE_BYTES, ZmtpError
from tests.transport.ends import part_of, wants

from .choices import Case, Choices
from .values import typed

KEY = bytes(range(32))
MEMBER = ClusterKeys(lambda: [KEY])
READER = ReadOnlyKey.of(KEY)
STRANGER = ClusterKeys(lambda: [bytes(32)])
HANDSHAKE_ROUNDS = 4
RECORD_BYTES = 9000


@contextlib.contextmanager
def open_cases(_folder: Path) -> Iterator[list[Case]]:
    yield [handshake, calls, records, requests]


def handshake(choices: Choices) -> str:
    access = choices.of((MEMBER, READER, STRANGER))
    encode_socket = secure.encode_socket

    def damaged_metadata(kind: bytes, node: bytes) -> bytes:
        """Damage on the wire cannot reach the parser of the metadata, which is encrypted."""
        return choices.maybe_damaged(encode_socket(kind, node), 4)

    try:
        with mock.patch.object(secure, "encode_socket", damaged_metadata):
            _, server = _connect(choices, access, for_calls=choices.one_in(2), is_damaged=True)
    except ZmtpError:
        return "refused"
    if not server.ready:
        return "waiting"

    assert access is not STRANGER, "a client without the key got in"
    assert server._mechanism.is_read_only == (access is READER)
    return "ready"


def calls(choices: Choices) -> str:
    client, server = _connect(choices, READER, for_calls=True, is_damaged=False)
    sent = choices.some(lambda: _message(choices), fewest=1)
    encrypted = []
    for *first_parts, last_part in sent:
        encrypted += [client.frame_cipher.encrypt(MORE, part) for part in first_parts]
        encrypted.append(client.frame_cipher.encrypt(0, last_part))

    try:
        for number, parts in enumerate(_deliver(choices, choices.tampered(encrypted), server)):
            assert [parts] == sent[number : number + 1], "a message arrived after a frame was dropped or changed"
            for decode in (frames.decode_at_holder, frames.decode_at_caller):
                with contextlib.suppress(frames.FrameError):
                    decode(parts)
    except ZmtpError:
        return "refused"
    return "delivered"


def records(choices: Choices) -> str:
    holder = ciphers.AesGcmRecordCipher(KEY, as_server=True, record_bytes=RECORD_BYTES)
    reader = ciphers.AesGcmRecordCipher(KEY, as_server=False, record_bytes=RECORD_BYTES)
    sizes = choices.some(lambda: choices.of((1, 17, 4096, RECORD_BYTES, 20_000)), fewest=1)
    sent = [bytes([number]) * size for number, size in enumerate(sizes)]
    expected = b"".join(sent)

    sending, receiving = socket.socketpair()
    receiving.setblocking(False)
    with sending, receiving, mock.patch.object(ciphers, "RECORDS_PER_KEY", choices.of((1 << 24, 1, 3))):
        stream = choices.tampered([bytes(holder.encrypt(deque([part]))) for part in sent])
        try:
            for piece in choices.pieces(stream):
                sending.sendall(piece)
                for plain in _decrypt_available(choices, reader, receiving):
                    assert expected.startswith(plain), "a wrong byte was decrypted"
                    expected = expected[len(plain) :]
        except ZmtpError:
            return "refused"
    return "waiting" if expected else "delivered"


def requests(choices: Choices) -> str:
    whole = wants(range(choices.of((1, 2, 20))), 64)
    parts = choices.some(lambda: part_of(0, 64, Slice(choices.below(8), 4, 8, 1 + choices.below(7))))
    header, payload = frames.encode_read(1, MIB, 1.0, [*whole, *parts])

    try:
        message, payload = frames.decode_at_holder([choices.maybe_damaged(header, 4), choices.damaged(payload)])
    except frames.FrameError:
        return "refused"
    if not isinstance(message, frames.ReadRequest):
        return "accepted"

    wanted = frames.WantedList(message, payload)
    for index in range(wanted.count):
        _, chunk_bytes, part = wanted[index]
        assert 1 <= chunk_bytes <= CHUNK_BYTES_MAX
        if part is not None:
            end = part.offset_bytes + part.stride_bytes * (part.count - 1) + part.run_bytes
            assert end <= chunk_bytes, "a part ends beyond its chunk"
    return "accepted"


def _message(choices: Choices) -> list[bytes]:
    message = typed(choices, frames.ToHolder | frames.ToCaller, {"version": [MESH_PROTOCOL_VERSION]})
    header = choices.maybe_damaged(msgspec.msgpack.encode(message), 3)
    payload = choices.some(lambda: bytes(choices.of((1, 32, 40, 9000))), most=1)
    return [header, *payload]


def _connect(
    choices: Choices, access: Access, *, for_calls: bool, is_damaged: bool
) -> tuple[MessageConnection, MessageConnection]:
    client = MessageConnection(secure.CurveClient(access, for_calls=for_calls))
    server = MessageConnection(secure.CurveServer(MEMBER))

    for sender, receiver in [(client, server), (server, client)] * HANDSHAKE_ROUNDS:
        plain, _ = sender.take_outgoing()
        data = choices.maybe_damaged(bytes(plain), 8) if is_damaged else bytes(plain)
        assert not list(_deliver(choices, data, receiver)), "a message arrived that was never sent"
    return client, server


def _deliver(choices: Choices, data: bytes, receiver: MessageConnection) -> Iterator[list[bytes]]:
    """Feed `data` in pieces of any size, and yield the messages. Stops where the stream continues in records."""
    while data and receiver.record_cipher is None:
        room = receiver.room()
        assert room, "there is no room to receive, so the socket would seem closed"
        count = min(len(data), len(room), choices.of((MIB, 1, 9, 63, 200)))
        room[:count] = data[:count]
        receiver.received(count)
        data = data[count:]

        while (parts := receiver.message()) is not None:
            yield parts
        assert receiver.ready or len(receiver._staged) == STAGE_BYTES, "a stranger made the staging buffer grow"


def _decrypt_available(
    choices: Choices, reader: ciphers.AesGcmRecordCipher, connection: socket.socket
) -> Iterator[memoryview]:
    while True:
        into = memoryview(bytearray(choices.of((30_000, 700, RECORD_BYTES))))
        coming_bytes = choices.of((0, 20_000, 16 * MIB))
        try:
            count = reader.receive(connection, into, coming_bytes)
        except BlockingIOError:
            break
        assert count, "an open connection seems closed"
        yield into[:count]

    if choices.one_in(4):
        reader.shrink()
