"""The thread that sends chunk data, as fast as each connection accepts it.

An `Outbox` holds the queued data of one connection. The event loop sends the first bytes of a read directly, to avoid
the latency of waking a thread. It hands later bytes, and any that would block, to the sender thread, which then owns
the outbox until it is empty.

Many reads of one peer share a connection. Each is a *flow*, whose messages keep their order. The flow with the fewest
bytes sent goes first, so reads that begin together end together. The thread serves the connections round-robin,
`TURN_BYTES` each, in few system calls, without the GIL.

The event loop reads from the socket (router_socket.py), and decides when the connection has ended. If the thread owns
the outbox at that point, the thread closes the socket, because a descriptor must not be closed during a system call.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import select
import socket
import threading
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from kvmesh.base import supervisor
from kvmesh.base.units import KIB, MIB
from kvmesh.transport.limits import FRAME_BYTES_DEFAULT, HEADER_BYTES_MAX, READ_WINDOW_BYTES
from kvmesh.transport.zmq.socket_calls import SEND
from kvmesh.transport.zmq.zmtp import Buffer, RecordCipher

DIRECT_SEND_BYTES_MAX: Final = FRAME_BYTES_DEFAULT + HEADER_BYTES_MAX
"""The event loop sends up to this many bytes of a read directly, if the connection has nothing queued. That takes half
a millisecond, and waking a thread would add a tenth of that time."""


DIRECT_ENCRYPTED_BYTES_MAX: Final = 16 * KIB
"""Replaces `DIRECT_SEND_BYTES_MAX` on an encrypted connection. It is lower, since encryption takes longer than
sending."""

log = logging.getLogger(__name__)

TURN_BYTES: Final = 2 * MIB
"""The round-robin quantum: how many bytes are sent on one connection before the next is served."""
BUFFERS_PER_CALL: Final = 256
"""The most buffers to gather into one ``sendmsg`` call. The kernel's limit is 1024."""
CALL_BYTES: Final = 1400 * KIB
"""The most bytes in one ``sendmsg`` call. The kernel processes TCP ACKs only between calls, so shorter calls let it
reuse the sent pages while they are still in the CPU cache. A large frame took 25 % less time in three calls than in
one."""
CATCH_UP_BYTES: Final = READ_WINDOW_BYTES
"""A new flow (the messages of one read) has priority over flows that have sent more, until it has sent this much
itself. It needs to catch up because, when many reads start together, the first has sent its whole window before the
last request arrives."""
OLDEST_FLOW_EVERY: Final = 32
"""Prevents starvation by new flows: every 32nd message comes from the flow that has waited longest. A value of 8 was
unfair: when many reads start together, the earliest ones have waited longest, so they kept their lead."""


WAIT_MS: Final = 100
"""The longest wait for space in one socket's send buffer, if no other connection has data to send. New work interrupts
it."""


class FairQueue:
    """The queued messages of one connection. Messages of one flow keep their order, and the flow with the fewest bytes
    sent goes first."""

    __slots__ = ("_flows", "_sent_messages", "first", "waiting")

    def __init__(self) -> None:
        self.first: deque[Sequence[Buffer]] = deque()
        """The priority queue: the messages of flow 0 (control traffic and RPC responses), which are sent first."""
        self._flows: dict[int, deque[tuple[int, Sequence[Buffer]]]] = {}
        """The queues of the other flows, longest waiting first. Each message is stored with its flow's byte count up to
        and including it."""
        self._sent_messages = 0
        self.waiting = 0
        """The number of buffers in all messages."""

    def put(self, buffers: Sequence[Buffer], flow: int, had_bytes: int) -> None:
        """Add one message of a flow. `had_bytes` is the flow's byte count up to and including this message. Messages of
        flow 0 go before all others."""
        self.waiting += len(buffers)
        if flow:
            self._flows.setdefault(flow, deque()).append((min(had_bytes, CATCH_UP_BYTES), buffers))
        else:
            self.first.append(buffers)

    def move(self, sending: deque[Buffer]) -> int:
        """Move the next message to `sending`, and return its size. There must be one."""
        if self.first:
            buffers = self.first.popleft()
        else:
            self._sent_messages += 1
            flow = next(iter(self._flows))
            if self._sent_messages % OLDEST_FLOW_EVERY:
                flow = min(self._flows, key=lambda other: self._flows[other][0][0])  # ties: the longest waiting
            messages = self._flows.pop(flow)
            _, buffers = messages.popleft()
            if messages:
                self._flows[flow] = messages  # reinsert at the end, behind the flows that have waited longer

        self.waiting -= len(buffers)
        sending.extend(buffers)
        return sum(map(len, buffers))

    def drop(self, flow: int) -> None:
        """Drop the queued messages of one flow. The priority queue (flow 0) is never dropped."""
        self.waiting -= sum(len(buffers) for _, buffers in self._flows.pop(flow, ()))

    def clear(self) -> None:
        """Drop all messages."""
        self.first.clear()
        self._flows.clear()
        self.waiting = 0


class Plaintext(bytes):
    """Bytes that are sent without encryption: the greeting and the handshake."""


