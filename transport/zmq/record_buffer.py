"""Receives the encrypted records of one connection (ciphers.py), each at the place where it is decrypted.

Moving bytes in Python holds the GIL. So a receive ends shortly after the end of a record, and only those few bytes ever
move. Small records are received in batches. The buffer grows only for records that a peer sends after the handshake,
and an idle connection gives it back.

One thread at a time may use a buffer.
"""

from __future__ import annotations

import socket
import struct
from typing import Final

import numpy as np

from kvmesh.base.units import KIB, MIB
from kvmesh.transport.zmq.socket_calls import RECEIVE
from kvmesh.transport.zmq.zmtp import STAGE_BYTES, ZmtpError

LENGTH: Final = struct.Struct(">I")
TAG_BYTES: Final = 16
OVERHEAD_BYTES: Final = LENGTH.size + TAG_BYTES
RECORD_BYTES_MAX: Final = 4 * MIB
"""The largest plaintext of a record that this node accepts, and advertises in the handshake."""
AHEAD_BYTES: Final = 4 * KIB
"""How far a receive may go beyond its last record. That covers the next message's header."""
IDLE_BYTES: Final = 2 * STAGE_BYTES
BATCH_WAIT_MS: Final = 4
"""The longest wait for the rest of a batch, since its first record may complete a chunk."""


class RecordBuffer:
    """The received ciphertext that has not been decrypted yet."""

    def __init__(self) -> None:
        self._bytes = memoryview(bytearray(IDLE_BYTES))
        self._low = 0
        self._high = 0

    @property
    def has_record(self) -> bool:
        """Whether `take` would return a record."""
        return self._low + self._next_bytes() <= self._high

    def feed(self, data: memoryview) -> None:
        """Begin with the bytes that arrived together with the handshake."""
        self._bytes[: len(data)] = data
        self._high = len(data)

    def take(self) -> memoryview | None:
        """The next record with its length, valid until the next call; None if it is incomplete."""
        start = self._low
        end = start + self._next_bytes()
        if end > self._high:
            return None

        self._low = end
        return self._bytes[start:end]

    def receive(self, connection: socket.socket, coming_bytes: int, wake_fd: int, wait_ms: int) -> int:
        """Receive more of an incomplete record, as `socket.recv_into`. See `RecordCipher.receive`."""
        record_bytes = self._next_bytes()
        unread_bytes = self._high - self._low
        wanted_bytes = awaited_bytes = record_bytes

        # The chunks of a frame have one size, and so have their records.
        plain_bytes = record_bytes - OVERHEAD_BYTES
        records = min(coming_bytes // plain_bytes, RECORD_BYTES_MAX // record_bytes) if plain_bytes > 0 else 0
        if records > 1 and (unread_bytes <= IDLE_BYTES or not self._low):
            wanted_bytes = records * record_bytes
            awaited_bytes = records * plain_bytes + OVERHEAD_BYTES
            wait_ms = min(wait_ms, BATCH_WAIT_MS)

        if self._low + wanted_bytes > len(self._bytes) or (self._low and unread_bytes <= IDLE_BYTES):
            self._move_to_start(wanted_bytes + AHEAD_BYTES)

        room = self._bytes[self._high : self._low + wanted_bytes + AHEAD_BYTES]
        if RECEIVE is None or not wait_ms:
            count = connection.recv_into(room)
        else:
            count = RECEIVE(connection.fileno(), room, awaited_bytes - unread_bytes, wake_fd, wait_ms)
        self._high += count
        return count

    def shrink(self) -> None:
        """Give back a large buffer, unless it has unread bytes."""
        if self._low == self._high and len(self._bytes) > IDLE_BYTES:
            self._bytes = memoryview(bytearray(IDLE_BYTES))
            self._low = self._high = 0

    def _next_bytes(self) -> int:
        """The size of the next record on the wire or, until that is known, the size of its length."""
        if self._high - self._low < LENGTH.size:
            return LENGTH.size

        body_bytes: int = LENGTH.unpack_from(self._bytes, self._low)[0]
        if not TAG_BYTES < body_bytes <= RECORD_BYTES_MAX + TAG_BYTES:
            raise ZmtpError(f"an encrypted record has the invalid length {body_bytes}")
        return LENGTH.size + body_bytes

    def _move_to_start(self, capacity_bytes: int) -> None:
        unread = self._bytes[self._low : self._high]
        if capacity_bytes > len(self._bytes):
            self._bytes = np.empty(capacity_bytes, np.uint8).data

        self._bytes[: len(unread)] = unread
        self._low = 0
        self._high = len(unread)
