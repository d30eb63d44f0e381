"""One message over a stream, and all that is wrapped around it.

    [label] | 10 | length u32 big-endian | encrypted(…)        with a keyring
    [label] | …                                                without

where … is the message, maybe compressed: its kind and a map (ping, ack, error); or

    6 | Join Nodes UserStateLen | a map for each node | state      push/pull
    8 | UserMsgLen | payload                                       user

The one that opens a stream says the label; the answer is without one. `StreamCodec` owns both directions of that, and
`StreamReader` reads a message from bytes that come in pieces. Counts and lengths are bounded before
anything is taken for them. A node of a push/pull whose values are not accepted is left out, and counted in `left_out`:
the others are worth having. Never compresses. Knows no socket and no clock: whoever reads a stream bounds its time, and
knows what an end before the message means.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from typing import Final, TypeVar

from kvmesh.discovery.gossip.wire import codec, compression, label, security
from kvmesh.discovery.gossip.wire.errors import Cause, WireError
from kvmesh.discovery.gossip.wire.keyring import Keyring
from kvmesh.discovery.gossip.wire.messages import Kind, Message, PushedNode, PushPull, UserMessage
from kvmesh.discovery.gossip.wire.values import UINT32_MAX, Fields, first_map, flag, number, pack, take
from kvmesh.discovery.limits import LABEL_BYTES_MAX
from kvmesh.transport.limits import MIB, PEERS_MAX

STREAM_BYTES_MAX: Final = 8 * MIB
"""One message over a stream, and what a compressed one may hold. memberlist's bound is 20 MiB; the state of `PEERS_MAX`
nodes with the longest names and metas is 3 MiB, and decompressing takes the loop's time."""
PUSHED_NODES_MAX: Final = 2 * PEERS_MAX
"""Nodes in one push/pull: the dead are told for a while beside the living."""


T = TypeVar("T")
Reading = Generator[None, None, T]
_ENCRYPT_HEADER_BYTES: Final = 5
_WIRE_BYTES_MAX: Final = STREAM_BYTES_MAX + _ENCRYPT_HEADER_BYTES + label.HEADER_BYTES + LABEL_BYTES_MAX


class StreamCodec:
    """Seals and reads what one node's streams carry. The keyring may change meanwhile."""

    def __init__(self, keyring: Keyring | None, label: str = "") -> None:
        self._keyring = keyring
        self._label = _label_header(label)
        self._authenticated = label.encode()
        self.left_out: Counter[Cause] = Counter()
        """Nodes that were left out of push/pulls whose others were read, by cause."""

    def seal(self, message: Message, *, answer: bool) -> bytes:
        """The message as it goes over a stream: one that we opened, or as the `answer` over one that a peer opened."""
        data = _encode(message)
        if self._keyring is not None:
            header = bytes([Kind.ENCRYPT]) + (len(data) + security.OVERHEAD_BYTES).to_bytes(4, "big")
            data = header + security.seal(self._keyring, data, header + self._authenticated)
        return data if answer else self._label + data

    def reader(self, *, answer: bool) -> StreamReader:
        """Reads what comes over a stream that a peer opened, or the `answer` over one that we opened."""
        came = bytearray()
        label_header = b"" if answer else self._label
        return StreamReader(came, _read(came, self._keyring, label_header, self._authenticated, self.left_out))


class StreamReader:
    """Reads one message. What is fed after it, or after an error, is not looked at."""

    def __init__(self, came: bytearray, reading: Reading[Message]) -> None:
        self._came = came
        self._reading = reading
        self._fed = 0

    def feed(self, data: bytes) -> Message | None:
        """More bytes. The message, once all of it came. Raises `WireError`."""
        self._came += data
        self._fed += len(data)
        try:
            next(self._reading)
        except StopIteration as stop:
            message: Message | None = stop.value
            return message
        if self._fed > _WIRE_BYTES_MAX:
            self._reading.close()
            raise WireError(Cause.TOO_LARGE, f"a stream of more than {STREAM_BYTES_MAX} bytes")
        return None


# --- reading: each takes what it needs from the front of `came`, and yields until that is there ----------------------


