"""A ZMTP 3.1 implementation for either end of a connection. Unlike libzmq, it sends and receives frame bodies directly
from and into the caller's buffers.

A connection has three stages (RFC 37; 23 is version 3.0):

    greeting    64 bytes each way: the signature, version 3, and the name of the one security mechanism
    handshake   commands of the mechanism; NULL has one each way, READY with the socket's type
    traffic     frames of messages, and commands between any two of them: PING is answered by PONG

A frame is one byte of flags, its size in one byte or in eight, and its body. A message here is a *head*, the first
frame, and further frames, its *parts*. Everything except the bodies of parts is received into a small *staging buffer*.
For a part, only the size is returned: the owner of the socket receives the body itself, bypassing the staging buffer.
Each frame's declared size is validated before waiting for its body.

A security mechanism is active only during the handshake. If it encrypts (secure.py), it sets up one of two ciphers.
With a `FrameCipher`, this module encrypts and decrypts each frame. With a `RecordCipher`, the owner of the socket
receives through the cipher, and encrypts `outgoing` with it before sending.

This is a sans-I/O state machine: the caller supplies the bytes and the current time. It knows nothing of the content of
messages. Only one thread at a time may use a connection.
"""

from __future__ import annotations

import enum
import math
import socket
from collections import deque
from collections.abc import Iterable
from typing import Final, Literal, Protocol

import msgspec
import numpy as np

from kvmesh.base.units import KIB, MIB
from kvmesh.transport.limits import (
    FRAME_BYTES_MAX,
    HANDSHAKE_TIMEOUT_S,
    HEADER_BYTES_MAX,
    HEARTBEAT_INTERVAL_S,
    HEARTBEAT_TIMEOUT_S,
    QUIET_HEARTBEAT_INTERVAL_S,
    QUIET_HEARTBEAT_TIMEOUT_S,
)

STAGE_BYTES: Final = 8 * KIB
"""The size of a connection's staging buffer, which receives headers and commands. It exceeds `HEADER_BYTES_MAX`."""
PARTS_PER_MESSAGE_MAX: Final = 64
"""The most frames of one bulk message, not counting its header."""
UNSENT_BYTES_MAX: Final = 8 * MIB
"""The limit of one connection's send queue, enough for several lists of wanted chunks. Further reads are refused."""


type Buffer = bytes | bytearray | memoryview

MORE: Final = 1
LONG: Final = 2
COMMAND: Final = 4
SIGNATURE: Final = b"\xff" + bytes(8) + b"\x7f"
GREETING_BYTES: Final = 64
NODE: Final = b"X-Kvmesh-Node"
"""The handshake property that carries the node's name. The standard `Identity` property is unsuitable, because a libzmq
ROUTER refuses a second connection with the same identity."""
CONTEXT_BYTES_MAX: Final = 16
"""The most context bytes of a PING, which its PONG echoes."""
JOINED_BYTES_MAX: Final = 4 * KIB
"""A payload up to this size is copied into the header's buffer, which costs no more than sending a separate buffer."""
CIPHER_BYTES_MAX: Final = 64
"""The upper bound on the encryption overhead per frame, in bytes. CURVE adds 33."""
_PING: Final = b"\x04PING" + round(10 * HEARTBEAT_TIMEOUT_S).to_bytes(2, "big")
_QUIET_PING: Final = b"\x04PING" + round(10 * QUIET_HEARTBEAT_TIMEOUT_S).to_bytes(2, "big")
"""The PING of a quiet connection (one with infrequent heartbeats). Its long TTL tells the peer that it need not send
heartbeats itself."""


class ZmtpError(Exception):
    """The peer violated ZMTP, or was silent for too long. The connection must be closed."""


class RefusedError(ZmtpError):
    """The peer failed authentication, or is not authorized for what it requests."""

    def __init__(self, text: str, counter: str, reason: bytes = b"400") -> None:
        """`counter`: the field of `Counters` to increment.
        `reason`: the error text sent to the peer; libzmq uses 400 for a wrong key."""
        super().__init__(text)
        self.counter = counter
        self.reason = reason


class FirstFrame(msgspec.Struct, frozen=True):
    """The first frame of a message, or any frame that is received whole."""

    data: bytes
    more: bool
    """More parts follow."""


