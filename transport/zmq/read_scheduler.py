"""The holder's end of reads: it decides which read sends next, and when a read ends.

Each read has credit, a time limit, and a `Packer` that makes its messages (packer.py). Sending one message is a *turn*.
Each reading node gets an equal share of bytes, whatever it requests, and over however many reads and connections: it
gets `TURN_BYTES`, then the next node does. If it overdraws, its next share is smaller. A chunk is taken on loan when
its first piece is sent, and released when the last one has been sent (loans.py). So the credit limits what a reader
keeps from eviction, and what is queued for it here.

A read ends when everything is sent, when the reader cancels it or is lost, when it expires, or when it needs credit and
gets none for too long. This module knows nothing of sockets: `send` takes (connection, message), and raises `FullError`
if the message must wait and `GoneError` if the connection is lost. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import Final

from kvmesh.base.units import MIB
from kvmesh.transport.counters import Counters
from kvmesh.transport.frames import ReadRequest, WantedList
from kvmesh.transport.interface import ChunkSource
from kvmesh.transport.limits import (
    FRAME_BYTES_DEFAULT,
    FRAME_BYTES_MAX,
    ITEM_COST_BYTES,
    ITEMS_PER_MESSAGE_MAX,
    READ_WINDOW_BYTES_MAX,
    READS_PER_CONNECTION_MAX,
    READS_SERVED_MAX,
    SERVED_READ_IDLE_S,
)
from kvmesh.transport.loans import LoansOut
from kvmesh.transport.zmq.packer import Packer
from kvmesh.transport.zmq.router_socket import FullError, GoneError
from kvmesh.transport.zmq.zmtp import Buffer

FRAMES_PER_WINDOW: Final = 16
"""A frame is at most 1/16 of the window, so that several are in flight at once. Frames of 4 MiB made a single read 3 to
18 % faster, but the first chunks of a get then wait behind the frames of other gets. In a test with 32 gets from two
holders, 70 % then requested their first chunks a second time, instead of 20 %."""
FRAMES_PER_WINDOW_ALONE: Final = 4
"""Frames per window for a single-chunk read. It uses fewer, larger frames because no other chunk of the read waits
behind them, and each frame adds overhead at both ends."""
FRAME_S: Final = 0.004
"""A fast read's frame size grows to the number of bytes that it transfers in this time, summed over its parallel
connections. Larger frames are cheaper, because each frame takes the GIL at both ends."""
GROWN_FRAME_BYTES_MAX: Final = FRAME_BYTES_MAX - ITEM_COST_BYTES * ITEMS_PER_MESSAGE_MAX
WANTS_SERVED_MAX: Final = 1 << 20
"""The most requested chunks across all reads that one holder is serving: 40 MiB of keys and sizes."""


log = logging.getLogger(__name__)

TURN_BYTES: Final = 1 * MIB
"""The round-robin quantum: how many bytes are sent to one reader before the next one is served."""
TURNS_AT_ONCE: Final = 16
"""The most round-robin turns (one message each) to serve before yielding to the event loop. A zero-copy message takes
about 30 us."""
PUMP_S: Final = 0.001
"""The longest time to spend sending before yielding to the event loop. `TURNS_AT_ONCE` alone is not enough, because a
message with parts of chunks takes longer than a zero-copy one."""
type Send = Callable[[bytes, Sequence[Buffer], int, int], None]


@dataclass(slots=True, eq=False)
class _Served:
    """The holder's state for one read that it is serving."""

    reader: _Reader
    connection: bytes
    """The name of the read's connection."""
    id: int
    packer: Packer
    credit_bytes: int
    window_bytes: int
    """The read's flow-control window: the highest `credit_bytes` so far."""
    lease_s: float
    ends_s: float
    """When the read expires."""
    active_s: float
    """When the read last sent a message. The idle timeout for a read without credit counts from this time."""
    began_s: float
    frame_bytes_min: int
    sent_bytes: int = 0
    """The credit used so far, including that of the message that is about to be sent."""
    unsent: list[Buffer] | None = None
    """A message that must be retried because the connection's send queue was full."""
    waiting: bool = False
    """Whether the read is queued in its reader's `line`, waiting for its turn to send."""


@dataclass(slots=True, eq=False)
class _Reader:
    """The scheduling state of one reading node, shared by all of its reads."""

    name: bytes
    reads: int = 0
    lanes: set[bytes] = field(default_factory=set)
    """The connections of its reads, including reads that have ended: their bytes may still be in flight."""
    line: deque[_Served] = field(default_factory=deque)
    """The round-robin queue of this reader's reads that are ready to send."""
    turn_bytes: int = TURN_BYTES
    """The bytes left of this reader's round-robin quantum. Negative if it has overdrawn the quantum."""
    waiting: bool = False
    """Whether the reader is queued for a turn."""