def _read(
    came: bytearray, keyring: Keyring | None, label_header: bytes, authenticated: bytes, left_out: Counter[Cause]
) -> Reading[Message]:
    while not came:
        yield
    if came[0] == _ZMTP:
        raise WireError(Cause.UNKNOWN_KIND, "a ZeroMQ greeting")
    while (begins := label.header_bytes(came, label_header)) is None:
        yield
    del came[:begins]
    while not came:
        yield
    if came[0] == Kind.ENCRYPT:
        if keyring is None:
            raise WireError(Cause.ENCRYPTED, "a stream that is encrypted, and this node has no key")
        header = yield from _exactly(came, _ENCRYPT_HEADER_BYTES)
        sealed = yield from _exactly(came, _accepted(int.from_bytes(header[1:], "big")))
        plain = security.open_sealed(keyring, sealed, header + authenticated)
        if plain[:1] == _COMPRESS:
            plain = compression.unwrap(plain[1:], STREAM_BYTES_MAX)
        return _whole(plain, left_out)
    if keyring is not None:
        raise WireError(Cause.PLAINTEXT, "a stream that is not encrypted, and this node has a key")
    if came[0] == Kind.COMPRESS:
        del came[0]
        while (found := compression.header(bytes(came[: compression.HEADER_BYTES_MAX]))) is None:
            yield
        wrapped = yield from _exactly(came, found[0] + _accepted(found[1]))
        return _whole(compression.unwrap(wrapped, STREAM_BYTES_MAX), left_out)
    return (yield from _message(came, left_out))


def _whole(data: bytes, left_out: Counter[Cause]) -> Message:
    """The message that `data` is, all of it."""
    came = bytearray(data)
    try:
        next(_message(came, left_out))
    except StopIteration as stop:
        if not came:
            message: Message = stop.value
            return message
    raise WireError(Cause.MALFORMED, "a message that is shorter or longer than what was wrapped")


def _message(came: bytearray, left_out: Counter[Cause]) -> Reading[Message]:
    """A message without a wrapping, from its kind on."""
    kind = (yield from _exactly(came, 1))[0]
    if kind == Kind.PUSH_PULL:
        return (yield from _push_pull(came, left_out))
    if kind == Kind.USER:
        fields = yield from _map(came)
        size_bytes = take(fields, b"UserMsgLen", number(0, STREAM_BYTES_MAX), 0)
        return UserMessage((yield from _exactly(came, size_bytes)))
    message = codec.STREAM_KINDS.get(kind)
    if message is None:
        raise WireError(Cause.UNKNOWN_KIND, f"a message of kind {kind} over a stream")
    return codec.read_one(message, (yield from _map(came)))


def _push_pull(came: bytearray, left_out: Counter[Cause]) -> Reading[PushPull]:
    fields = yield from _map(came)
    count = take(fields, b"Nodes", number(0, UINT32_MAX), 0)
    if count > PUSHED_NODES_MAX:
        raise WireError(Cause.TOO_LARGE, f"a push/pull of {count} nodes: {PUSHED_NODES_MAX} are accepted")
    state_bytes = _accepted(take(fields, b"UserStateLen", number(0, UINT32_MAX), 0))
    join = take(fields, b"Join", flag, False)
    nodes: list[PushedNode] = []
    for _ in range(count):
        fields = yield from _map(came)
        try:
            nodes.append(codec.read_one(PushedNode, fields))
        except WireError as error:
            left_out[error.cause] += 1
    return PushPull(join, tuple(nodes), (yield from _exactly(came, state_bytes)))


def _map(came: bytearray) -> Reading[Fields]:
    while (found := first_map(came)) is None:
        yield
    del came[: found[1]]
    return found[0]


def _exactly(came: bytearray, count: int) -> Reading[bytes]:
    while len(came) < count:
        yield
    data = bytes(came[:count])
    del came[:count]
    return data


def _accepted(length: int) -> int:
    if length > STREAM_BYTES_MAX:
        raise WireError(Cause.TOO_LARGE, f"a stream of {length} bytes: {STREAM_BYTES_MAX} are accepted")
    return length


def _encode(message: Message) -> bytes:
    """The message as a stream carries it, without any wrapping."""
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
"""The first byte that a mesh port sends."""
_COMPRESS: Final = bytes([Kind.COMPRESS])
_label_header: Final = label.header
