"""How the simulated network represents packets and streams, and whether it counts their bytes.

wire      messages travel as   byte counts
None      objects              none for packets, estimates for streams; the fastest
Counted   objects              computed from the messages' encoded sizes
Encoded   bytes                exact; the receiver decodes them with the product's codec
"""

from __future__ import annotations

from functools import lru_cache
from typing import Protocol

from kvmesh.discovery.gossip.wire import codec, packet_codec
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Message, PushPull
from kvmesh.discovery.gossip.wire.packet_codec import CRC_HEADER_BYTES, PacketCodec
from kvmesh.discovery.gossip.wire.stream_codec import StreamCodec


class Wire(Protocol):
    """How the simulated network carries messages: as objects or bytes. `packet_bytes` is the latest packet's size."""

    packet_bytes: int

    @property
    def left_out(self) -> int:
        """The number of gossip messages and push/pull entries that were skipped because they could not be decoded."""

    def packet(self, messages: tuple[Message, ...], crc: bool) -> bytes | None:
        """Encode a packet, or return None if its messages travel as objects."""

    def opened(self, data: bytes) -> tuple[Message, ...]:
        """Decode a packet into its messages."""

    def stream(self, message: Message, *, answer: bool) -> tuple[Message | bytes, int]:
        """Return a TCP stream's message, either encoded or as the object itself, and its encoded size in bytes."""

    def read(self, content: Message | bytes, *, answer: bool) -> Message:
        """Return the message that was received on a TCP stream, decoding `content` if it is bytes."""


@lru_cache(maxsize=1 << 16)
def message_bytes(message: Message) -> int:
    """Return a message's encoded size, without packet overhead."""
    return len(codec.encode(message))


class Counted:
    """A `Wire` that passes messages as objects, and computes the size that they would have if encoded."""

    left_out = 0

    def __init__(self, *, encrypted: bool = False) -> None:
        self.packet_bytes = 0
        self._overhead_bytes = packet_codec.overhead_bytes(encrypted, "") - CRC_HEADER_BYTES
        self._streams = StreamCodec(None)

    def packet(self, messages: tuple[Message, ...], crc: bool) -> None:
        size = sum(map(message_bytes, messages)) + self._overhead_bytes
        if len(messages) > 1:
            size += 2 + 2 * len(messages)
        self.packet_bytes = size + (CRC_HEADER_BYTES if crc else 0)

    def opened(self, data: bytes) -> tuple[Message, ...]:
        raise AssertionError("nothing passes as bytes")

    def stream(self, message: Message, *, answer: bool) -> tuple[Message, int]:
        return message, len(self._streams.seal(message, answer=answer))

    def read(self, content: Message | bytes, *, answer: bool) -> Message:
        assert isinstance(content, Message)
        return content


class Encoded:
    """A `Wire` that encodes and decodes every message with the product's codecs."""

    def __init__(self, *, key: bytes | None = None, label: str = "") -> None:
        self.packet_bytes = 0
        keyring = None if key is None else Keyring([key])
        self._packets = PacketCodec(keyring, label)
        self._streams = StreamCodec(keyring, label)

    def packet(self, messages: tuple[Message, ...], crc: bool) -> bytes:
        data = self._packets.seal(messages, crc=crc)
        self.packet_bytes = len(data)
        return data

    def opened(self, data: bytes) -> tuple[Message, ...]:
        return tuple(self._packets.open(data))

    @property
    def left_out(self) -> int:
        """The number of messages and push/pull entries that could not be decoded."""
        return self._packets.left_out.total() + self._streams.left_out.total()

    def stream(self, message: Message, *, answer: bool) -> tuple[bytes, int]:
        data = self._streams.seal(message, answer=answer)
        return data, len(data)

    def read(self, content: Message | bytes, *, answer: bool) -> Message:
        assert isinstance(content, bytes)
        reader = self._streams.reader(answer=answer)
        half = len(content) // 2
        assert reader.feed(content[:half]) is None, "half a message was taken for one"
        message = reader.feed(content[half:])
        assert message is not None, "a whole message was not recognised"
        return message


def guessed_stream_bytes(message: Message) -> int:
    """Estimate a TCP message's size without encoding it, for simulations that do not count exact bytes."""
    return 100 + (150 * len(message.nodes) + len(message.user_state) if isinstance(message, PushPull) else 0)
