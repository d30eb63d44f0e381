"""In-memory streams with TCP's semantics and a receive buffer at each end. `lan` decides when a stream is blocked."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable

from kvmesh.discovery.gossip.network.sockets import STREAM_READ_BYTES


class Stream:
    """A connection, with both of its ends."""

    def __init__(self, is_blocked: Callable[[], bool], on_closed: Callable[[Stream], None]) -> None:
        """No bytes pass while `is_blocked()` is true; call `wake` when it may have changed. `on_closed` is called once
        both ends are closed."""
        self.is_blocked = is_blocked
        self.on_closed = on_closed
        self.changed = asyncio.Event()
        """Set and replaced whenever a waiting end may be able to continue."""
        self.ends = (StreamEnd(self, 0), StreamEnd(self, 1))

    async def unblocked(self) -> None:
        """Wait until the stream is not blocked."""
        while self.is_blocked():
            await self.changed.wait()

    def wake(self) -> None:
        """Make all waiters check the stream's state again."""
        self.changed.set()
        self.changed = asyncio.Event()


class StreamEnd:
    """`StreamConnection`: one end of a stream. As with TCP, closing with something unread resets the other end."""

    def __init__(self, stream: Stream, side: int) -> None:
        self._stream = stream
        self._side = side
        self.received = bytearray()
        self.is_ended = False
        """Whether the other end has finished sending."""
        self.is_reset = False
        self.is_closed = False
        self.ip = b""

    def own_ip(self) -> bytes:
        """As `StreamConnection.own_ip`."""
        return self.ip

    @property
    def _other(self) -> StreamEnd:
        return self._stream.ends[1 - self._side]

    async def receive(self) -> bytes:
        """As `StreamConnection.receive`."""
        while True:
            await self._stream.unblocked()
            if self.received:
                data = bytes(self.received[:STREAM_READ_BYTES])
                del self.received[:STREAM_READ_BYTES]
                self._stream.wake()
                return data
            if self.is_reset:
                raise ConnectionResetError(errno.ECONNRESET, "Connection reset by peer")
            if self.is_ended:
                return b""
            await self._stream.changed.wait()

    async def send(self, data: bytes) -> None:
        """As `StreamConnection.send`. The other end buffers at most `STREAM_READ_BYTES`."""
        left = memoryview(data)
        while left:
            await self._stream.unblocked()
            if self._other.is_closed:
                raise BrokenPipeError(errno.EPIPE, "Broken pipe")
            room = STREAM_READ_BYTES - len(self._other.received)
            if room > 0:
                self._other.received += left[:room]
                left = left[room:]
                self._stream.wake()
            else:
                await self._stream.changed.wait()

    def end(self) -> None:
        """As `StreamConnection.end`."""
        self._other.is_ended = True
        self._stream.wake()

    def close(self) -> None:
        """As `StreamConnection.close`."""
        if self.is_closed:
            return
        self.is_closed = self._other.is_ended = True
        self._other.is_reset = bool(self.received)
        if self._other.is_closed:
            self._stream.on_closed(self._stream)
        self._stream.wake()
