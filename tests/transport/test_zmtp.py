"""The client side of ZMTP (ZeroMQ's wire protocol): golden bytes, arbitrary fragmentation and malformed input."""

from __future__ import annotations

import itertools
import socket
from collections import deque
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.transport.access import ClusterKeys
from kvmesh.transport.limits import (
    FRAME_BYTES_MAX,
    HANDSHAKE_TIMEOUT_S,
    HEADER_BYTES_MAX,
    HEARTBEAT_INTERVAL_S,
    HEARTBEAT_TIMEOUT_S,
    QUIET_HEARTBEAT_INTERVAL_S,
    QUIET_HEARTBEAT_TIMEOUT_S,
)
from kvmesh.transport.zmq import zmtp
from kvmesh.transport.zmq.handshake import Null
from kvmesh.transport.zmq.secure import CurveClient, CurveServer
from kvmesh.transport.zmq.zmtp import (
    PARTS_PER_MESSAGE_MAX,
    UNSENT_BYTES_MAX,
    FirstFrame,
    NextFrame,
    ZmtpConnection,
    ZmtpError,
)

GREETING = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\x01NULL" + bytes(16) + b"\0" + bytes(31)
OUR_READY = b"\x04\x29\x05READY\x0bSocket-Type\0\0\0\x06DEALER\x08Identity\0\0\0\0"
READY = b"\x04\x29\x05READY\x0bSocket-Type\0\0\0\x06ROUTER\x08Identity\0\0\0\0"
WELCOME = GREETING + READY
PING = b"\x04\x07\x04PING\0\x3c"


def frame(flags: int, body: bytes, size: int | None = None) -> bytes:
    """Encode a frame as the peer would. `size` overrides its length field."""
    size = len(body) if size is None else size
    if size < 256:
        return bytes((flags, size)) + body
    return bytes((flags | 2,)) + size.to_bytes(8, "big") + body


class Receiver:
    """Feeds a `ZmtpConnection` as a socket reader would: into its staging buffer, or directly into a frame's body."""

    def __init__(self, connection: ZmtpConnection) -> None:
        self.connection = connection
        self.seen: list[FirstFrame | bytes] = []
        """The first frame of each message, and the bodies of its other frames."""
        self._body = bytearray()

    def feed(self, data: bytes, at_once: int = 1 << 30) -> None:
        """Receive `data`, at most `at_once` bytes at a time."""
        connection = self.connection
        while True:
            if connection.left:
                taken = connection.take(1 << 30)
                if not taken:
                    if not data:
                        return
                    count = min(at_once, connection.left)
                    taken, data = memoryview(data[:count]), data[count:]
                    connection.passed(len(taken))
                self._body += taken
                if not connection.left:
                    self.seen.append(bytes(self._body))
                continue
            event = connection.next()
            if isinstance(event, FirstFrame):
                self.seen.append(event)
            elif isinstance(event, NextFrame):
                self._body = bytearray()
                if not event.size_bytes:
                    self.seen.append(b"")
            elif not data:
                return
            else:
                room = connection.room()
                count = min(at_once, len(room), len(data))
                room[:count], data = data[:count], data[count:]
                connection.received(count)


def drain(connection: ZmtpConnection, data: bytes, at_once: int = 1 << 30) -> list[FirstFrame | bytes]:
    """Feed `data` to `connection`, and return the parsed frames."""
    receiver = Receiver(connection)
    receiver.feed(data, at_once)
    return receiver.seen


def opened(welcome: bytes = WELCOME) -> ZmtpConnection:
    """A connection whose handshake is over, with nothing to send."""
    connection = ZmtpConnection(Null())
    connection.open(0.0)
    assert drain(connection, welcome) == []
    connection.outgoing.clear()
    return connection


