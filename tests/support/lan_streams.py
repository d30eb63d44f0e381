"""In-memory TCP connections with a receive buffer at each end, for the simulated network in lan.py."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable

from kvmesh.discovery.gossip.network.sockets import STREAM_READ_BYTES


class Stream:
    """A simulated TCP connection. `ends` holds the client's and the server's end."""

    def __init__(self, is_blocked: Callable[[], bool], on_closed: Callable[[Stream], None]) -> None:
        """No bytes pass while `is_blocked()` is true; call `wake` when it may have changed. `on_closed` is called once
        both ends are closed."""
        self.is_blocked = is_blocked
        self.on_closed = on_closed
        self.changed = asyncio.Event()
        """Wakes the tasks that wait to connect, send or receive. Each state change sets and replaces this event."""
        self.ends = (StreamEnd(self, 0), StreamEnd(self, 1))

    async def unblocked(self) -> None:
        """Wait until no simulated fault (a partition or a stalled host) blocks this connection."""
        while self.is_blocked():
            await self.changed.wait()

    def wake(self) -> None:
        """Make all waiters check the stream's state again."""
        self.changed.set()
        self.changed = asyncio.Event()


class StreamEnd:
    """One end of a simulated TCP connection, with the interface of `StreamConnection`. As with TCP, closing it with
    unread data resets the connection."""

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
        """The local IP address of the connection. Set only on the accepting end."""
        return self.ip

    @property
    def _other(self) -> StreamEnd:
        return self._stream.ends[1 - self._side]

    async def receive(self) -> bytes:
        """Wait for data, and return up to `STREAM_READ_BYTES` of it. Empty at EOF."""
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
        """Send all of `data`, waiting whenever the peer's receive buffer of `STREAM_READ_BYTES` is full."""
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
        """Half-close the connection: the peer reads EOF, and this end can still receive."""
        self._other.is_ended = True
        self._stream.wake()

    def close(self) -> None:
        """Close this end of the connection. The peer reads EOF, or gets a reset if this end has unread data."""
        if self.is_closed:
            return
        self.is_closed = self._other.is_ended = True
        self._other.is_reset = bool(self.received)
        if self._other.is_closed:
            self._stream.on_closed(self._stream)
        self._stream.wake()
