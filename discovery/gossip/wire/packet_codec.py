"""Encodes and decodes UDP packets: their messages, and the envelopes around them.

    encode  messages → compound, if there are several → CRC, if the receiver supports it → encryption → label
    decode  label → decryption → CRC → compound and compress envelopes, in any order → messages

An invalid envelope rejects the packet. An invalid message is skipped and counted in `left_out`, provided that the
packet has valid ones too: those may be acks, and one node with an invalid name must not make others look dead. Outgoing
packets are never compressed. This module uses no addresses, I/O or clock, and runs on the socket's event loop.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Sequence
from typing import Final

from kvmesh.discovery.gossip.wire import codec, compound, compression, label, security
from kvmesh.discovery.gossip.wire.errors import Cause, WireError
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Kind, Message
from kvmesh.discovery.limits import PACKET_BYTES_MAX

PACKET_MESSAGES_MAX: Final = 255
"""The limit on messages in one packet, including nested compounds. It equals the limit of a single compound."""
WRAPPINGS_MAX: Final = 4
"""The nesting limit for compound and compress envelopes. Real peers nest two deep: a compressed compound."""


CRC_HEADER_BYTES: Final = 5


def overhead_bytes(encrypted: bool, name: str) -> int:
    """An upper bound on the bytes that the CRC, encryption and the cluster label `name` add to a packet's payload."""
    encryption_bytes = security.OVERHEAD_BYTES if encrypted else 0
    return CRC_HEADER_BYTES + encryption_bytes + len(label.header(name))


class PacketCodec:
    """Encodes and decodes one node's packets. The keyring may change between calls."""

    def __init__(self, keyring: Keyring | None, label: str = "") -> None:
        self._keyring = keyring
        self._label = _label_header(label)
        self._associated_data = label.encode()
        self.left_out: Counter[Cause] = Counter()
        """Invalid messages that were skipped in otherwise valid packets, by cause."""

    def seal(self, messages: Sequence[Message], *, crc: bool) -> bytes:
        """Encode one or more messages as a packet. Set `crc` if the receiver supports protocol version 5."""
        parts = [codec.encode(message) for message in messages]
        data = parts[0] if len(parts) == 1 else compound.wrap(parts)
        if crc:
            data = _CRC + zlib.crc32(data).to_bytes(4, "big") + data
        if self._keyring is not None:
            data = security.seal(self._keyring, data, self._associated_data)
        return self._label + data

    def open(self, packet: bytes) -> list[Message]:
        """Decode a packet into its messages. Raises `WireError` if it has no valid message."""
        if len(packet) > PACKET_BYTES_MAX:
            raise WireError(Cause.TOO_LARGE, f"a packet of {len(packet)} bytes: the limit is {PACKET_BYTES_MAX}")

        data = label.strip(packet, self._label)
        if self._keyring is not None:
            data = self._decrypt(self._keyring, data)
        if data[:1] == _CRC:
            data = _strip_crc(data)

        unwrapper = _Unwrapper()
        try:
            unwrapper.collect(data, WRAPPINGS_MAX)
        except WireError as error:
            if self._keyring is None and error.cause is Cause.MALFORMED and _looks_encrypted(data):
                raise WireError(Cause.ENCRYPTED, "it looks encrypted, and this node has no key") from None
            raise

        if not unwrapper.messages:
            raise unwrapper.first_error or WireError(Cause.MALFORMED, "a packet without a message")
        self.left_out.update(unwrapper.left_out)
        return unwrapper.messages

    def _decrypt(self, keyring: Keyring, data: bytes) -> bytes:
        try:
            return security.open_sealed(keyring, data, self._associated_data)
        except WireError:
            if _looks_plain(data):
                raise WireError(Cause.PLAINTEXT, "it is not encrypted, and this node has a key") from None
            raise


class _Unwrapper:
    """Removes the envelopes of one packet. The limits on messages and decompressed bytes apply to the whole packet."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.left_out: Counter[Cause] = Counter()
        self.first_error: WireError | None = None
        """The error of the first message that was skipped."""
        self._messages_left = PACKET_MESSAGES_MAX
        self._bytes_left = PACKET_BYTES_MAX

    def collect(self, data: bytes, depth_left: int) -> None:
        """Collect the messages in `data`. Raises `WireError` if `data` itself is invalid; skips invalid compound
        parts."""
        kind = data[0] if data else None
        if kind != Kind.COMPOUND and kind != Kind.COMPRESS:
            self.messages.append(codec.decode(data))
            return

        if not depth_left:
            raise WireError(Cause.TOO_DEEP, f"more than {WRAPPINGS_MAX} nested envelopes")
        if kind == Kind.COMPRESS:
            inner = compression.unwrap(data[1:], self._bytes_left)
            self._bytes_left -= len(inner)
            self.collect(inner, depth_left - 1)
            return

        parts = compound.unwrap(data[1:])
        self._messages_left -= len(parts)
        if self._messages_left < 0:
            raise WireError(Cause.TOO_LARGE, f"a packet of more than {PACKET_MESSAGES_MAX} messages")

        for part in parts:
            try:
                self.collect(part, depth_left - 1)
            except WireError as error:
                self.left_out[error.cause] += 1
                self.first_error = self.first_error or error


def _strip_crc(data: bytes) -> bytes:
    if len(data) < CRC_HEADER_BYTES:
        raise WireError(Cause.MALFORMED, "a truncated CRC header")
    inner = data[CRC_HEADER_BYTES:]
    if zlib.crc32(inner) != int.from_bytes(data[1:CRC_HEADER_BYTES], "big"):
        raise WireError(Cause.BAD_CRC, "the packet's CRC does not match")
    return inner


def _looks_plain(data: bytes) -> bool:
    """Whether a packet that failed to decrypt looks like plaintext.

    A first byte of 0 or 1 is either a ping's type or an encryption version, but only a ping contains "SeqNo".
    """
    if not data:
        return False
    if data[0] <= security.VERSION:
        return _SEQ_NO in data
    return data[0] <= Kind.ERROR


def _looks_encrypted(data: bytes) -> bool:
    """Whether a packet that failed to decode may be encrypted."""
    return len(data) >= security.OVERHEAD_BYTES and data[0] <= security.VERSION and _SEQ_NO not in data


_CRC: Final = bytes([Kind.CRC])
_SEQ_NO: Final = b"SeqNo"
_label_header: Final = label.header