class Session:
    """A connection after a real handshake. Tests feed it and read its output as plain ZMTP frames.

    `kind`: without a cluster key; with one, for calls (each frame is encrypted); or with one, for chunks (the owner of
    the socket encrypts the stream).
    """

    def __init__(self, kind: str, *, is_quiet: bool = False) -> None:
        keys = ClusterKeys(lambda: (bytes(32),))
        ours, theirs = Null(), Null(b"ROUTER", b"DEALER")
        if kind != "no key":
            ours, theirs = CurveClient(keys, for_calls=kind == "key, calls"), CurveServer(keys)

        self.connection = ZmtpConnection(ours, whole=kind == "key, calls")
        self.connection.is_quiet = is_quiet
        self.connection.open(0.0)
        peer = ZmtpConnection(theirs)
        drain(self.connection, peer.take_outgoing()[0])  # its greeting
        while not self.connection.ready:
            drain(peer, self.connection.take_outgoing()[0])
            drain(self.connection, peer.take_outgoing()[0])
        self._cipher = peer.frame_cipher

    def on_wire(self, plain: bytes) -> bytes:
        """These frames as the peer would send them."""
        if self._cipher is None:
            return plain
        return b"".join(self._cipher.encrypt(flags, body) for flags, body in frames_of(plain))

    def feed(self, plain: bytes, at_once: int = 1 << 30) -> list[bytes]:
        """Receive these frames. Returns the bodies of those that belong to messages."""
        seen = drain(self.connection, self.on_wire(plain), at_once)
        return [item.data if isinstance(item, FirstFrame) else item for item in seen]

    def sent(self) -> bytes:
        """The frames that the connection has sent since the last call."""
        unchanged, to_encrypt = self.connection.take_outgoing()
        if self.connection.record_cipher is not None:
            assert not unchanged, "it would be sent in the clear"
            return bytes(to_encrypt)
        if self._cipher is None:
            return bytes(unchanged)
        return b"".join(frame(*self._cipher.decrypt(flags, body)) for flags, body in frames_of(unchanged))


def frames_of(stream: bytes) -> Iterator[tuple[int, bytes]]:
    """The flags and the body of each frame."""
    while stream:
        body_at = 9 if stream[0] & zmtp.LONG else 2
        end = body_at + int.from_bytes(stream[1:body_at], "big")
        yield stream[0] & ~zmtp.LONG, bytes(stream[body_at:end])
        stream = stream[end:]


KINDS = ["no key", "key, calls", "key, chunks"]


@pytest.fixture(params=KINDS)
def session(request: pytest.FixtureRequest) -> Session:
    return Session(request.param)


# --- golden bytes ------------------------------------------------------------------------------------------------
def test_greeting_and_handshake_follow_zmtp() -> None:
    connection = ZmtpConnection(Null())
    connection.open(0.0)
    assert bytes(connection.outgoing) == GREETING
    assert drain(connection, GREETING) == []
    assert bytes(connection.outgoing) == GREETING + OUR_READY
    assert not connection.ready
    assert drain(connection, READY) == []
    assert connection.ready
    assert bytes(connection.outgoing) == GREETING + OUR_READY


def test_outgoing_messages_are_queued_until_the_handshake_completes() -> None:
    connection = ZmtpConnection(Null())
    connection.open(0.0)
    assert connection.send(b"early", bytes(300))
    drain(connection, GREETING)
    assert bytes(connection.outgoing) == GREETING + OUR_READY
    drain(connection, READY)
    message = b"\x01\x05early" + b"\x02\0\0\0\0\0\0\x01\x2c" + bytes(300)
    assert bytes(connection.outgoing) == GREETING + OUR_READY + message
    connection.outgoing.clear()
    assert connection.send(b"", b"x" * 255)
    assert bytes(connection.outgoing) == b"\x01\0\0\xff" + b"x" * 255


def test_encrypted_bytes_that_arrive_with_the_end_of_the_handshake_are_received() -> None:
    keys = ClusterKeys(lambda: (bytes(32),))
    ours, peer = ZmtpConnection(CurveClient(keys, for_calls=False)), ZmtpConnection(CurveServer(keys))
    ours.open(0.0)
    while not peer.ready:
        drain(ours, peer.take_outgoing()[0])
        drain(peer, ours.take_outgoing()[0])

    first, second = (peer, ours) if not ours.ready else (ours, peer)
    assert not second.ready
    ciphertext = bytes(first.record_cipher.encrypt(deque([frame(0, b"first")])))
    drain(second, bytes(first.take_outgoing()[0]) + ciphertext)

    received = memoryview(bytearray(100))
    silent, other = socket.socketpair()
    with silent, other:
        silent.setblocking(False)
        count = second.record_cipher.receive(silent, received)
    assert received[:count] == frame(0, b"first")


