"""Encryption after a CURVE handshake, between a socket and ZMTP.

`CurveFrameCipher` is CURVE's own format, which libzmq speaks: it encrypts each frame with its flags. It is slow, and
used only for calls. `AesGcmRecordCipher` is for chunk data: the whole stream is sent in records of AES-256-GCM,

    length u32 big-endian | ciphertext and tag

The length is authenticated. The nonce is the number of the record, which is not sent. So a record that is dropped,
replayed or reordered cannot be decrypted, and the connection ends. Each direction has its own key, and a new one after
`RECORDS_PER_KEY` records. A record is encrypted from the arena, and decrypted into its buffer, without an intermediate
copy. Both release the GIL.

One thread at a time may use each direction of a cipher.
"""

from __future__ import annotations

import socket
import struct
from collections import deque
from typing import Final

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from nacl import bindings as nacl
from nacl.exceptions import CryptoError

from kvmesh.transport.access import expand
from kvmesh.transport.limits import KIB, MIB
from kvmesh.transport.zmq.zmtp import COMMAND, LONG, MORE, Buffer, FrameCipher, RecordCipher, ZmtpError, frame_header

RECORD_BYTES: Final = 128 * KIB
"""The largest plaintext of a record for a peer that does not advertise a limit."""
RECORD_BYTES_MAX: Final = 512 * KIB
"""The largest plaintext of a record that this node accepts, and advertises in the handshake."""
RECORDS_PER_KEY: Final = 1 << 24
"""One key encrypts at most 2 TiB. AES-GCM allows more, so no connection comes near its limit."""
ENCRYPTED_AT_ONCE_BYTES: Final = 1 * MIB
"""How many bytes are encrypted before each send: few enough that they are still in the CPU cache when sent."""
RECEIVED_AT_ONCE_BYTES: Final = 2 * RECORD_BYTES_MAX
LENGTH: Final = struct.Struct(">I")
TAG_BYTES: Final = 16
MESSAGE: Final = b"\x07MESSAGE"
BOX_FLAGS: Final = {b"\0": 0, b"\1": MORE, b"\2": COMMAND}
"""ZMTP's flags for the first byte of a decrypted frame."""


class AesGcmRecordCipher(RecordCipher):
    """Encrypts the stream of a bulk connection in AES-256-GCM records."""

    def __init__(self, shared: bytes, *, as_server: bool, record_bytes: int = RECORD_BYTES) -> None:
        """`shared`: the secret from the handshake, unique to this connection.
        `record_bytes`: the largest plaintext of a record that the peer accepts."""
        self._record_bytes = min(record_bytes, RECORD_BYTES_MAX)
        to_reader, to_holder = (expand(shared, f"kvmesh records 1 {way}") for way in ("to reader", "to holder"))
        self._out = _Keys(to_reader if as_server else to_holder)
        self._in = _Keys(to_holder if as_server else to_reader)

        self._raw = memoryview(bytearray(RECEIVED_AT_ONCE_BYTES))
        self._low = self._high = 0
        self._plain = memoryview(b"")
        """Decrypted bytes that the caller has not taken yet."""

    # --- receiving ---------------------------------------------------------------------------------------------------
    @property
    def has_buffered(self) -> bool:
        return bool(self._plain) or self._size() > 0

    def feed(self, data: memoryview) -> None:
        self._raw[: len(data)] = data
        self._high = len(data)

    def receive(self, connection: socket.socket, into: memoryview) -> int:
        if not self._plain:
            while not (size_bytes := self._size()):
                if not self._receive_raw(connection):
                    return 0

            direct = into[:size_bytes] if size_bytes <= len(into) else memoryview(bytearray(size_bytes))
            at = self._low + LENGTH.size
            length = self._raw[self._low : at]
            self._low = at + size_bytes + TAG_BYTES

            cipher, nonce = self._in.next()
            try:
                cipher.decrypt_into(nonce, self._raw[at : self._low], length, direct)
            except InvalidTag:
                raise ZmtpError("a record failed authentication: modified, dropped or replayed") from None

            if size_bytes <= len(into):
                return size_bytes
            self._plain = direct

        count = min(len(into), len(self._plain))
        into[:count] = self._plain[:count]
        self._plain = self._plain[count:]
        return count

    def _size(self) -> int:
        """The size of the next record's plaintext if the whole record has been received, otherwise 0."""
        buffered_bytes = self._high - self._low - LENGTH.size
        if buffered_bytes < 0:
            return 0

        record_bytes: int = LENGTH.unpack_from(self._raw, self._low)[0]
        if not TAG_BYTES < record_bytes <= RECORD_BYTES_MAX + TAG_BYTES:
            raise ZmtpError(f"an encrypted record has the invalid length {record_bytes}")
        return record_bytes - TAG_BYTES if buffered_bytes >= record_bytes else 0

    def _receive_raw(self, connection: socket.socket) -> int:
        if self._low == self._high:
            self._low = self._high = 0
        elif self._low:
            rest = self._high - self._low
            self._raw[:rest] = self._raw[self._low : self._high]
            self._low = 0
            self._high = rest

        count = connection.recv_into(self._raw[self._high :])
        self._high += count
        return count

    # --- sending -----------------------------------------------------------------------------------------------------
    def encrypt(self, sending: deque[Buffer]) -> memoryview:
        pieces: list[memoryview] = []
        total = 0
        while sending and total < ENCRYPTED_AT_ONCE_BYTES:
            whole = memoryview(sending.popleft()).cast("B")
            piece = whole[: self._record_bytes]
            if len(piece) < len(whole):
                sending.appendleft(whole[self._record_bytes :])
            if piece:
                pieces.append(piece)
                total += LENGTH.size + len(piece) + TAG_BYTES

        encrypted = np.empty(total, np.uint8).data
        at = 0
        for piece in pieces:
            body_at = at + LENGTH.size
            end = body_at + len(piece) + TAG_BYTES
            LENGTH.pack_into(encrypted, at, end - body_at)
            cipher, nonce = self._out.next()
            cipher.encrypt_into(nonce, piece, encrypted[at:body_at], encrypted[body_at:end])
            at = end
        return encrypted