class NextFrame(msgspec.Struct, frozen=True):
    """The header of a message's second or later frame. The caller receives the body, which comes next."""

    size_bytes: int
    more: bool


class RecordCipher(Protocol):
    """Encrypts a connection in both directions after the handshake, between the socket and ZMTP (ciphers.py)."""

    @property
    def has_buffered(self) -> bool:
        """Whether the cipher holds received bytes, which epoll does not report."""

    def feed(self, data: memoryview) -> None:
        """Pass in the ciphertext that was received together with the last bytes of the handshake."""

    def receive(
        self, connection: socket.socket, into: memoryview, coming_bytes: int = 0, wake_fd: int = -1, wait_ms: int = 0
    ) -> int:
        """As `socket.recv_into`, but decrypted. Raises `ZmtpError` if that fails.

        `coming_bytes`: how much plaintext the peer has announced. The call may wait up to `wait_ms` for it, unless
        `wake_fd` becomes readable.
        """

    def shrink(self) -> None:
        """Give back the memory that large records have needed."""

    def encrypt(self, sending: deque[Buffer]) -> memoryview:
        """Pop a batch of buffers from the front of `sending`, and return their ciphertext."""


class FrameCipher(Protocol):
    """Encrypts each frame after the handshake, on a connection whose frames are received whole (ciphers.py)."""

    def encrypt(self, flags: int, body: Buffer) -> bytes:
        """Encrypt a frame. Returns the complete wire frame, including its header."""

    def decrypt(self, flags: int, body: bytes) -> tuple[int, bytes]:
        """Decrypt a frame. Raises `ZmtpError` if that fails."""


class Mechanism(Protocol):
    """One side of a security handshake."""

    name: bytes
    as_server: bool
    ready: bool
    """The handshake is complete: messages may be sent both ways."""
    record_cipher: RecordCipher | None
    """The cipher that encrypts the whole stream after the handshake, if one was negotiated."""
    frame_cipher: FrameCipher | None
    """The cipher that encrypts each frame separately, if that was negotiated instead of `record_cipher`."""
    peer_node: bytes
    """The name of the peer's node, which is the same on all of its connections. Empty if the peer sent none."""

    def begin(self) -> Iterable[bytes]:
        """The first commands to send."""

    def receive(self, name: bytes, data: bytes) -> Iterable[bytes]:
        """Handle one command of the peer, and return the commands to send in response. Raises `ZmtpError`."""


class _Stage(enum.Enum):
    GREETING = enum.auto()
    HANDSHAKE = enum.auto()
    TRAFFIC = enum.auto()