class ReadScheduler:
    """Schedules all reads that this node serves, sharing the bandwidth fairly among the reading nodes."""

    def __init__(
        self,
        source: ChunkSource | None,
        send: Send,
        threads: Executor,
        counters: Counters,
        on_drop: Callable[[bytes, int, str], None],
    ) -> None:
        """`threads` is the pool in which chunks are verified."""
        self._loop = asyncio.get_running_loop()
        self._source = source
        self._send = send
        self._threads = threads
        self._counters = counters
        self._on_drop = on_drop

        self._readers: dict[bytes, _Reader] = {}
        self._reads: dict[tuple[bytes, int], _Served] = {}
        """The reads, by connection name and read id."""
        self._wants = 0
        self._speeds: dict[bytes, float] = {}
        """The throughput in bytes per second of the latest read on each connection, including its parts on the
        reader's other parallel connections (lanes)."""
        self._line: deque[_Reader] = deque()
        self._pumping = False
        self.loans = LoansOut()

    @property
    def readers(self) -> list[bytes]:
        """The names of all readers."""
        return list(self._readers)

    def open(self, connection: bytes, message: ReadRequest, payload: bytes, node: bytes = b"") -> str | None:
        """Start serving a read on a connection from `node`. If `node` is empty, the connection counts as a node of its
        own. Returns the reason if the read is refused."""
        wanted = WantedList(message, payload)
        reader = self._readers.get(node or connection) or _Reader(node or connection)
        refusal = self._refusal(reader, connection, message.id, wanted.count)
        if refusal is not None:
            return refusal

        frames = FRAMES_PER_WINDOW if wanted.count > 1 else FRAMES_PER_WINDOW_ALONE
        frame_bytes = min(FRAME_BYTES_DEFAULT, message.window_bytes // frames)
        fast_bytes = self._fast_frame_bytes(connection, message.window_bytes)
        packer = Packer(
            message.id,
            wanted,
            max(frame_bytes, fast_bytes),
            self._source,
            self.loans,
            self._threads,
            self._counters,
            lambda: self._enqueue(read),
        )

        now = self._loop.time()
        read = _Served(
            reader=reader,
            connection=connection,
            id=message.id,
            packer=packer,
            credit_bytes=message.window_bytes,
            window_bytes=message.window_bytes,
            lease_s=message.lease_s,
            ends_s=now + message.lease_s,
            active_s=now,
            began_s=now,
            frame_bytes_min=frame_bytes,
        )

        self._readers[reader.name] = reader
        reader.reads += 1
        reader.lanes.add(connection)
        self._reads[connection, read.id] = read
        self._wants += packer.count

        if self._pumping:
            self._enqueue(read)
        else:  # the reader waits for the first bytes, so it gets one turn now
            self._pump_soon()
            self._turn(read)
        return None

    def grant(self, connection: bytes, read_id: int, credit_bytes: int) -> bool:
        """Add credit to a read. If the total exceeds `READ_WINDOW_BYTES_MAX`, end the read and return False."""
        read = self._reads.get((connection, read_id))
        if read is None:
            return True  # the last pieces are in flight, and the reader does not know yet that it needs no credit

        read.credit_bytes += credit_bytes
        read.window_bytes = max(read.window_bytes, read.credit_bytes)

        elapsed_s = max(self._loop.time() - read.began_s, FRAME_S)
        self._speeds[connection] = len(read.reader.lanes) * read.sent_bytes / elapsed_s
        read.packer.frame_bytes = max(read.frame_bytes_min, self._fast_frame_bytes(connection, read.window_bytes))

        if read.credit_bytes > READ_WINDOW_BYTES_MAX:
            self._end(read)
            return False
        self._enqueue(read)
        return True

    def end(self, connection: bytes, read_id: int) -> bool:
        """End a read. Returns False if there is no such read."""
        read = self._reads.get((connection, read_id))
        if read is not None:
            self._end(read)
        return read is not None

    def forget(self, connection: bytes) -> None:
        """The connection is lost: end its reads."""
        self._speeds.pop(connection, None)
        for reader in self._readers.values():
            reader.lanes.discard(connection)
        for read in [read for (name, _), read in self._reads.items() if name == connection]:
            self._end(read)

    def sweep(self, idle_s: float = SERVED_READ_IDLE_S) -> None:
        """End the reads that have expired, or that have waited for credit for `idle_s`. Retry those whose socket was
        full."""
        now = self._loop.time()
        for read in list(self._reads.values()):
            if now >= read.ends_s:
                self._expire(read)
            elif now - read.active_s >= idle_s and not read.waiting:
                self._counters.refused += 1
                self._drop(read, f"no credit for {idle_s:g} s")
            elif read.unsent is not None:
                self._enqueue(read)

    def close(self) -> None:
        """End every read."""
        for read in list(self._reads.values()):
            self._end(read)

    def _refusal(self, reader: _Reader, connection: bytes, read_id: int, want_count: int) -> str | None:
        """Why a new read must be refused; None if it can be served."""
        if (connection, read_id) in self._reads:
            return "this read is open already"

        is_connection_full = (
            reader.reads >= READS_PER_CONNECTION_MAX  # checked first, because counting is slower
            and sum(name == connection for name, _ in self._reads) >= READS_PER_CONNECTION_MAX
        )
        if is_connection_full or len(self._reads) >= READS_SERVED_MAX:
            return "too many reads at once"
        if self._wants + want_count > WANTS_SERVED_MAX:
            return "too many chunks asked for at once"
        return None

    def _fast_frame_bytes(self, connection: bytes, window_bytes: int) -> int:
        """The enlarged frame size for a fast connection: the bytes that it delivers to one of its reads in `FRAME_S`.
        Returns 0 if that is less than an ordinary frame (1 MiB)."""
        reads = max(1, sum(name == connection for name, _ in self._reads))
        size_bytes = int(self._speeds.get(connection, 0.0) * FRAME_S / reads)
        size_bytes = min(size_bytes, window_bytes // FRAMES_PER_WINDOW_ALONE, GROWN_FRAME_BYTES_MAX)
        return size_bytes if size_bytes >= MIB else 0

    # --- reads that end ----------------------------------------------------------------------------------------------
    def _end(self, read: _Served) -> None:
        read.packer.close()
        read.unsent = None
        del self._reads[read.connection, read.id]
        read.reader.reads -= 1
        self._wants -= read.packer.count
        if not read.reader.reads:
            del self._readers[read.reader.name]

    def _expire(self, read: _Served) -> None:
        self._counters.expired += 1
        self._drop(read, f"the lease expired after {read.lease_s:g} s")

    def _drop(self, read: _Served, reason: str) -> None:
        self._end(read)
        self._on_drop(read.connection, read.id, reason)

    # --- turns -------------------------------------------------------------------------------------------------------
    def _enqueue(self, read: _Served) -> None:
        reader = read.reader
        if not read.waiting:
            read.waiting = True
            reader.line.append(read)
        if not reader.waiting:
            reader.waiting = True
            self._line.append(reader)
        if not self._pumping:
            self._pump_soon()

    def _pump_soon(self) -> None:
        self._pumping = True
        self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        until_s = self._loop.time() + PUMP_S
        for _ in range(TURNS_AT_ONCE):
            reader = self._next_reader()
            if reader is None or self._loop.time() >= until_s:
                break
            read = reader.line.popleft()
            read.waiting = False
            if self._reads.get((read.connection, read.id)) is read:
                self._turn(read)

        self._pumping = False
        if self._line:
            self._pump_soon()

    def _next_reader(self) -> _Reader | None:
        """The reader that gets the next turn."""
        while self._line:
            reader = self._line[0]
            if not reader.line:
                reader.waiting = False
                self._line.popleft()
            elif reader.turn_bytes <= 0:
                reader.turn_bytes += TURN_BYTES
                self._line.rotate(-1)
            else:
                return reader
        return None

    def _turn(self, read: _Served) -> None:
        """Send the next message of `read`, if there is one."""
        now = self._loop.time()
        if now >= read.ends_s:
            self._expire(read)
            return

        message = read.unsent
        if message is None:
            try:
                packed = read.packer.next(read.credit_bytes)
            except Exception:
                log.exception("a read could not be served")
                self._drop(read, "internal error")
                return
            if packed is None:
                return  # the read waits for credit, or for a chunk to be loaded or a slice to be extracted

            message, cost_bytes = packed
            read.credit_bytes -= cost_bytes
            read.sent_bytes += cost_bytes
            read.reader.turn_bytes -= cost_bytes

        if not self._deliver(read, message):
            return
        read.active_s = now
        if read.packer.complete:
            self._end(read)
        else:
            self._enqueue(read)

    def _deliver(self, read: _Served, message: list[Buffer]) -> bool:
        """Send a message. Returns whether the socket took it."""
        read.unsent = None
        try:
            self._send(read.connection, message, read.id, read.sent_bytes)
        except FullError:
            read.unsent = message
            return False
        except GoneError:
            self.forget(read.connection)
            return False
        return True
