"""A TCP proxy that injects network faults: delay, throttling, cuts, silent loss and bit flips.

    with Proxy(seed=3) as proxy:
        holder = cluster.agent("a", flags=["--mesh-port", str(port), "--advertise-mesh-port", str(proxy.port)])
        proxy.target = f"127.0.0.1:{port}"
        proxy.down.bytes_per_s = 1_000_000      # down: from the target to its clients; up: the other way
        proxy.cut(reset=True)

Faults and counters are per direction, and cover all connections. Which bits flip depends only on the seed, the
connection's number and the offset in the stream.

Each connection has a thread that polls and forwards up to `BLOCK_BYTES` at a time, so a stream without faults costs
little more than two kernel copies. Delayed data is queued in order. Attributes may be set from any thread.
"""

from __future__ import annotations

import contextlib
import os
import random
import select
import socket
import struct
import threading
import time
from collections import deque
from dataclasses import dataclass
from types import TracebackType

BLOCK_BYTES = 1 << 20
HELD_BYTES_MAX = 1 << 20
"""Bytes buffered per direction of a connection before TCP backpressure stops the sender."""
DELAYED_BYTES_MAX = 64 << 20
"""The buffer limit per direction of a connection while delay or jitter is injected. It is larger than `HELD_BYTES_MAX`,
because latency keeps more data in flight."""
BURST_S = 0.01
"""The capacity of the token bucket that limits bandwidth, in seconds of traffic at that limit."""
RESET = struct.pack("ii", 1, 0)
"""The SO_LINGER value with which closing a socket discards unsent data and sends a TCP reset."""


@dataclass(slots=True)
class Faults:
    """The faults to inject into one direction of the proxy's traffic, and that direction's counters. Fields may be
    changed at any time."""

    delay_s: float = 0.0
    jitter_s: float = 0.0
    """The maximum random delay added to each block of forwarded data. Blocks are never reordered."""
    bytes_per_s: float | None = None
    """A bandwidth limit that all connections share."""
    flip_every_bytes: float | None = None
    """The mean number of bytes between bit flips."""
    flip_skip_bytes: int = 0
    """Bytes at the start of each connection that are never flipped, so that the handshake succeeds."""
    flip_first: int = 0
    """Bits are flipped only on connections with this index or higher, counted from 0 in the order of acceptance."""
    cut_after_bytes: int | None = None
    """Cut each connection once it has forwarded this many bytes. `cut_resets` selects a reset or a clean close."""
    cut_resets: bool = True
    bytes: int = 0
    """Bytes forwarded so far."""
    flips: int = 0
    """Bits that were flipped so far."""


class Proxy:
    """A fault-injecting TCP proxy. It listens on loopback once constructed, and forwards each connection to `target`.
    Use it as a context manager."""

    def __init__(self, target: str = "", *, seed: int = 0, host: str = "127.0.0.1") -> None:
        self.target = target
        """The ``HOST:PORT`` to which new connections are forwarded. While it is empty, they are closed at once."""
        self.seed = seed
        self.up, self.down = Faults(), Faults()
        self.black_hole = False
        """Whether to accept new connections and discard all their data."""
        self.accepted = 0
        """The number of connections forwarded to the target so far."""
        self._paused = False
        self._ending = False
        self._lock = threading.Lock()
        self._connections: set[_Connection] = set()
        self._buckets = {id(faults): _Bucket() for faults in (self.up, self.down)}
        self._listener = socket.create_server((host, 0), backlog=128)
        self._host = host
        self.port: int = self._listener.getsockname()[1]
        self._thread = threading.Thread(target=self._accept, name=f"proxy-{self.port}")
        self._thread.start()

    def __enter__(self) -> Proxy:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def address(self) -> str:
        """The ``HOST:PORT`` on which the proxy listens."""
        return f"{self._host}:{self.port}"

    @property
    def connections(self) -> int:
        """The number of open connections."""
        with self._lock:
            return len(self._connections)

    def pause(self, *, first: int = 0, new: bool = True) -> None:
        """Stop forwarding data until `resume`. This affects open connections whose index, in the order of acceptance,
        is at least `first`. If `new` is true, it also affects future connections."""
        self._paused = new
        for connection in self._open():
            if connection.number >= first:
                connection.paused = True
                connection.wake()

    def resume(self) -> None:
        """Resume forwarding on all connections."""
        self._paused = False
        for connection in self._open():
            connection.paused = False
            connection.wake()

    def cut(self, *, reset: bool = True) -> None:
        """Close all open connections, with a reset or cleanly. New connections are still accepted."""
        for connection in self._open():
            connection.cut(reset)

    def swallow(self) -> None:
        """Silently discard all further data on the open connections, without closing them."""
        for connection in self._open():
            connection.hole = True
            connection.wake()

    def close(self) -> None:
        """Close the listener and all connections, and join their threads."""
        if self._ending:
            return
        self._ending = True
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread in accept
        self._thread.join()
        self._listener.close()
        self.cut(reset=True)
        for connection in self._open():
            connection.thread.join()

    def _open(self) -> list[_Connection]:
        with self._lock:
            return list(self._connections)

    def _accept(self) -> None:
        while not self._ending:
            try:
                near, _ = self._listener.accept()
            except OSError:
                return
            try:
                host, _, port = self.target.rpartition(":")
                far = socket.create_connection((host.strip("[]"), int(port)), timeout=5)
            except (OSError, ValueError):
                near.close()
                continue

            connection = _Connection(self, near, far, self.accepted)
            with self._lock:
                self.accepted += 1
                connection.paused = self._paused
                self._connections.add(connection)
            connection.thread.start()

    def _gone(self, connection: _Connection) -> None:
        with self._lock:
            self._connections.discard(connection)