class ZmtpConnection:
    """The protocol state of one connection. A message is a header frame followed by payload frames, called parts.

    `part_bytes_max`: the maximum size of a part.
    `parts_max`: the most parts in one message.
    `whole`: receive parts into the staging buffer too, growing it as needed, instead of leaving them to the caller.
    """

    def __init__(
        self,
        mechanism: Mechanism,
        *,
        part_bytes_max: int = FRAME_BYTES_MAX,
        parts_max: int = PARTS_PER_MESSAGE_MAX,
        whole: bool = False,
    ) -> None:
        self._mechanism = mechanism
        self._whole = whole
        self._part_bytes_max = part_bytes_max
        self._parts_max = parts_max

        self._stage = _Stage.GREETING
        self._began_s = self._pinged_s = self.received_s = 0.0
        """`received_s` is when bytes last arrived. The owner of the socket sets it."""
        self.is_quiet = False
        """Set before `open` to ask for infrequent heartbeats. It is cleared if the peer sends PINGs anyway."""
        self._peer_is_quiet = False
        self._probed_s = -math.inf
        """When a quiet connection last sent a PING to check that the peer is alive."""

        self._staged = memoryview(bytearray(STAGE_BYTES))
        self._low = self._high = 0
        self._parts = 0
        self._more = False
        """Whether the current message continues, so that the next frame is one of its payload frames."""
        self.frames = 0
        """The number of received frames, of every kind."""
        self.left = 0
        """The number of bytes of the current payload frame that the caller has not consumed yet."""

        self.outgoing = bytearray(
            SIGNATURE + b"\x03\x01" + mechanism.name.ljust(20, b"\0") + bytes((mechanism.as_server,)) + bytes(31)
        )
        """The bytes that are ready to be sent. The owner of the socket takes it with `take_outgoing`."""
        self._plain_bytes = 0
        """The length of the prefix of `outgoing` that belongs to the handshake, and is not encrypted."""
        self._waiting: list[tuple[Buffer, ...]] = []
        """Messages that wait for the end of the handshake."""

        self.record_cipher: RecordCipher | None = None
        """The cipher for the whole stream after the handshake."""
        self.frame_cipher: FrameCipher | None = None
        """The cipher for each frame after the handshake."""

    def open(self, now: float) -> None:
        """Start the handshake timeout, once TCP has connected."""
        self._began_s = self._pinged_s = self.received_s = now

    # --- receiving -------------------------------------------------------------------------------------------------
    @property
    def ready(self) -> bool:
        """Whether the handshake is complete."""
        return self._stage is _Stage.TRAFFIC

    @property
    def between(self) -> bool:
        """Whether the connection is between two messages, with no received bytes left to take."""
        return not (self._high or self.left or self._more)

    def room(self) -> memoryview:
        """The free space of the staging buffer. Receive into it, except while reading a payload frame's body."""
        return self._staged[self._high :]

    def received(self, count: int) -> None:
        """Record that `count` bytes were received into `room()`."""
        self._high += count

    def take(self, most: int) -> memoryview:
        """Consume up to `most` bytes of the current payload frame from the staging buffer. The returned view may be
        empty, and is only valid until the next call on this object."""
        low = self._low
        self._low = min(low + most, low + self.left, self._high)
        self.left -= self._low - low
        taken = self._staged[low : self._low]
        if self._low == self._high:
            self._low = self._high = 0
        return taken

    def passed(self, count: int) -> None:
        """Record that `count` payload bytes were received directly, bypassing the staging buffer, which was empty."""
        self.left -= count

    def next(self) -> FirstFrame | NextFrame | None:
        """Parse the next header frame, or the start of the next payload frame; None if more bytes are needed.

        The previous payload frame must have been fully consumed. Raises `ZmtpError`.
        """
        while True:
            event = self._greeting() if self._stage is _Stage.GREETING else self._frame()
            if event is None:
                if self._low:
                    # A staging buffer that grew for a large frame shrinks back.
                    into = self._staged if len(self._staged) == STAGE_BYTES else bytearray(STAGE_BYTES)
                    self._restage(into)
                return None
            if event is not True:
                return event

    def _restage(self, into: Buffer) -> None:
        """Make `into` the staging buffer, and move the bytes that are not taken yet to its start."""
        rest = self._high - self._low
        staged = memoryview(into)
        staged[:rest] = self._staged[self._low : self._high]
        self._staged = staged
        self._low = 0
        self._high = rest

    def _greeting(self) -> Literal[True] | None:
        """Parse the peer's greeting. True if it is complete, None if more bytes are needed."""
        if not SIGNATURE.startswith(bytes(self._staged[: min(self._high, 1)])):
            raise ZmtpError("the peer speaks another protocol")
        if self._high < GREETING_BYTES:
            return None

        greeting = bytes(self._staged[:GREETING_BYTES])
        if greeting[9] != SIGNATURE[9] or greeting[10] < 3:  # bytes 1 to 8 are padding
            raise ZmtpError("the peer speaks another protocol, or ZMTP before version 3")
        name = greeting[12:32].rstrip(b"\0")
        if name != self._mechanism.name:
            if name == b"CURVE":
                raise RefusedError("this node has no cluster key, and the peer has one", "no_key")
            raise RefusedError("this node has a cluster key, and the peer has none", "no_key")

        self._low = GREETING_BYTES
        self._stage = _Stage.HANDSHAKE
        for command in self._mechanism.begin():
            self._send_command(command)
        return True

    def _frame(self) -> FirstFrame | NextFrame | Literal[True] | None:
        """Parse the next frame. True if it was a command, which is handled here; None if more bytes are needed."""
        low = self._low
        high = self._high
        staged = self._staged
        if high - low < 2:
            return None

        flags = staged[low]
        if flags & LONG:
            if high - low < 9:
                return None
            size = int.from_bytes(staged[low + 1 : low + 9], "big")
            body_at = low + 9
        else:
            size = staged[low + 1]
            body_at = low + 2

        is_part = self._more and not flags & COMMAND
        size_max = self._part_bytes_max if is_part else HEADER_BYTES_MAX
        if size > size_max or flags > MORE | LONG or self._stage is not _Stage.TRAFFIC:
            self._check(flags, size, size_max)

        end = body_at + size
        bypasses_staging = is_part and not self._whole
        if end > high and not bypasses_staging:
            if end - low > len(staged):
                self._restage(np.empty(end - low, np.uint8).data)  # untouched pages cost nothing
            return None

        self.frames += 1
        if bypasses_staging:
            self._low = body_at
            self.left = size
            return NextFrame(size, self._has_more(flags))

        data = bytes(staged[body_at:end])
        self._low = end
        if self.frame_cipher is not None:
            flags, data = self.frame_cipher.decrypt(flags, data)
        if flags & COMMAND:
            self._handle_command(data)
            return True
        return FirstFrame(data, self._has_more(flags))

    def _has_more(self, flags: int) -> bool:
        """Whether the message has more parts after this one."""
        self._parts = self._parts + 1 if self._more else 0
        if self._parts > self._parts_max:
            raise ZmtpError(f"a message of more than {self._parts_max} parts")
        self._more = bool(flags & MORE)
        return self._more

    def _check(self, flags: int, size: int, size_max: int) -> None:
        if flags & ~(MORE | LONG | COMMAND) or flags & (MORE | COMMAND) == MORE | COMMAND:
            raise ZmtpError(f"a frame has the invalid flags {flags:#x}")
        if self._stage is _Stage.HANDSHAKE and not flags & COMMAND:
            raise ZmtpError("received a message before the handshake is over")

        overhead = CIPHER_BYTES_MAX if self.frame_cipher is not None else 0
        if size > size_max + overhead:
            raise ZmtpError(f"a frame of {size} bytes: the limit is {size_max}")

    def _handle_command(self, body: bytes) -> None:
        if not body or not 0 < body[0] < len(body):
            raise ZmtpError("received a command without a name")
        name = body[1 : 1 + body[0]]
        data = body[1 + body[0] :]

        if name == b"ERROR":
            reason = data[1:].decode("ascii", "replace")
            if reason == "400":
                reason = "wrong cluster key"
            raise ZmtpError(f"the peer refused the connection: {reason}")

        if self._stage is _Stage.HANDSHAKE:
            for answer in self._mechanism.receive(name, data):
                self._send_command(answer)
            if self._mechanism.ready:
                self._start_traffic()
        elif name == b"PING":
            if not 2 <= len(data) <= 2 + CONTEXT_BYTES_MAX:
                raise ZmtpError(f"a PING has the invalid length {len(data)}")
            self.is_quiet = False
            self._peer_is_quiet = body.startswith(_QUIET_PING)
            self._send_command(b"\x04PONG" + data[2:])
        # PONG needs no answer, and unknown commands of later versions are ignored.

    def _start_traffic(self) -> None:
        """Finish the handshake: adopt the mechanism's ciphers, and queue the messages that waited for it."""
        self._stage = _Stage.TRAFFIC
        self._plain_bytes = len(self.outgoing)
        self.record_cipher = self._mechanism.record_cipher
        self.frame_cipher = self._mechanism.frame_cipher

        for frames in self._waiting:
            self._queue(frames)
        self._waiting.clear()
        if self.is_quiet:
            self._send_command(_QUIET_PING)

        if self.record_cipher is not None:  # the bytes after the handshake are encrypted already
            self.record_cipher.feed(self._staged[self._low : self._high])
            self._low = self._high = 0

    # --- sending ---------------------------------------------------------------------------------------------------
    def send(self, *frames: Buffer) -> bool:
        """Queue one message, a header and at most one part. It waits for the end of the handshake. Returns False if the
        send queue is full."""
        is_held = self._stage is not _Stage.TRAFFIC
        queued_bytes = len(self.outgoing)
        if is_held:  # the greeting and the handshake do not count
            queued_bytes = sum(len(frame) for held in self._waiting for frame in held)
        if queued_bytes + sum(map(len, frames)) > UNSENT_BYTES_MAX:
            return False

        if is_held:
            self._waiting.append(frames)
        else:
            self._queue(frames)
        return True

    def _queue(self, frames: tuple[Buffer, ...]) -> None:
        for buffer in message(*frames, cipher=self.frame_cipher):
            self.outgoing += buffer

    def take_outgoing(self) -> tuple[bytearray, bytearray]:
        """Remove and return the pending output, as (bytes to send unchanged, bytes to encrypt and send after them)."""
        plain = self.outgoing
        encrypted = bytearray()
        if self.record_cipher is not None:
            encrypted = plain[self._plain_bytes :]
            plain = plain[: self._plain_bytes]
            self._plain_bytes = 0
        self.outgoing = bytearray()
        return plain, encrypted

    def _send_command(self, body: bytes) -> None:
        if len(self.outgoing) > UNSENT_BYTES_MAX:
            raise ZmtpError("the peer does not read its responses")

        if self.frame_cipher is None:
            self.outgoing += frame_header(COMMAND, len(body)) + body
        else:
            self.outgoing += self.frame_cipher.encrypt(COMMAND, body)

    # --- time ------------------------------------------------------------------------------------------------------
    @property
    def due_s(self) -> float:
        """When `tick` must next be called, for a heartbeat or a timeout, unless bytes arrive first."""
        if self._stage is not _Stage.TRAFFIC:
            return self._began_s + HANDSHAKE_TIMEOUT_S
        return min(self._ping_at_s, self._lost_at_s)

    @property
    def _ping_at_s(self) -> float:
        if self.is_quiet:
            return max(self._pinged_s, self.received_s) + QUIET_HEARTBEAT_INTERVAL_S
        if self._peer_is_quiet:
            return math.inf
        return self._pinged_s + HEARTBEAT_INTERVAL_S

    @property
    def _lost_at_s(self) -> float:
        if self._probed_s > self.received_s:
            return self._probed_s + HEARTBEAT_TIMEOUT_S
        if self.is_quiet or self._peer_is_quiet:
            return self.received_s + QUIET_HEARTBEAT_TIMEOUT_S
        return self.received_s + HEARTBEAT_TIMEOUT_S

    def probe(self, now: float) -> None:
        """Call this when a quiet connection is used again. After a long silence it sends a PING, which the peer must
        answer within the usual timeout."""
        if self.is_quiet and self.ready and self._probed_s <= self.received_s <= now - HEARTBEAT_TIMEOUT_S:
            self._pinged_s = self._probed_s = now
            self._send_command(_QUIET_PING)

    def tick(self, now: float) -> None:
        """Send a PING if it is time. Raises `ZmtpError` if the peer has been silent for too long.

        A peer that is sending gets PINGs as well, because they show it that we are alive. Its own PING may be queued
        behind megabytes on a slow path, and our credit grants come only once in many megabytes.
        """
        if self._stage is not _Stage.TRAFFIC:
            if now - self._began_s >= HANDSHAKE_TIMEOUT_S:
                raise ZmtpError("the handshake timed out")
        elif now >= self._lost_at_s:
            raise ZmtpError(f"no heartbeat for {self._lost_at_s - self.received_s:.0f} s")
        elif now >= self._ping_at_s and self.is_quiet:
            self.probe(now)
            self._pinged_s = now
        elif now >= self._ping_at_s:
            self._pinged_s = now
            self._send_command(_PING)


def message(header: Buffer, *payload: Buffer, cipher: FrameCipher | None = None) -> list[Buffer]:
    """The buffers of one message. All of `payload` is one part. With a `cipher`, messages must be sent in the order in
    which they were built."""
    more = MORE if payload else 0
    if cipher is not None:
        encrypted = cipher.encrypt(more, header)
        if payload:
            encrypted += cipher.encrypt(0, b"".join(payload))
        return [encrypted]

    out = bytearray(frame_header(more, len(header)))
    out += header
    size_bytes = sum(map(len, payload))
    if payload:
        out += frame_header(0, size_bytes)

    if size_bytes <= JOINED_BYTES_MAX:
        return [out + b"".join(payload)]
    return [out, *filter(None, payload)]


def frame_header(flags: int, size_bytes: int) -> bytes:
    """The flags and the size before the body of a frame."""
    if size_bytes < 256:
        return bytes((flags, size_bytes))
    return bytes((flags | LONG,)) + size_bytes.to_bytes(8, "big")