def test_later_zmtp_version_with_other_padding_and_metadata_is_accepted() -> None:
    greeting = b"\xff" + b"\x5a" * 8 + b"\x7f\x03\x07NULL" + bytes(48)
    ready = b"\x05READY\x06X-More\0\0\0\x02ab\x0bSOCKET-type\0\0\0\x06ROUTER"
    assert opened(greeting + frame(4, ready)).ready


def test_pong_echoes_the_context_bytes_of_the_ping(session: Session) -> None:
    assert session.feed(b"\x04\x0b\x04PING\0\x64abcd") == []
    assert session.sent() == b"\x04\x09\x04PONGabcd"
    assert session.feed(b"\x04\x09\x04PONGabcd" + frame(4, b"\x09SUBSCRIBEx")) == []
    assert not session.sent()


# --- fragmentation -----------------------------------------------------------------------------------------------
STREAM = (
    WELCOME
    + frame(1, b"head one")
    + frame(1, b"p" * 300)
    + frame(4, b"\x04PING\0\0c")  # a command may come between any two frames
    + frame(1, b"")
    + frame(0, b"last")
    + frame(0, b"alone")
    + frame(0, b"")
    + frame(1, b"h" * 256)
    + frame(0, b"b" * 20_000)
)
SEEN = [
    FirstFrame(b"head one", True),
    b"p" * 300,
    b"",
    b"last",
    FirstFrame(b"alone", False),
    FirstFrame(b"", False),
    FirstFrame(b"h" * 256, True),
    b"b" * 20_000,
]


@pytest.mark.parametrize("at_once", [1, 2, 3, 7, 64, 1000, 100_000])
def test_stream_parses_in_fragments_of_any_size(at_once: int) -> None:
    connection = ZmtpConnection(Null())
    connection.open(0.0)
    assert drain(connection, STREAM, at_once) == SEEN
    assert bytes(connection.outgoing) == GREETING + OUR_READY + b"\x04\x06\x04PONGc"


@pytest.mark.parametrize("at_once", [1, 7, 1000, 100_000])
def test_traffic_parses_in_fragments_of_any_size(session: Session, at_once: int) -> None:
    bodies = [item.data if isinstance(item, FirstFrame) else item for item in SEEN]
    assert session.feed(STREAM.removeprefix(WELCOME), at_once) == bodies
    assert session.sent() == b"\x04\x06\x04PONGc"


@pytest.mark.parametrize("size_bytes", [0, 222, 223, 255, 256, zmtp.JOINED_BYTES_MAX + 1])
def test_sent_message_is_framed(session: Session, size_bytes: int) -> None:
    """Encryption adds 33 bytes, and a frame of 256 has a long header."""
    assert session.connection.send(b"head", bytes(size_bytes))
    assert session.sent() == frame(1, b"head") + frame(0, bytes(size_bytes))


def test_stream_parses_when_split_at_any_byte() -> None:
    for cut in range(len(STREAM) - 20_000):
        receiver = Receiver(ZmtpConnection(Null()))
        receiver.feed(STREAM[:cut])
        receiver.feed(STREAM[cut:])
        assert receiver.seen == SEEN, cut


@given(
    st.lists(st.tuples(st.binary(max_size=600), st.lists(st.binary(max_size=9000), max_size=4)), max_size=6), st.data()
)
def test_random_messages_parse_in_random_fragments(
    messages: list[tuple[bytes, list[bytes]]], data: st.DataObject
) -> None:
    stream, expected = WELCOME, []
    for head, parts in messages:
        frames = [head, *parts]
        stream += b"".join(frame(int(index < len(parts)), body) for index, body in enumerate(frames))
        expected += [FirstFrame(head, bool(parts)), *parts]
    connection = ZmtpConnection(Null())
    connection.open(0.0)
    assert drain(connection, stream, data.draw(st.integers(1, 10_000))) == expected


