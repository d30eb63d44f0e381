"""Encodes and decodes the one message of a TCP stream, and the envelopes around it.

    [label] | 10 | length u32 big-endian | encrypted(…)        with a keyring
    [label] | …                                                without

Here … is the message, possibly compressed. A ping, ack or error is a type byte and a map. The other two are:

    6 | Join Nodes UserStateLen | a map for each node | state      push/pull
    8 | UserMsgLen | payload                                       user message

Only the request has the label, not the response. `StreamCodec` handles both directions, and `StreamReader` decodes a
message incrementally. Counts and lengths are checked before memory is allocated for them. An invalid node in a
push/pull is skipped and counted in `left_out`, so that the other nodes are still merged. Messages are never compressed.
No I/O, no clock: the caller enforces timeouts, and handles an early end of the stream.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from typing import Final

from kvmesh.base.units import MIB
from kvmesh.discovery.gossip.wire import codec, compression, label, security
from kvmesh.discovery.gossip.wire.errors import Cause, WireError
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Kind, Message, PushedNode, PushPull, UserMessage
from kvmesh.discovery.gossip.wire.values import UINT32_MAX, Fields, first_map, flag, number, pack, take
from kvmesh.discovery.limits import LABEL_BYTES_MAX
from kvmesh.transport.limits import PEERS_MAX

STREAM_BYTES_MAX: Final = 8 * MIB
"""The limit on a stream's message, before and after decompression. memberlist allows 20 MiB, but decompression blocks
the event loop, and the state of `PEERS_MAX` nodes with the longest names and metadata is only 3 MiB."""
PUSHED_NODES_MAX: Final = 2 * PEERS_MAX
"""The limit on nodes in one push/pull, which lists recently dead nodes as well as live ones."""


type Reading[T] = Generator[None, None, T]
_ENCRYPT_HEADER_BYTES: Final = 5
_WIRE_BYTES_MAX: Final = STREAM_BYTES_MAX + _ENCRYPT_HEADER_BYTES + label.HEADER_BYTES + LABEL_BYTES_MAX


class StreamCodec:
    """Encodes and decodes one node's stream messages. The keyring may change between calls."""

    def __init__(self, keyring: Keyring | None, label: str = "") -> None:
        self._keyring = keyring
        self._label = _label_header(label)
        self._associated_data = label.encode()
        self.left_out: Counter[Cause] = Counter()
        """Invalid nodes that were skipped in otherwise valid push/pulls, by cause."""

    def seal(self, message: Message, *, answer: bool) -> bytes:
        """Encode a request or, with `answer`, a response."""
        data = _encode(message)
        if self._keyring is not None:
            header = bytes([Kind.ENCRYPT]) + (len(data) + security.OVERHEAD_BYTES).to_bytes(4, "big")
            data = header + security.seal(self._keyring, data, header + self._associated_data)
        return data if answer else self._label + data

    def reader(self, *, answer: bool) -> StreamReader:
        """Create a reader for a request or, with `answer`, for a response."""
        buffer = bytearray()
        label_header = b"" if answer else self._label
        return StreamReader(buffer, _read(buffer, self._keyring, label_header, self._associated_data, self.left_out))


class StreamReader:
    """Decodes one message incrementally. Bytes fed after the message, or after an error, are ignored."""

    def __init__(self, buffer: bytearray, reading: Reading[Message]) -> None:
        self._buffer = buffer
        self._reading = reading
        self._fed_bytes = 0

    def feed(self, data: bytes) -> Message | None:
        """Add received bytes. Returns the message once it is complete. Raises `WireError`."""
        self._buffer += data
        self._fed_bytes += len(data)

        try:
            next(self._reading)
        except StopIteration as stop:
            message: Message | None = stop.value
            return message

        if self._fed_bytes > _WIRE_BYTES_MAX:
            self._reading.close()
            raise WireError(Cause.TOO_LARGE, f"a stream of more than {STREAM_BYTES_MAX} bytes")
        return None


# --- parsers: each consumes the start of `buffer`, and yields until enough bytes have arrived ------------------------