class _Bucket:
    """The token bucket that limits the bandwidth of one direction of the proxy's traffic. Its lock also guards that
    direction's byte and bit-flip counters."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._tokens = 0.0
        self._filled_s = time.monotonic()

    def take(self, rate: float, wanted: int) -> tuple[int, float]:
        """Request permission to send `wanted` bytes at `rate` bytes per second. Return the bytes granted and, if that
        is 0, the monotonic time at which to retry."""
        with self._lock:
            now = time.monotonic()
            self._tokens = min(max(rate * BURST_S, 1.0), self._tokens + rate * (now - self._filled_s))
            self._filled_s = now
            if self._tokens < min(wanted, rate * BURST_S / 2, 1024):
                return 0, now + BURST_S / 2
            granted = min(wanted, int(self._tokens))
            self._tokens -= granted
            return granted, now

    def give_back(self, count: int) -> None:
        """Return the tokens for `count` bytes that were not sent."""
        with self._lock:
            self._tokens += count

    def count(self, faults: Faults, passed: int, flips: int) -> None:
        """Add `passed` forwarded bytes and `flips` flipped bits to the counters in `faults`."""
        with self._lock:
            faults.bytes += passed
            faults.flips += flips


class _Flow:
    """Forwards one direction of a proxied connection from the socket `source` to `sink`, and injects its faults."""

    def __init__(
        self,
        source: socket.socket,
        sink: socket.socket,
        faults: Faults,
        bucket: _Bucket,
        number: int,
        rng: random.Random,
    ) -> None:
        self.source = source
        self.sink = sink
        self.faults = faults
        self._number = number
        self._bucket = bucket
        self._rng = rng
        self._read = self._passed = self._held = 0
        self._flips_at: int | None = None
        self._queue: deque[tuple[float, memoryview]] = deque()  # (due time, unsent data)
        self._spare: list[bytearray] = []
        self._due_s = 0.0
        self._at_end = False
        self.ended = False
        """Whether the source has reached EOF and nothing is left to forward."""
        self.blocked = False
        """Whether the destination socket's send buffer is full."""

    @property
    def wants(self) -> bool:
        """Whether to read from the source: it has not reached EOF, and the queue is not full."""
        held_max = DELAYED_BYTES_MAX if self.faults.delay_s or self.faults.jitter_s else HELD_BYTES_MAX
        return not self._at_end and self._held < held_max

    def read(self, hole: bool) -> None:
        """Read one block from the source socket and queue it for forwarding. If `hole` is true, discard the data to
        simulate a black hole."""
        block = self._spare.pop() if self._spare else bytearray(BLOCK_BYTES)
        try:
            count = self.source.recv_into(block)
        except BlockingIOError:
            self._spare.append(block)
            return

        if not count or hole:
            self._at_end = not count
            self.ended = self._at_end and hole
            self._spare.append(block)
            return

        faults = self.faults
        now = time.monotonic()
        if faults.flip_every_bytes is not None and self._number >= faults.flip_first:
            self._flip(block, count, faults.flip_every_bytes)

        self._read += count
        self._held += count
        due = now + faults.delay_s + (faults.jitter_s * self._rng.random() if faults.jitter_s else 0.0)
        self._due_s = max(self._due_s, due)

        data = memoryview(block)[:count]
        if count < BLOCK_BYTES // 8 and (self._queue or self._due_s > now):
            data = memoryview(bytes(data))  # copy, so that a small queued read does not occupy a whole block
            self._spare.append(block)
        self._queue.append((self._due_s, data))

    def write(self) -> float | None:
        """Forward the queued data whose injected delay has elapsed. Return the monotonic time at which to call again,
        or None to wait for a socket event.

        Raises `ConnectionAbortedError` once `Faults.cut_after_bytes` bytes have been forwarded.
        """
        self.blocked = False
        faults = self.faults
        while self._queue:
            due, data = self._queue[0]
            if due > time.monotonic():
                return due

            allowed = len(data)
            if faults.cut_after_bytes is not None:
                allowed = min(allowed, faults.cut_after_bytes - self._passed)
                if allowed <= 0:
                    raise ConnectionAbortedError
            rate = faults.bytes_per_s
            if rate is not None:
                allowed, retry_at = self._bucket.take(rate, allowed)
                if not allowed:
                    return retry_at

            try:
                sent = self.sink.send(data[:allowed])
            except BlockingIOError:
                sent = 0
                self.blocked = True
            if rate is not None:
                self._bucket.give_back(allowed - sent)

            self._passed += sent
            self._held -= sent
            self._bucket.count(faults, sent, 0)
            if sent == len(data):
                self._queue.popleft()
                if isinstance(data.obj, bytearray):
                    self._spare.append(data.obj)
            elif sent:
                self._queue[0] = due, data[sent:]
            if self.blocked:
                return None

        if faults.cut_after_bytes is not None and self._passed >= faults.cut_after_bytes:
            raise ConnectionAbortedError
        if self._at_end and not self.ended:
            self.ended = True
            with contextlib.suppress(OSError):
                self.sink.shutdown(socket.SHUT_WR)
        return None

    def _flip(self, block: bytearray, count: int, every: float) -> None:
        """Flip random bits in the first `count` bytes of `block`, on average one bit per `every` bytes."""
        if self._flips_at is None:
            self._flips_at = max(self._read, self.faults.flip_skip_bytes) + int(self._rng.expovariate(1 / every))
        while self._flips_at < self._read + count:
            if self._flips_at >= self._read:
                block[self._flips_at - self._read] ^= 1 << self._rng.randrange(8)
                self._bucket.count(self.faults, 0, 1)
            self._flips_at += 1 + int(self._rng.expovariate(1 / every))


