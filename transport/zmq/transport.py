"""The transport over ZeroMQ: one TCP port that serves peers, and connections to peers for calls and for bulk.

    this node                                          a peer
    Caller      (loop)    ── calls, answers ──────  RouterSocket (loop), Server: handler, ReadScheduler
    SmallReads  (loop)    ── small reads ─────────    "
    BulkThread  (threads) ── reads, credit, bulk ──   ", and Sender (as many threads)

Calls and bulk have separate connections, so a call never waits behind a chunk. All speak ZMTP over plain sockets. So
bytes go straight from the arena, and straight into their buffers. Where the cluster has a key, all connections begin
with a CURVE handshake (secure.py). This module only connects the parts.
"""

from __future__ import annotations

import asyncio
import ctypes
import functools
import logging
import secrets
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from kvmesh.transport.access import Access
from kvmesh.transport.counters import Counters, total
from kvmesh.transport.frames import is_small
from kvmesh.transport.interface import (
    CallHandler,
    CancelRead,
    ChunkSource,
    OnLandings,
    OnReadEnded,
    Reading,
    Transport,
    Want,
)
from kvmesh.transport.limits import COPY_THREADS, FRAME_BYTES_MAX, READ_WINDOW_BYTES_MAX
from kvmesh.transport.read_iterator import check_wants, ended_already, iterated
from kvmesh.transport.zmq.bulk_thread import BulkThread
from kvmesh.transport.zmq.calls import Caller
from kvmesh.transport.zmq.handshake import Null
from kvmesh.transport.zmq.lanes import Lanes, lane_count
from kvmesh.transport.zmq.reads import BulkRead
from kvmesh.transport.zmq.router_socket import check_loopback, listen
from kvmesh.transport.zmq.server import Server
from kvmesh.transport.zmq.small_reads import SmallReads
from kvmesh.transport.zmq.zmtp import Mechanism, ZmtpConnection

LOANS_RETURN_S: Final = 5.0
"""The timeout for which a closing transport waits for its lent chunks to be released. That normally takes
milliseconds."""


log = logging.getLogger(__name__)

M_TRIM_THRESHOLD: Final = -1
M_MMAP_THRESHOLD: Final = -3


async def open_zmq(
    host: str,
    port: int,
    source: ChunkSource | None,
    handler: CallHandler,
    *,
    access: Access | None = None,
    for_readers: CallHandler | None = None,
    for_other_protocols: CallHandler | None = None,
    insecure: bool = False,
    lanes: int | None = None,
) -> ZmqTransport:
    """Open a transport that listens on `port` of `host` (0: any free port). Raises `SettingsError` if it cannot.

    `access`: if given, peers need a key of the cluster, and the connections are encrypted. If it is a read-only key,
    this transport can only make calls.
    `for_readers`: the handler for calls from peers with a read-only key. Such peers cannot read chunks.
    `for_other_protocols`: the handler for calls from peers with another protocol number. By default they are refused.
    `insecure`: allow a non-loopback `host` without `access`.
    `lanes`: the number of threads for chunk data in each direction; by default `lane_count()`.
    """
    keep_freed_pages()
    if access is None and not insecure:
        check_loopback(host)
    if lanes is None:
        lanes = lane_count()
    return ZmqTransport(host, port, source, handler, access, for_readers, lanes, for_other_protocols)


class ZmqTransport(Transport):
    """One node's end of the data plane over TCP. Create it with `open_zmq`, on the event loop that will run it."""

    def __init__(
        self,
        host: str,
        port: int,
        source: ChunkSource | None,
        handler: CallHandler,
        access: Access | None = None,
        for_readers: CallHandler | None = None,
        lanes: int = 1,
        for_other_protocols: CallHandler | None = None,
    ) -> None:
        listening, self._address = listen(host, port)
        self._encrypts_chunks = access is not None and not access.clear_bulk
        self._loop_counters = Counters()
        self._thread_counters = [Counters() for _ in range(lanes)]

        node = secrets.token_hex(8).encode()
        mechanism = _mechanism(access, node)
        threads = [
            BulkThread(counters, lambda: ZmtpConnection(mechanism()), alone=lanes == 1)
            for counters in self._thread_counters
        ]
        self._bulk = threads[0] if lanes == 1 else Lanes(threads)
        self._caller = Caller(self._loop_counters, _mechanism(access, node, for_calls=True))
        self._small = SmallReads(self._loop_counters, lambda: ZmtpConnection(mechanism()))

        self.verifying = ThreadPoolExecutor(COPY_THREADS, "kvmesh-verify")
        """Threads that verify chunks for peers."""
        # The server comes last, because it starts accepting peers at once.
        self._server = Server(
            listening,
            source,
            handler,
            self.verifying,
            self._loop_counters,
            access,
            for_readers,
            lanes,
            for_other_protocols,
        )
        self._closing: asyncio.Task[None] | None = None

    @property
    def address(self) -> str:
        """``HOST:PORT``, with brackets around an IPv6 host."""
        return self._address

    async def call(self, address: str, request: bytes, *, timeout_s: float) -> bytes:
        return await self._caller.call(address, request, timeout_s)

    def start(
        self, address: str, wants: Sequence[Want], *, lease_s: float, landed: OnLandings, ended: OnReadEnded
    ) -> CancelRead:
        ends_s = time.monotonic() + lease_s  # before `check_wants`, which takes milliseconds for a long list
        check_wants(wants)
        read = BulkRead(address, tuple(wants), ends_s, landed, ended)
        if not wants:
            asyncio.get_running_loop().call_soon(ended)
            return ended_already

        # Encrypted reads always use a thread: decryption takes longer than waking one.
        on_loop = not self._encrypts_chunks and is_small(len(wants), sum(want.into.nbytes for want in wants))
        receiver = self._small if on_loop else self._bulk
        receiver.start(read)
        return functools.partial(receiver.cancel, read)

    def read(self, address: str, wants: Sequence[Want], *, deadline_s: float) -> Reading:
        return iterated(self, address, wants, deadline_s)

    def backend(self, address: str) -> str:
        return "zmq"

    came_by = backend

    def stats(self) -> Counters:
        return total([self._loop_counters, *self._thread_counters])

    async def close(self) -> None:
        if self._closing is None:
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        self._caller.close()
        await self._server.close()
        self._small.close()
        await self._bulk.stop()
        self.verifying.shutdown()

        try:
            async with asyncio.timeout(LOANS_RETURN_S):
                await self._server.scheduler.loans.all_back()
        except TimeoutError:
            log.exception("closed while chunks were still leased")


def _mechanism(access: Access | None, node: bytes, *, for_calls: bool = False) -> Callable[[], Mechanism]:
    """A factory for the security mechanism of outgoing connections, which identify this node as `node`."""
    if access is None:
        return functools.partial(Null, node=node)
    from kvmesh.transport.zmq.secure import CurveClient

    return functools.partial(CurveClient, access, for_calls=for_calls, node=node)


def keep_freed_pages() -> None:
    """Tune glibc's malloc to keep the pages of freed frames for reuse. A no-op with other C libraries.

    A holder gathers strided slices into temporary buffers, which are freed once they are sent. By default glibc returns
    their pages to the kernel at once, and faults them in again one by one: 34,000 faults and 80 ms of CPU time for
    256 MiB. This affects the whole process, so only a node's own process opens a transport.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(M_MMAP_THRESHOLD, 2 * FRAME_BYTES_MAX)
        mallopt(M_TRIM_THRESHOLD, READ_WINDOW_BYTES_MAX)