class Outbox:
    """The queued data of one connection."""

    __slots__ = (
        "broken",
        "closed",
        "in_thread",
        "lock",
        "queue",
        "raw",
        "record_cipher",
        "registered",
        "sending",
        "socket",
    )

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.queue = FairQueue()
        """Messages that the event loop queues while the sender thread owns the outbox. Guarded by `lock`."""
        self.sending: deque[Buffer] = deque()
        """The buffers that are being sent, by the event loop or the sender thread."""
        self.record_cipher: RecordCipher | None = None
        """The cipher for everything after the handshake."""
        self.raw = memoryview(b"")
        """Bytes that are encrypted but not sent yet."""
        self.in_thread = False
        """Whether the thread owns the outbox. This flag and the emptiness of the queue change only under the lock."""
        self.closed = False
        self.broken = False
        """Whether a send has failed. It may have stopped in the middle of a frame, so nothing more may be sent."""
        self.registered = False
        self.lock = threading.Lock()

    @property
    def waiting(self) -> int:
        """The number of buffers that are queued or being sent."""
        return self.queue.waiting + len(self.sending)

    @property
    def unsent(self) -> bool:
        """Whether the sender has more to send."""
        return bool(self.sending or self.raw)


class Sender:
    """A sender thread, and its interface to the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._commands: deque[Outbox] = deque()
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._stopping = False
        self._ended = self._loop.create_future()

        # The thread owns the following.
        self._epoll = select.epoll()
        self._epoll.register(self._wake, select.EPOLLIN)
        self._by_fd: dict[int, Outbox] = {}
        self._ready: deque[Outbox] = deque()
        self._full: set[Outbox] = set()
        """The outboxes whose socket buffer is full."""

        self._thread = threading.Thread(target=self._run, name="kvmesh-send", daemon=True)
        try:
            self._thread.start()
        except BaseException:  # no thread can be started
            self._epoll.close()
            os.close(self._wake)
            raise

    # --- called on the loop ----------------------------------------------------------------------------------------
    def send(self, outbox: Outbox, buffers: Sequence[Buffer], flow: int = 0, had_bytes: int = 0) -> None:
        """Send one message, after the earlier ones of its flow. `flow`, `had_bytes`: as in `FairQueue.put`. A send
        error shuts the socket down, which the receiving code then notices."""
        if outbox.closed or outbox.broken:
            return
        with outbox.lock:
            if outbox.in_thread:
                outbox.queue.put(buffers, flow, had_bytes)
                return

        outbox.sending.extend(buffers)
        direct_bytes_max = DIRECT_SEND_BYTES_MAX if outbox.record_cipher is None else DIRECT_ENCRYPTED_BYTES_MAX
        if max(had_bytes, sum(map(len, buffers))) <= direct_bytes_max and _send_all(outbox):
            return

        outbox.in_thread = True
        self._hand_over(outbox)

    def drop(self, outbox: Outbox, flow: int) -> None:
        """Drop the queued messages of this flow whose sending has not begun."""
        with outbox.lock:
            outbox.queue.drop(flow)

    def close(self, outbox: Outbox) -> None:
        """The connection has ended: send nothing more, and close its socket."""
        outbox.closed = True
        with outbox.lock:
            has_thread = outbox.in_thread or outbox.registered
        if has_thread:  # the thread closes the socket, even if it is about to return the outbox
            with contextlib.suppress(OSError):  # so that system calls of the thread fail at once
                outbox.socket.shutdown(socket.SHUT_RDWR)
            self._hand_over(outbox)
        else:
            outbox.sending.clear()
            outbox.socket.close()

    async def stop(self) -> None:
        """Stop the thread, and return when it has ended. Every outbox must be closed before."""
        self._stopping = True
        os.eventfd_write(self._wake, 1)
        await asyncio.shield(self._ended)
        self._thread.join()  # returns at once: the thread has finished its work

        while self._commands:  # if the thread failed
            self._drop(self._commands.popleft())
        self._epoll.close()
        os.close(self._wake)

    def _hand_over(self, outbox: Outbox) -> None:
        self._commands.append(outbox)
        os.eventfd_write(self._wake, 1)

    # --- the thread ------------------------------------------------------------------------------------------------
    def _run(self) -> None:
        try:
            while not self._stopping or self._commands or self._ready:
                self._turn()
        except Exception as error:  # noqa: BLE001 - it is logged
            supervisor.failed("the sender thread", error, self._loop)
        finally:
            with contextlib.suppress(RuntimeError):  # the loop is closed: nobody waits any more
                self._loop.call_soon_threadsafe(self._ended.set_result, None)

    def _turn(self) -> None:
        for fd, _ in self._epoll.poll(0 if self._ready else None):
            if fd != self._wake:
                self._full.discard(self._by_fd[fd])
                self._ready.append(self._by_fd[fd])
                continue
            with contextlib.suppress(BlockingIOError):
                os.eventfd_read(self._wake)
            while self._commands:
                self._ready.append(self._commands.popleft())

        for _ in range(len(self._ready)):
            outbox = self._ready.popleft()
            try:
                more = self._push(outbox)
            except Exception:
                log.exception("internal error: closing a connection")
                _fail(outbox)
            else:
                if more:
                    self._ready.append(outbox)

    def _push(self, outbox: Outbox) -> bool:
        """Send one round-robin quantum (about `TURN_BYTES`) from `outbox`. Returns whether more can be sent now."""
        if outbox.closed:
            self._drop(outbox)
            return False

        sending = outbox.sending
        queue = outbox.queue
        size_bytes = sum(map(len, sending))
        with outbox.lock:
            while queue.waiting and size_bytes < TURN_BYTES and len(sending) < BUFFERS_PER_CALL:
                size_bytes += queue.move(sending)

        # Block on this socket only if no other connection has data to send.
        wake_fd = -1 if self._ready or self._full else self._wake
        try:
            _send(outbox, wake_fd)
        except BlockingIOError:
            self._wait_for_room(outbox)
            return False
        except OSError:
            _fail(outbox)

        with outbox.lock:
            more = outbox.in_thread = bool(queue.waiting)
        return more  # not `outbox.in_thread`, which the loop may have changed since

    def _wait_for_room(self, outbox: Outbox) -> None:
        """Have epoll report when the socket is writable again."""
        self._full.add(outbox)
        events = select.EPOLLOUT | select.EPOLLONESHOT
        if outbox.registered:
            self._epoll.modify(outbox.socket, events)
        else:
            outbox.registered = True
            self._by_fd[outbox.socket.fileno()] = outbox
            self._epoll.register(outbox.socket, events)

    def _drop(self, outbox: Outbox) -> None:
        """Close the outbox. A second call does nothing."""
        self._full.discard(outbox)
        if outbox.registered:
            outbox.registered = False
            del self._by_fd[outbox.socket.fileno()]
            self._epoll.unregister(outbox.socket)

        with outbox.lock:
            outbox.queue.clear()
        outbox.sending.clear()
        outbox.raw = memoryview(b"")
        outbox.socket.close()


def _fail(outbox: Outbox) -> None:
    """Send nothing more after an error. The receiving code notices the shutdown, and closes the outbox."""
    outbox.broken = True
    outbox.sending.clear()
    outbox.raw = memoryview(b"")
    with outbox.lock:
        outbox.queue.clear()
    with contextlib.suppress(OSError):
        outbox.socket.shutdown(socket.SHUT_RDWR)


def _send_all(outbox: Outbox) -> bool:
    """Send what the socket takes now. Returns whether everything is sent."""
    try:
        _send(outbox)
    except BlockingIOError:
        pass
    except OSError:
        _fail(outbox)
    return not outbox.unsent


def _send(outbox: Outbox, wake_fd: int = -1) -> None:
    """Send what the socket takes, and remove it from `sending`. Raises `OSError`, and `BlockingIOError` if the socket
    does not take everything now. With a `wake_fd`, the call may wait for buffer space until that descriptor is
    readable."""
    if outbox.record_cipher is not None:
        _send_encrypted(outbox, outbox.record_cipher, wake_fd)
        return

    sending = outbox.sending
    while sending:
        if SEND is not None:
            size_bytes = sum(map(len, sending))
            wait_ms = WAIT_MS if wake_fd >= 0 else 0
            sent = SEND(outbox.socket.fileno(), sending, CALL_BYTES, wake_fd, wait_ms)
        else:
            call = _call(sending)
            size_bytes = sum(map(len, call))
            sent = outbox.socket.sendmsg(call)

        is_full = sent < size_bytes
        while sending and sent >= len(sending[0]):
            sent -= len(sending.popleft())
        if sent:
            first = sending.popleft()
            if isinstance(first, Plaintext):
                sending.appendleft(Plaintext(first[sent:]))
            else:
                sending.appendleft(memoryview(first)[sent:])

        if is_full:  # retrying at once would only send small pieces
            raise BlockingIOError


def _call(sending: Iterable[Buffer]) -> list[memoryview]:
    """The leading buffers of `sending` for one ``sendmsg`` call, truncated to `CALL_BYTES` in total."""
    call: list[memoryview] = []
    left = CALL_BYTES
    for buffer in sending:
        call.append(memoryview(buffer)[:left])
        left -= len(buffer)
        if left <= 0:
            break
    return call


def _send_encrypted(outbox: Outbox, cipher: RecordCipher, wake_fd: int) -> None:
    """Encrypt and send the outbox's buffers. Raises `BlockingIOError` when the socket's send buffer is full."""
    while outbox.unsent:
        if not outbox.raw:
            first = outbox.sending[0]
            if isinstance(first, Plaintext):
                outbox.raw = memoryview(outbox.sending.popleft())
            else:
                outbox.raw = cipher.encrypt(outbox.sending)

        if SEND is None:
            sent = outbox.socket.send(outbox.raw)
        else:
            sent = SEND(outbox.socket.fileno(), [outbox.raw], CALL_BYTES, wake_fd, WAIT_MS if wake_fd >= 0 else 0)

        if sent < len(outbox.raw):
            outbox.raw = outbox.raw[sent:]
            raise BlockingIOError
        outbox.raw = memoryview(b"")
