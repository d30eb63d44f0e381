"""The reader's end of reads: receives chunk data from the connections straight into the destination buffers.

A message on a bulk connection is a header, and the bytes that it announces. This module decodes the header. The read's
`Assembly` receives the bytes, straight into their buffers. Bytes of a read that has ended are received into a scratch
buffer. Connections are served round-robin, each up to a byte limit, so no peer starves the others.

If a connection is lost or violates the protocol, its reads end. A message that is inconsistent with its read ends only
that read. Runs on the bulk thread, or on the event loop for small reads. Callbacks to the event loop go through
`notify`.
"""

from __future__ import annotations

import functools
import itertools
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Sequence, Sized
from dataclasses import dataclass, field
from typing import Final

from kvmesh.base.errors import UnreachableError
from kvmesh.base.units import KIB
from kvmesh.transport.counters import Counters
from kvmesh.transport.frames import (
    Bulk,
    Cancel,
    CorruptChunkReport,
    CreditGrant,
    ForeignVersionError,
    FrameError,
    Message,
    Refusal,
    cost,
    decode_at_reader,
    encode,
    encode_read,
)
from kvmesh.transport.interface import Landing, Outcome, Want
from kvmesh.transport.limits import (
    FRAME_BYTES_DEFAULT,
    MESH_PROTOCOL_VERSION,
    READ_GRACE_S,
    READ_WINDOW_BYTES,
    READ_WINDOW_BYTES_MAX,
)
from kvmesh.transport.zmq.assembly import Assembly
from kvmesh.transport.zmq.connection_pool import ConnectionPool, PeerConnection
from kvmesh.transport.zmq.zmtp import FirstFrame, NextFrame, ZmtpError

log = logging.getLogger(__name__)

TURN_BYTES: Final = FRAME_BYTES_DEFAULT + 64 * KIB
"""The round-robin quantum: how many bytes are received from one connection before the next is served. It fits a large
frame and its header, which take about a millisecond. If only one connection is busy, it may exceed the quantum to
finish its frame."""
WAIT_MS: Final = 100
"""How long the bulk thread may block for the rest of a frame, if no other connection has a read. A command from the
event loop interrupts the wait."""
WAIT_MS_UNREPORTED: Final = 4
"""Replaces `WAIT_MS` while there are received chunks that have not yet been reported to the event loop."""
FRAME_COST_BYTES: Final = KIB
"""The fixed cost charged against `TURN_BYTES` for each frame, because even an empty frame takes a few microseconds."""
SCRATCH_BYTES: Final = 64 * KIB
REPORT_S_MIN: Final = 0.004
REPORT_S_MAX: Final = 0.02
REPORT_SHARE: Final = 1 / 8
"""Received chunks are reported to the event loop in batches. The interval between two reports is this fraction of the
read's elapsed time, clamped to `REPORT_S_MIN` and `REPORT_S_MAX`. Each report wakes the event loop and the waiting
client, and takes CPU time from the rest of the transfer. Two kinds of report are not delayed: the end of a read, and
chunks that arrive just before the caller's deadline, after which they would be lost."""
REPORT_SLOWER_MAX: Final = 4
"""If several reads share a connection, the interval between reports is multiplied by their number, up to this factor.
Each read then receives fewer bytes per interval, and reporting one chunk costs nearly as much as reporting ten. With 32
gets, reports took 5 % of the total time."""
GRANT_S_MAX: Final = 5.0
"""A reader grants credit at least this often. Normally it does so when half the window is used, but on a slow link
that can take so long that the holder would end the read as idle."""
type Notify = Callable[[Iterable[Callable[[], None]]], None]
"""A function that schedules the given callbacks on the event loop, in order."""


def report_interval_s(elapsed_s: float) -> float:
    """The interval between two reports of a read: see `REPORT_SHARE`."""
    return min(REPORT_S_MAX, max(REPORT_S_MIN, elapsed_s * REPORT_SHARE))