# --- malformed input ---------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    "said",
    [
        b"HTTP/1.1 400",
        b"\x01",
        b"\xff" + bytes(8) + b"\x7e" + GREETING[10:],
        GREETING[:10] + b"\x02" + GREETING[11:],
        GREETING[:12] + b"CURVE".ljust(20, b"\0") + GREETING[32:],
        GREETING + frame(0, b"a message"),
        GREETING + frame(4, b"\x05ERROR\x09not today"),
        GREETING + frame(4, b"\x05HELLO"),
        GREETING + frame(4, b"\x05READY"),
        GREETING + OUR_READY,  # a DEALER, or a TCP self-connection
        GREETING + frame(4, b"\x05READY\x0bSocket-Type\0\0\0\x07ROUTER"),
        GREETING + frame(4, b"\x05READY\x0bSocket-Type\0\0"),
        GREETING + frame(4, b"\x05READY\xff"),
        GREETING + frame(4, b"\x05READY\0\0\0\0\0"),
        GREETING + frame(4, b"", HEADER_BYTES_MAX + 1),
        WELCOME + frame(8, b"a reserved flag"),
        WELCOME + frame(5, b"\x04PING\0\0"),
        WELCOME + frame(4, b""),
        WELCOME + frame(4, b"\0"),
        WELCOME + frame(4, b"\x09PING"),
        WELCOME + frame(4, b"\x04PING\0"),
        WELCOME + frame(4, b"\x04PING\0\0" + bytes(17)),
        WELCOME + frame(4, b"\x05ERROR\0"),
        WELCOME + frame(0, b"", HEADER_BYTES_MAX + 1),
        WELCOME + frame(0, b"", 2**63),
        WELCOME + frame(1, b"head") + frame(0, b"", FRAME_BYTES_MAX + 1),
        WELCOME + frame(1, b"head") + frame(1, b"") * (PARTS_PER_MESSAGE_MAX + 1),
    ],
)
def test_invalid_zmtp_raises_error(said: bytes) -> None:
    connection = ZmtpConnection(Null())
    connection.open(0.0)
    with pytest.raises(ZmtpError):
        drain(connection, said)


@pytest.mark.parametrize(
    "said",
    [
        frame(4, b""),
        frame(4, b"\x04PING\0"),
        frame(4, b"\x04PING\0\0" + bytes(17)),
        frame(4, b"\x05ERROR\0"),
        frame(0, bytes(HEADER_BYTES_MAX + zmtp.CIPHER_BYTES_MAX)),
        frame(1, b"head") + frame(1, b"") * (PARTS_PER_MESSAGE_MAX + 1),
    ],
    ids=["nameless", "short PING", "long PING", "ERROR", "long head", "many parts"],
)
def test_invalid_traffic_raises_error(session: Session, said: bytes) -> None:
    with pytest.raises(ZmtpError):
        session.feed(said)


def test_head_of_the_largest_size_is_accepted(session: Session) -> None:
    assert session.feed(frame(0, bytes(HEADER_BYTES_MAX))) == [bytes(HEADER_BYTES_MAX)]


@given(st.binary(max_size=400), st.booleans(), st.integers(1, 100))
def test_random_bytes_parse_or_raise_zmtp_error(said: bytes, welcomed: bool, at_once: int) -> None:
    connection = opened() if welcomed else ZmtpConnection(Null())
    try:
        drain(connection, said, at_once)
    except ZmtpError:
        return
    assert connection.left <= FRAME_BYTES_MAX
    assert len(connection.room()) > 0 or connection.left


def test_peer_that_pings_without_reading_raises_zmtp_error(session: Session) -> None:
    connection = session.connection
    assert connection.send(bytes(UNSENT_BYTES_MAX))
    assert not connection.send(b"x", b"y")
    with pytest.raises(ZmtpError, match="does not read"):
        session.feed(b"\x04\x07\x04PING\0\0")


# --- timeouts and heartbeats -------------------------------------------------------------------------------------
@pytest.mark.parametrize("has_key", [False, True])
def test_handshake_times_out(has_key: bool) -> None:
    connection = ZmtpConnection(CurveClient(ClusterKeys(lambda: (bytes(32),))) if has_key else Null())
    connection.open(100.0)
    assert connection.due_s == 100.0 + HANDSHAKE_TIMEOUT_S
    connection.tick(99.9 + HANDSHAKE_TIMEOUT_S)
    with pytest.raises(ZmtpError, match="handshake timed out"):
        connection.tick(100.0 + HANDSHAKE_TIMEOUT_S)