class _Connection:
    """A proxied connection: the sockets to the client (`near`) and the target (`far`), and their forwarding thread."""

    def __init__(self, proxy: Proxy, near: socket.socket, far: socket.socket, number: int) -> None:
        self._proxy = proxy
        self.number = number
        self.hole = proxy.black_hole
        self.paused = False
        """While true, nothing is read or written. TCP backpressure stops both ends, and no data is lost."""
        self._cut: bool | None = None  # True: reset; False: close cleanly; None: keep open
        self._near, self._far = near, far
        for end in (near, far):
            end.setblocking(False)
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        sides = ((near, far, proxy.up, "up"), (far, near, proxy.down, "down"))
        self._flows = [
            _Flow(
                source,
                sink,
                faults,
                proxy._buckets[id(faults)],
                number,
                random.Random(f"{proxy.seed} {number} {direction}"),
            )
            for source, sink, faults, direction in sides
        ]

        self._waking = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._lock = threading.Lock()  # keeps `wake` from writing to a closed eventfd
        self._closed = False
        self.thread = threading.Thread(target=self._run, name=f"proxy-{proxy.port}-{number}")

    def wake(self) -> None:
        """Interrupt the thread's poll, so that it sees changed settings."""
        with self._lock:
            if not self._closed:
                os.eventfd_write(self._waking, 1)

    def cut(self, reset: bool) -> None:
        """Ask the forwarding thread to close this connection, with a TCP reset if `reset` is true. Thread-safe."""
        self._cut = reset
        self.wake()

    def _run(self) -> None:
        reset = True
        try:
            while self._cut is None and not all(flow.ended for flow in self._flows):
                self._turn()
            reset = bool(self._cut)
        except ConnectionAbortedError:
            reset = any(flow.faults.cut_after_bytes is not None and flow.faults.cut_resets for flow in self._flows)
        except OSError:
            pass  # one end reset the connection, so reset the other too
        finally:
            for end in (self._near, self._far):
                with contextlib.suppress(OSError):
                    if reset:
                        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
                    else:
                        end.shutdown(socket.SHUT_RDWR)
                end.close()
            with self._lock:
                self._closed = True
                os.close(self._waking)
            self._proxy._gone(self)

    def _turn(self) -> None:
        poll = select.poll()
        events = {self._waking: select.POLLIN, self._near.fileno(): 0, self._far.fileno(): 0}
        retry_times: list[float] = []
        if not self.paused:
            for flow in self._flows:
                retry_at = None if self.hole else flow.write()
                if retry_at is not None:
                    retry_times.append(retry_at)
                if flow.wants:
                    events[flow.source.fileno()] |= select.POLLIN
                if flow.blocked:
                    events[flow.sink.fileno()] |= select.POLLOUT
            if all(flow.ended for flow in self._flows):
                return

        for fd, mask in events.items():
            if mask or fd == self._waking:
                poll.register(fd, mask)
        wait_s = max(0.0, min(retry_times) - time.monotonic()) if retry_times else None
        ready = dict(poll.poll(None if wait_s is None else wait_s * 1000))

        if self._waking in ready:
            os.eventfd_read(self._waking)
        for flow in self._flows:
            if ready.get(flow.source.fileno(), 0) & (select.POLLIN | select.POLLHUP | select.POLLERR):
                flow.read(self.hole)