def _read(
    buffer: bytearray, keyring: Keyring | None, label_header: bytes, associated_data: bytes, left_out: Counter[Cause]
) -> Reading[Message]:
    while not buffer:
        yield
    if buffer[0] == _ZMTP:
        raise WireError(Cause.UNKNOWN_KIND, "received a ZeroMQ greeting on the gossip port")

    while (label_bytes := label.header_bytes(buffer, label_header)) is None:
        yield
    del buffer[:label_bytes]

    while not buffer:
        yield
    if buffer[0] == Kind.ENCRYPT:
        if keyring is None:
            raise WireError(Cause.ENCRYPTED, "a stream that is encrypted, and this node has no key")
        header = yield from _read_exactly(buffer, _ENCRYPT_HEADER_BYTES)
        sealed = yield from _read_exactly(buffer, _checked_length(int.from_bytes(header[1:], "big")))
        plain = security.open_sealed(keyring, sealed, header + associated_data)
        if plain[:1] == _COMPRESS:
            plain = compression.unwrap(plain[1:], STREAM_BYTES_MAX)
        return _decode_complete(plain, left_out)

    if keyring is not None:
        raise WireError(Cause.PLAINTEXT, "a stream that is not encrypted, and this node has a key")
    if buffer[0] == Kind.COMPRESS:
        del buffer[0]
        while (extent := compression.header(bytes(buffer[: compression.HEADER_BYTES_MAX]))) is None:
            yield
        offset, length = extent
        wrapped = yield from _read_exactly(buffer, offset + _checked_length(length))
        return _decode_complete(compression.unwrap(wrapped, STREAM_BYTES_MAX), left_out)
    return (yield from _read_message(buffer, left_out))


def _decode_complete(data: bytes, left_out: Counter[Cause]) -> Message:
    """Decode `data`, which must be exactly one message."""
    buffer = bytearray(data)
    try:
        next(_read_message(buffer, left_out))
    except StopIteration as stop:
        if not buffer:
            message: Message = stop.value
            return message
    raise WireError(Cause.MALFORMED, "a message's length does not match its envelope")


def _read_message(buffer: bytearray, left_out: Counter[Cause]) -> Reading[Message]:
    """Parse a message without envelopes, starting at its type byte."""
    kind = (yield from _read_exactly(buffer, 1))[0]
    if kind == Kind.PUSH_PULL:
        return (yield from _read_push_pull(buffer, left_out))
    if kind == Kind.USER:
        fields = yield from _read_map(buffer)
        size_bytes = take(fields, b"UserMsgLen", number(0, STREAM_BYTES_MAX), 0)
        return UserMessage((yield from _read_exactly(buffer, size_bytes)))

    message_type = codec.STREAM_KINDS.get(kind)
    if message_type is None:
        raise WireError(Cause.UNKNOWN_KIND, f"a message of kind {kind} is not allowed over a stream")
    return codec.read_one(message_type, (yield from _read_map(buffer)))


def _read_push_pull(buffer: bytearray, left_out: Counter[Cause]) -> Reading[PushPull]:
    fields = yield from _read_map(buffer)
    count = take(fields, b"Nodes", number(0, UINT32_MAX), 0)
    if count > PUSHED_NODES_MAX:
        raise WireError(Cause.TOO_LARGE, f"a push/pull of {count} nodes: the limit is {PUSHED_NODES_MAX}")
    state_bytes = _checked_length(take(fields, b"UserStateLen", number(0, UINT32_MAX), 0))
    join = take(fields, b"Join", flag, False)

    nodes: list[PushedNode] = []
    for _ in range(count):
        fields = yield from _read_map(buffer)
        try:
            nodes.append(codec.read_one(PushedNode, fields))
        except WireError as error:
            left_out[error.cause] += 1
    return PushPull(join, tuple(nodes), (yield from _read_exactly(buffer, state_bytes)))


def _read_map(buffer: bytearray) -> Reading[Fields]:
    while (parsed := first_map(buffer)) is None:
        yield
    fields, size_bytes = parsed
    del buffer[:size_bytes]
    return fields


def _read_exactly(buffer: bytearray, count: int) -> Reading[bytes]:
    while len(buffer) < count:
        yield
    data = bytes(buffer[:count])
    del buffer[:count]
    return data


def _checked_length(length: int) -> int:
    if length > STREAM_BYTES_MAX:
        raise WireError(Cause.TOO_LARGE, f"a stream of {length} bytes: the limit is {STREAM_BYTES_MAX}")
    return length


def _encode(message: Message) -> bytes:
    """Encode a stream's message, without envelopes."""
    if type(message) is PushPull:
        header = {b"Join": message.join, b"Nodes": len(message.nodes), b"UserStateLen": len(message.user_state)}
        nodes = [codec.pack_one(node) for node in message.nodes]
        return b"".join([_PUSH_PULL, pack(header), *nodes, message.user_state])
    if type(message) is UserMessage:
        return _USER + pack({b"UserMsgLen": len(message.payload)}) + message.payload
    return codec.encode(message)


_PUSH_PULL: Final = bytes([Kind.PUSH_PULL])
_USER: Final = bytes([Kind.USER])
_ZMTP: Final = 0xFF
"""The first byte of a ZeroMQ greeting. It indicates that the peer's port is a mesh port, not a gossip port."""
_COMPRESS: Final = bytes([Kind.COMPRESS])
_label_header: Final = label.header