def test_silent_peer_is_pinged_and_then_times_out(session: Session) -> None:
    connection = session.connection
    connection.received_s = 50.0
    connection.tick(50.0)
    session.sent()
    assert connection.due_s == 50.0 + HEARTBEAT_INTERVAL_S
    connection.tick(49.9 + HEARTBEAT_INTERVAL_S)
    assert not session.sent()
    now = 50.0 + HEARTBEAT_INTERVAL_S
    connection.tick(now)
    connection.tick(now)  # sends no second ping
    assert session.sent() == PING
    assert connection.due_s == now + HEARTBEAT_INTERVAL_S
    with pytest.raises(ZmtpError, match="no heartbeat"):
        connection.tick(50.0 + HEARTBEAT_TIMEOUT_S)
    connection.received_s = 55.0  # any received data counts as activity
    connection.tick(50.0 + HEARTBEAT_TIMEOUT_S)


def test_heartbeats_are_sent_even_while_the_peer_keeps_sending_data(session: Session) -> None:
    """On a slow network, the peer's own PING is queued behind megabytes of data, which also delays our PONG."""
    connection = session.connection
    said: list[float] = []
    for now in range(60):
        connection.received_s = float(now)
        connection.tick(now)
        if session.sent():
            said.append(now)
    assert said[0] <= HEARTBEAT_INTERVAL_S
    assert {later - earlier for earlier, later in itertools.pairwise(said)} == {HEARTBEAT_INTERVAL_S}
    assert connection.due_s == said[-1] + HEARTBEAT_INTERVAL_S


def test_custom_security_mechanism_exchanges_its_own_handshake_commands() -> None:
    class Riddle:
        name = b"RIDDLE"
        as_server = False
        record_cipher = frame_cipher = None
        ready = False

        def begin(self) -> list[bytes]:
            return [b"\x03ASK"]

        def receive(self, name: bytes, data: memoryview) -> list[bytes]:
            self.ready = name == b"RIGHT"
            return [b"\x05GUESS" + data]

    connection = ZmtpConnection(Riddle())
    connection.open(0.0)
    drain(connection, GREETING[:12] + b"RIDDLE".ljust(20, b"\0") + GREETING[32:] + frame(4, b"\x04HINT12"))
    assert not connection.ready
    drain(connection, frame(4, b"\x05RIGHT3"))
    assert connection.ready
    assert bytes(connection.outgoing[zmtp.GREETING_BYTES :]) == b"\x04\x04\x03ASK\x04\x08\x05GUESS12\x04\x07\x05GUESS3"


def test_quiet_mode_pings_rarely_but_detects_a_dead_peer_on_next_use(session: Session) -> None:
    connection = session.connection
    connection.is_quiet, connection.received_s = True, 50.0
    session.sent()
    connection.tick(49.0 + QUIET_HEARTBEAT_INTERVAL_S)
    assert not session.sent()
    connection.probe(60.0)
    assert session.sent().startswith(PING[:-2])
    with pytest.raises(ZmtpError, match="no heartbeat"):
        connection.tick(60.0 + HEARTBEAT_TIMEOUT_S)


def test_peer_without_quiet_mode_support_gets_the_normal_heartbeat_interval(session: Session) -> None:
    connection = session.connection
    connection.is_quiet = True
    session.feed(PING)
    connection.received_s = 50.0
    connection.tick(50.0)
    assert connection.due_s == 50.0 + HEARTBEAT_INTERVAL_S


@pytest.mark.parametrize("kind", KINDS)
def test_quiet_connection_announces_itself_and_its_peer_stops_pinging(kind: str) -> None:
    quiet_ping = Session(kind, is_quiet=True).sent()
    assert quiet_ping.startswith(PING[:-2])

    peer = Session(kind)
    peer.feed(quiet_ping)
    assert peer.sent() == frame(4, b"\x04PONG")
    peer.connection.tick(QUIET_HEARTBEAT_TIMEOUT_S - 1)
    assert not peer.sent()
    with pytest.raises(ZmtpError, match="no heartbeat"):
        peer.connection.tick(QUIET_HEARTBEAT_TIMEOUT_S)