class _Keys:
    """The current key and the record counter for one direction of a connection. Rekeys every `RECORDS_PER_KEY`."""

    __slots__ = ("_cipher", "_count", "_secret")

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._cipher = AESGCM(secret)
        self._count = 0

    def next(self) -> tuple[AESGCM, bytes]:
        """The key and the nonce of the next record."""
        if self._count == RECORDS_PER_KEY:
            self._secret = expand(self._secret, "kvmesh records 1 next")
            self._cipher = AESGCM(self._secret)
            self._count = 0
        self._count += 1
        return self._cipher, self._count.to_bytes(12, "big")


class CurveFrameCipher(FrameCipher):
    """Encrypts each frame in CURVE's own MESSAGE format."""

    def __init__(self, shared: bytes, *, as_server: bool, peer_nonce: int) -> None:
        self._shared = shared
        if as_server:
            self._our_prefix = b"CurveZMQMESSAGES"
            self._peer_prefix = b"CurveZMQMESSAGEC"
        else:
            self._our_prefix = b"CurveZMQMESSAGEC"
            self._peer_prefix = b"CurveZMQMESSAGES"
        self._peer_nonce = peer_nonce
        self._nonce = 3  # higher than any nonce that either end uses in the handshake

    def decrypt(self, flags: int, body: bytes) -> tuple[int, bytes]:
        short_nonce = body[8:16]
        nonce = int.from_bytes(short_nonce, "big")
        if flags & ~LONG or not body.startswith(MESSAGE) or nonce <= self._peer_nonce:
            raise ZmtpError("a message is out of order, or not encrypted")

        try:
            plain = nacl.crypto_box_open_afternm(body[16:], self._peer_prefix + short_nonce, self._shared)
        except CryptoError:
            raise ZmtpError("a message failed authentication") from None
        self._peer_nonce = nonce

        inner_flags = BOX_FLAGS.get(plain[:1])
        if inner_flags is None:
            raise ZmtpError("an encrypted message has missing or invalid flags")
        return inner_flags, plain[1:]

    def encrypt(self, flags: int, body: Buffer) -> bytes:
        short_nonce = self._nonce.to_bytes(8, "big")
        self._nonce += 1

        if flags & COMMAND:
            flag = b"\2"
        elif flags & MORE:
            flag = b"\1"
        else:
            flag = b"\0"
        encrypted = nacl.crypto_box_afternm(flag + body, self._our_prefix + short_nonce, self._shared)
        return frame_header(0, 16 + len(encrypted)) + MESSAGE + short_nonce + encrypted