@dataclass(slots=True, eq=False)
class BulkRead:
    """A read as the caller requests it. Both callbacks run on the event loop."""

    address: str
    wants: Sequence[Want]
    ends_s: float
    """The monotonic time at which the holder abandons the read. The caller cancels it `READ_GRACE_S` before that."""
    on_landed: Callable[[list[Landing]], None]
    on_ended: Callable[[], None]
    """Called exactly once, when no buffer of the read can be written any more."""
    loss: threading.Lock = field(default_factory=threading.Lock)
    """A once-only flag, acquired when the peer is lost. If a read is split over several receiving threads, its parts
    share this lock, so that the loss is counted only once."""


@dataclass(slots=True, eq=False)
class ActiveRead:
    """The state of a read in progress."""

    read: BulkRead
    id: int
    connection: PeerConnection[ActiveRead]
    assembly: Assembly
    window_bytes: int
    """The bytes that the holder may have in flight."""
    credit_bytes: int
    """The part of the window that the holder has not used yet."""
    began_s: float
    granted_s: float
    used_bytes: int = 0
    """The total credit that the holder has used."""


class ReadReceiver:
    """Receives all reads in progress on one connection pool."""

    def __init__(self, pool: ConnectionPool[ActiveRead], counters: Counters, notify: Notify, commands: Sized) -> None:
        """`receive` returns early while `commands` is not empty, so that queued commands are not delayed."""
        self._pool = pool
        self._counters = counters
        self._notify = notify
        self._commands = commands
        self._active: dict[BulkRead, ActiveRead] = {}
        self._ids = itertools.count(1)
        self._scratch = memoryview(bytearray(SCRATCH_BYTES))
        self._busy_connections = 0
        """The number of connections that have reads."""
        self._unreported: dict[BulkRead, list[Landing]] = {}
        self._reported_s = 0.0
        self.report_at_s = math.inf
        """The monotonic time at which to report the next batch of received chunks to the event loop."""

    @property
    def count(self) -> int:
        """The number of reads in progress."""
        return len(self._active)

    # --- reads -----------------------------------------------------------------------------------------------------
    def start(self, read: BulkRead) -> None:
        """Send the request to the peer. `read.on_ended` is always called eventually."""
        try:
            connection = self._pool.connection_for(read.address)
        except UnreachableError:
            self._count_lost_peer(read)
            self._notify([read.on_ended])
            return

        read_id = next(self._ids)
        now = time.monotonic()
        window_bytes = max(READ_WINDOW_BYTES, connection.window_bytes // (1 + len(connection.reads)))
        active = ActiveRead(read, read_id, connection, Assembly(read.wants), window_bytes, window_bytes, now, now)
        if not connection.reads:
            self._busy_connections += 1
        self._active[read] = connection.reads[read_id] = active

        lease_s = max(read.ends_s - now, READ_GRACE_S)  # if the read begins too late, it is cancelled soon
        if connection.zmtp.send(*encode_read(read_id, window_bytes, lease_s, read.wants)):
            self._pool.flush(connection)
        else:
            self._counters.refused += 1
            self.end(read)

    def end(self, read: BulkRead, *, cancel: bool = False) -> None:
        """End the read if it is still active; its buffers are not written afterwards. If `cancel`, tell the holder."""
        active = self._active.pop(read, None)
        if active is None:
            return

        connection = active.connection
        del connection.reads[active.id]
        if not connection.reads:
            self._busy_connections -= 1
        self._pool.read_ended(connection)
        if connection.receiving is active:
            connection.receiving = None

        if cancel:
            self._send(connection, Cancel(MESH_PROTOCOL_VERSION, active.id))
            self._pool.flush(connection)
        self.report(read.on_ended)

    def report(self, *then: Callable[[], None]) -> None:
        """Report the pending per-chunk results, with one callback per read, followed by the callbacks in `then`."""
        landed = [functools.partial(read.on_landed, landings) for read, landings in self._unreported.items()]
        self._unreported.clear()
        self._reported_s = time.monotonic()
        self.report_at_s = math.inf
        if landed or then:
            self._notify([*landed, *then])

    def end_all(self) -> None:
        """End every read."""
        for read in list(self._active):
            self.end(read)

    def lose(self, connection: PeerConnection[ActiveRead]) -> None:
        """The connection has ended: end its reads."""
        if connection.closed:
            return

        for active in connection.reads.values():
            self._count_lost_peer(active.read)
        self._pool.close(connection)
        for active in list(connection.reads.values()):
            self.end(active.read)

    def _count_lost_peer(self, read: BulkRead) -> None:
        if read.loss.acquire(blocking=False):  # once, however many lanes the read uses
            self._counters.peers_lost += 1

    def _send(self, connection: PeerConnection[ActiveRead], message: Message, *payload: bytes) -> None:
        if not connection.zmtp.send(encode(message), *payload):
            self._pool.mark_lost(connection)  # the send queue is full: the peer has stopped reading

    # --- receiving -------------------------------------------------------------------------------------------------
    def receive(self, connection: PeerConnection[ActiveRead]) -> bool:
        """Receive what has arrived on a connection, up to about `TURN_BYTES`. Returns whether there may be more. The
        caller must then call again, because epoll does not report bytes that are already buffered here."""
        if connection.closed:
            return False

        zmtp = connection.zmtp
        zmtp.received_s = time.monotonic()
        share = TURN_BYTES

        try:
            while share > 0 and not self._commands:
                if zmtp.left:
                    count = self._fill(connection, share)
                elif share < TURN_BYTES and not connection.reads and zmtp.between and not connection.has_buffered:
                    count = 0  # the last read has just ended: whatever follows will wake us
                else:
                    frames = zmtp.frames
                    event = zmtp.next()
                    share -= FRAME_COST_BYTES * (zmtp.frames - frames)
                    if event is not None:
                        self._accept(connection, event)
                        continue
                    count = connection.receive(zmtp.room(), self._header_wait_ms(connection))
                    zmtp.received(count)

                if not count:
                    self._pool.flush(connection)
                    return False
                share -= count
        except ForeignVersionError as error:
            self._counters.malformed += 1
            log.warning("%s: %s", connection.address, error)
            self.lose(connection)
        except ZmtpError as error:
            self._counters.malformed += 1
            log.warning("closed the connection to %s: %s", connection.address, error)
            self.lose(connection)
        except OSError:
            self.lose(connection)
        else:
            self._pool.flush(connection)
            return True
        return False

    def _is_alone(self, connection: PeerConnection[ActiveRead]) -> bool:
        """Whether the bulk thread has no other connection to read from. Always False on the event loop."""
        return self._busy_connections == 1 and connection.wake_fd >= 0

    def _header_wait_ms(self, connection: PeerConnection[ActiveRead]) -> int:
        """How long to wait for the next message here, which takes the GIL less often than a return to epoll."""
        has_work = self._unreported or connection.zmtp.outgoing or connection.unsent
        return WAIT_MS if connection.reads and self._is_alone(connection) and not has_work else 0

    def _fill(self, connection: PeerConnection[ActiveRead], bytes_max: int) -> int:
        """Receive up to `bytes_max` bytes of the current payload frame, or all of it if no other connection is waiting.
        Returns the number of bytes received."""
        zmtp = connection.zmtp
        active = connection.receiving
        staged = zmtp.take(bytes_max)

        if active is None:
            if staged:
                return len(staged)
            count = connection.receive(self._scratch[: min(bytes_max, zmtp.left)])
            zmtp.passed(count)
            return count

        if staged:
            count = len(staged)
            landings = active.assembly.take(staged)
        else:
            if self._is_alone(connection):  # nothing else needs this thread, so it may block, without the GIL
                connection.wait_ms = WAIT_MS_UNREPORTED if self._unreported else WAIT_MS
                bytes_max = zmtp.left
            elif zmtp.record_cipher is not None:  # a record that is taken in part is copied with the GIL held
                bytes_max = zmtp.left
            count, landings = active.assembly.receive(connection.fill, min(bytes_max, zmtp.left))
            connection.wait_ms = 0

        if landings:
            self._report_corrupt(active, landings)
            self._landed(active, landings)
        return count

    def _accept(self, connection: PeerConnection[ActiveRead], event: FirstFrame | NextFrame) -> None:
        if isinstance(event, NextFrame):
            active = connection.receiving
            if active is not None:
                expected = active.assembly.expected
                if event.size_bytes > expected or (event.size_bytes < expected and not event.more):
                    self._malformed(active, "the payload size does not match its items")
            return

        connection.receiving = None
        try:
            message = decode_at_reader(event.data)
            if event.more and not isinstance(message, Bulk):
                raise FrameError(f"unexpected payload for a {type(message).__name__}")
        except ForeignVersionError:
            raise
        except FrameError:
            self._counters.malformed += 1
            return

        active = connection.reads.get(message.id)
        if active is None:
            return  # late: the read has ended
        if isinstance(message, Bulk):
            self._announce(active, message, event.more)
        elif isinstance(message, Refusal):
            self._counters.refused += 1
            log.warning("%s aborted a read: %s", connection.address, message.text)
            self.end(active.read)

    def _announce(self, active: ActiveRead, message: Bulk, more: bool) -> None:
        try:
            landings = active.assembly.announce(message.items)
            if active.assembly.expected and not more:
                raise FrameError("received chunk headers without their payload")
        except FrameError as error:
            self._malformed(active, str(error))
            return

        connection = active.connection
        connection.receiving = active if more else None
        spent = cost(message.items)
        active.used_bytes += spent
        active.credit_bytes -= spent

        now = time.monotonic()
        if 2 * active.credit_bytes <= active.window_bytes or now - active.granted_s >= GRANT_S_MAX:
            self._grant(active, now)

        if landings:
            self._landed(active, landings)

    def _grant(self, active: ActiveRead, now: float) -> None:
        """Give the holder more credit. Each grant wakes the holder, so the window of a fast read grows, which makes
        grants rarer. A slow read keeps a small window, because the bytes in flight are wasted if it is cancelled."""
        bytes_per_s = active.used_bytes / max(now - active.began_s, 1e-3)
        active.granted_s = now
        fast_bytes = min(active.used_bytes, int(bytes_per_s), READ_WINDOW_BYTES_MAX)
        active.window_bytes = max(active.window_bytes, fast_bytes)
        active.connection.window_bytes = fast_bytes

        credit_bytes = active.window_bytes - active.credit_bytes
        self._send(active.connection, CreditGrant(MESH_PROTOCOL_VERSION, active.id, credit_bytes))
        active.credit_bytes = active.window_bytes

    def _malformed(self, active: ActiveRead, reason: str) -> None:
        self._counters.malformed += 1
        log.warning("%s sent a malformed response to a read: %s", active.connection.address, reason)
        self.end(active.read, cancel=True)

    def _report_corrupt(self, active: ActiveRead, landings: list[Landing]) -> None:
        """Report corrupt chunks to the holder, whose own copy may be corrupt."""
        for landing in landings:
            if landing.outcome is Outcome.CORRUPT:
                key = active.read.wants[landing.index].key
                self._send(active.connection, CorruptChunkReport(MESH_PROTOCOL_VERSION, active.id), key)

    def _landed(self, active: ActiveRead, landings: list[Landing]) -> None:
        counters = self._counters
        for landing in landings:
            match landing.outcome:
                case Outcome.LANDED:
                    counters.chunks_read += 1
                    counters.bytes_read += active.read.wants[landing.index].into.nbytes
                case Outcome.NOT_HELD:
                    counters.not_held += 1
                case Outcome.CORRUPT:
                    counters.corrupt += 1

        self._unreported.setdefault(active.read, []).extend(landings)
        if active.assembly.complete:
            self.end(active.read)  # which reports it at once
            return

        now = time.monotonic()
        wait_s = report_interval_s(now - active.began_s)
        wait_s *= min(REPORT_SLOWER_MAX, len(active.connection.reads))
        wanted_until_s = active.read.ends_s - READ_GRACE_S
        self.report_at_s = min(self.report_at_s, self._reported_s + wait_s, max(now, wanted_until_s - REPORT_S_MIN))
