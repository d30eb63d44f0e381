"""The thread that receives chunk data, and its interface to the event loop.

The loop gives the thread commands: `start`, `cancel` and `stop`. While the thread waits for the network, the loop runs
a command itself, because waking the thread would take longer. To do so it takes `_at_work`, the lock that the thread
holds while it works. Otherwise the command waits in a queue. The thread reports to the loop through
`call_soon_threadsafe`, in batches: a new report joins the batch that the loop has not taken yet.

Only the buffers are shared. The thread may write to a read's buffers from `start` until it has reported the end. It
reports the end by itself (last chunk, lost connection, malformed message) or in answer to `cancel`. Later bytes belong
to no read and are dropped.

On hosts with fewer than 8 cores, one thread serves all connections; otherwise several do (lanes.py). `ConnectionPool`
owns the connections, and `ReadReceiver` handles what arrives on them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable

from kvmesh.base import supervisor
from kvmesh.transport.counters import Counters
from kvmesh.transport.zmq.connection_pool import CONNECTIONS_PER_PEER_MAX, ConnectionPool, PeerConnection
from kvmesh.transport.zmq.host_resolver import HostResolver
from kvmesh.transport.zmq.reads import ActiveRead, BulkRead, ReadReceiver
from kvmesh.transport.zmq.zmtp import ZmtpConnection

log = logging.getLogger(__name__)


class BulkThread:
    """One receiving thread of a transport."""

    def __init__(self, counters: Counters, new_zmtp: Callable[[], ZmtpConnection], *, alone: bool = True) -> None:
        """`alone`: this is the transport's only bulk thread, so it may open several connections to a peer."""
        self._loop = asyncio.get_running_loop()
        self._commands: deque[Callable[[], None]] = deque()
        self._lock = threading.Lock()  # guards `_open`, so that no command is queued after the thread has ended
        self._open = True
        self._stopping = False
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._ended = self._loop.create_future()
        self._reports: deque[Callable[[], None]] = deque()
        self._is_scheduled = False

        self._at_work = threading.Lock()
        """Guards the attributes below. Held by the bulk thread while it works, or by another thread while it runs a
        command directly."""
        self._wakes_at_s = 0.0
        """The monotonic time at which the thread's current wait for network events times out."""
        self._unfinished: list[PeerConnection[ActiveRead]] = []
        per_peer_max = CONNECTIONS_PER_PEER_MAX if alone else 1
        self._pool: ConnectionPool[ActiveRead] = ConnectionPool(
            HostResolver(self._run_command).look_up, new_zmtp, self._wake, per_peer_max
        )
        self._reads = ReadReceiver(self._pool, counters, self._notify, self._commands)

        self._thread = threading.Thread(target=self._run, name="kvmesh-bulk", daemon=True)
        self._thread.start()

    # --- called on the loop ----------------------------------------------------------------------------------------
    def start(self, read: BulkRead) -> None:
        """Start a read. `read.on_ended` is always called eventually."""
        if not self._run_command(lambda: self._reads.start(read)):
            self._loop.call_soon(read.on_ended)

    def cancel(self, read: BulkRead) -> None:
        """Cancel the read if it is still running. `read.on_ended` is called once it has stopped."""
        self._run_command(lambda: self._reads.end(read, cancel=True))

    async def stop(self) -> None:
        """End every read, and close the connections. Returns when the thread has ended."""
        self._run_command(self._stop)
        await asyncio.shield(self._ended)
        self._thread.join()  # returns at once: the thread has finished its work

    def _run_command(self, command: Callable[[], None]) -> bool:
        """Run `command`: on the caller's thread if the bulk thread is waiting for the network, otherwise on the bulk
        thread. Returns False if the bulk thread has exited."""
        if self._at_work.acquire(blocking=False):
            try:
                if self._open:
                    while self._commands:  # queued while the thread was busy
                        self._commands.popleft()()
                    command()
                    if self._due_s < self._wakes_at_s:
                        os.eventfd_write(self._wake, 1)
                return self._open
            finally:
                self._at_work.release()

        with self._lock:
            if self._open:
                self._commands.append(command)
                os.eventfd_write(self._wake, 1)
            return self._open

    def _run_reports(self) -> None:
        self._is_scheduled = False
        for _ in range(len(self._reports)):  # reports that arrive meanwhile schedule another call
            self._reports.popleft()()

    # --- the thread ------------------------------------------------------------------------------------------------
    def _run(self) -> None:
        try:
            while not self._stopping:
                events = self._pool.wait(self._wakes_at_s)
                with self._at_work:
                    self._turn(events)
        except Exception as error:  # noqa: BLE001 - it is logged
            supervisor.failed("the data plane thread", error, self._loop)
        finally:
            with self._at_work:
                self._finish()

    @property
    def _due_s(self) -> float:
        """The monotonic time at which the thread must wake up even if no network event arrives."""
        if self._stopping or self._unfinished:
            return 0.0
        return min(self._reads.report_at_s, self._pool.due_s)

    def _turn(self, events: list[tuple[int, int]]) -> None:
        readable = dict.fromkeys((*self._unfinished, *self._pool.handle_events(events)))
        while self._commands:
            self._commands.popleft()()

        self._unfinished = [connection for connection in readable if self._reads.receive(connection)]
        for connection in self._pool.check():
            self._reads.lose(connection)

        if time.monotonic() >= self._reads.report_at_s:
            self._reads.report()
        self._wakes_at_s = self._due_s

    def _finish(self) -> None:
        with self._lock:
            self._open = False
        while self._commands:
            self._commands.popleft()()

        self._reads.end_all()
        self._pool.close_all()
        os.close(self._wake)
        self._notify([lambda: self._ended.set_result(None)])

    def _notify(self, calls: Iterable[Callable[[], None]]) -> None:
        """Schedule `calls` on the event loop, and wake it at once, because a caller may be waiting for a read to
        end."""
        self._reports.extend(calls)
        if not self._is_scheduled:
            self._is_scheduled = True
            with contextlib.suppress(RuntimeError):  # the loop is closed: nobody waits any more
                self._loop.call_soon_threadsafe(self._run_reports)

    def _stop(self) -> None:
        self._stopping = True
