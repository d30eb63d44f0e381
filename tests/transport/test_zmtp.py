"""The client side of ZMTP (ZeroMQ's wire protocol): golden bytes, arbitrary fragmentation and malformed input."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.transport.limits import (
    FRAME_BYTES_MAX,
    HANDSHAKE_TIMEOUT_S,
    HEADER_BYTES_MAX,
    HEARTBEAT_INTERVAL_S,
    HEARTBEAT_TIMEOUT_S,
    QUIET_HEARTBEAT_INTERVAL_S,
)
from kvmesh.transport.zmq import zmtp
from kvmesh.transport.zmq.handshake import Null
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


def test_later_zmtp_version_with_other_padding_and_metadata_is_accepted() -> None:
    greeting = b"\xff" + b"\x5a" * 8 + b"\x7f\x03\x07NULL" + bytes(48)
    ready = b"\x05READY\x06X-More\0\0\0\x02ab\x0bSOCKET-type\0\0\0\x06ROUTER"
    assert opened(greeting + frame(4, ready)).ready


def test_pong_echoes_the_context_bytes_of_the_ping() -> None:
    connection = opened()
    assert drain(connection, b"\x04\x0b\x04PING\0\x64abcd") == []
    assert bytes(connection.outgoing) == b"\x04\x09\x04PONGabcd"
    connection.outgoing.clear()
    assert drain(connection, b"\x04\x09\x04PONGabcd" + frame(4, b"\x09SUBSCRIBEx")) == []
    assert not connection.outgoing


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


@given(st.binary(max_size=400), st.booleans(), st.integers(1, 100))
def test_random_bytes_parse_or_raise_zmtp_error(said: bytes, welcomed: bool, at_once: int) -> None:
    connection = opened() if welcomed else ZmtpConnection(Null())
    try:
        drain(connection, said, at_once)
    except ZmtpError:
        return
    assert connection.left <= FRAME_BYTES_MAX
    assert len(connection.room()) > 0 or connection.left


def test_peer_that_pings_without_reading_raises_zmtp_error() -> None:
    connection = opened()
    assert connection.send(bytes(UNSENT_BYTES_MAX))
    assert not connection.send(b"x", b"y")
    with pytest.raises(ZmtpError, match="does not read"):
        drain(connection, b"\x04\x07\x04PING\0\0")


# --- timeouts and heartbeats -------------------------------------------------------------------------------------
def test_handshake_times_out() -> None:
    connection = ZmtpConnection(Null())
    connection.open(100.0)
    assert connection.due_s == 100.0 + HANDSHAKE_TIMEOUT_S
    connection.tick(99.9 + HANDSHAKE_TIMEOUT_S)
    with pytest.raises(ZmtpError, match="handshake timed out"):
        connection.tick(100.0 + HANDSHAKE_TIMEOUT_S)


def test_silent_peer_is_pinged_and_then_times_out() -> None:
    connection = opened()
    connection.received_s = 50.0
    connection.tick(50.0)
    connection.outgoing.clear()
    assert connection.due_s == 50.0 + HEARTBEAT_INTERVAL_S
    connection.tick(49.9 + HEARTBEAT_INTERVAL_S)
    assert not connection.outgoing
    now = 50.0 + HEARTBEAT_INTERVAL_S
    connection.tick(now)
    connection.tick(now)  # sends no second ping
    assert bytes(connection.outgoing) == PING
    assert connection.due_s == now + HEARTBEAT_INTERVAL_S
    with pytest.raises(ZmtpError, match="no heartbeat"):
        connection.tick(50.0 + HEARTBEAT_TIMEOUT_S)
    connection.received_s = 55.0  # any received data counts as activity
    connection.tick(50.0 + HEARTBEAT_TIMEOUT_S)


def test_heartbeats_are_sent_even_while_the_peer_keeps_sending_data() -> None:
    """On a slow network, the peer's own PING is queued behind megabytes of data, which also delays our PONG."""
    connection = opened()
    said: list[float] = []
    for now in range(60):
        connection.received_s = float(now)
        connection.tick(now)
        if connection.outgoing:
            said.append(now)
            connection.outgoing.clear()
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


def test_quiet_mode_pings_rarely_but_detects_a_dead_peer_on_next_use() -> None:
    connection = opened()
    connection.is_quiet, connection.received_s = True, 50.0
    connection.outgoing.clear()
    connection.tick(49.0 + QUIET_HEARTBEAT_INTERVAL_S)
    assert not connection.outgoing
    connection.probe(60.0)
    assert connection.outgoing.startswith(PING[:-2])
    with pytest.raises(ZmtpError, match="no heartbeat"):
        connection.tick(60.0 + HEARTBEAT_TIMEOUT_S)


def test_peer_without_quiet_mode_support_gets_the_normal_heartbeat_interval() -> None:
    connection = opened()
    connection.is_quiet = True
    Receiver(connection).feed(PING)
    connection.received_s = 50.0
    connection.tick(50.0)
    assert connection.due_s == 50.0 + HEARTBEAT_INTERVAL_S
