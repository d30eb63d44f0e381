"""A node's transport: calls (RPCs) go over ``zmq``, and each read uses the best backend that both ends support.

    call ────────────────────────────────▶ zmq
    read ──▶ link to the peer? ── shm, nixl ──▶ copy (reader.py) ──┐ chunks still missing
                     └── none, or not known yet ──▶ zmq ◀──────────┘ after a failure

The order of preference is shm (one copy within a host), nixl (the NIC reads remote memory), zmq (TCP). The first read
from a peer starts a task that finds the peer's best backend (route_table.py). A small read does not wait for the
result; a large one waits a few milliseconds. A backend that fails is skipped for a while, and the same read continues
with the next one.

Calls that begin with ``T`` are handled by the transport itself: offers and leases (onesided/messages.py). Runs on the
event loop. Copies and checksums have their own threads.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from kvmesh.base.errors import PeerError, SettingsError, UnreachableError
from kvmesh.base.units import MIB
from kvmesh.transport.access import Access, is_loopback
from kvmesh.transport.counters import Counters, total
from kvmesh.transport.interface import (
    CallHandler,
    CancelRead,
    ChunkSource,
    Landing,
    OnLandings,
    OnReadEnded,
    Reading,
    Transport,
    Want,
)
from kvmesh.transport.limits import COPY_THREADS, INSTANCE_BYTES
from kvmesh.transport.nixl.settings import NIXL_DEFAULTS, NixlSettings
from kvmesh.transport.nixl.status import RdmaStatus, status_without_nixl
from kvmesh.transport.onesided.contract import OneSidedBackend
from kvmesh.transport.onesided.holder import LeaseServer
from kvmesh.transport.onesided.leases import LeaseReleaser
from kvmesh.transport.onesided.messages import CALL_PREFIX
from kvmesh.transport.onesided.reader import (
    ArenaLink,
    ReadContext,
    await_to_completion,
    one_sided_wants,
    read_one_sided,
)
from kvmesh.transport.read_iterator import check_wants, iterated
from kvmesh.transport.route_table import FALLBACK_BACKEND, RouteTable
from kvmesh.transport.shm.shm_backend import ShmBackend
from kvmesh.transport.zmq.lanes import lane_count
from kvmesh.transport.zmq.transport import ZmqTransport, open_zmq

if TYPE_CHECKING:
    from kvmesh.transport.nixl.nixl_backend import NixlBackend

OFFER_WAIT_S: Final = 0.02
"""How long the first read from a peer waits for backend negotiation to find something faster than ``zmq``. For
comparison, 256 MiB take 50 ms over TCP."""
OFFER_WAIT_BYTES_MIN: Final = 1 * MIB
"""A first read smaller than this uses ``zmq`` at once: it would finish before the peer's backend offers arrive."""
LINKS_PER_READ_MAX: Final = 4
"""How many one-sided links (shm or NIXL connections to the holder) a read tries in turn before it falls back to
``zmq``. There is one link per backend, and more if the holder has just restarted."""


log = logging.getLogger(__name__)

BACKENDS = ("shm", "nixl", "zmq")
"""The backends, in order of preference."""


async def open_transport(
    host: str,
    port: int,
    source: ChunkSource | None,
    handler: CallHandler,
    *,
    transports: Sequence[str] = BACKENDS,
    nixl: NixlSettings = NIXL_DEFAULTS,
    access: Access | None = None,
    for_readers: CallHandler | None = None,
    for_other_protocols: CallHandler | None = None,
    insecure: bool = False,
) -> MeshTransport:
    """Open a transport that listens on `port` of `host` (0: any free port).

    Reads use those backends in `transports` that this process supports. Without ``zmq`` among them, a peer that
    supports none of the others cannot be read. Calls always use ``zmq``. Raises `SettingsError` if the port cannot be
    bound, or a name is not in `BACKENDS`.
    """
    unknown = [name for name in transports if name not in BACKENDS]
    if unknown or not transports:
        raise SettingsError(f"--transports {','.join(transports)}: use one or more of {', '.join(BACKENDS)}")

    instance = os.urandom(INSTANCE_BYTES)

    async def handle(request: bytes) -> bytes:
        if request[:1] == CALL_PREFIX:
            return await lease_server.handle(request)
        return await handler(request)

    zmq = await open_zmq(
        host,
        port,
        source,
        handle,
        access=access,
        for_readers=for_readers,
        for_other_protocols=for_other_protocols,
        insecure=insecure,
    )
    threads = ThreadPoolExecutor(COPY_THREADS * lane_count(), "kvmesh-copy")
    counters = Counters()
    # `handle` cannot run before `lease_server` is set: nothing has yielded to the event loop since the port opened.
    lease_server = LeaseServer(source, instance, zmq.verifying, counters)
    context = ReadContext(threads, counters, LeaseReleaser())
    transport = MeshTransport(zmq, lease_server, source, instance, context, transports)

    try:
        must_encrypt = access is not None and not access.clear_bulk and not is_loopback(host)
        await transport.open_nixl(host, nixl, must_encrypt)
    except BaseException:
        await transport.close()
        raise
    return transport


def rdma_status_of(transport: Transport) -> RdmaStatus:
    """Whether `transport` uses RDMA, or why not. Only those from `open_transport` can."""
    if isinstance(transport, MeshTransport):
        return transport.rdma_status()
    return RdmaStatus("disabled", "its transport has no NIXL backend")


class MeshTransport(Transport):
    """One node's end of the data plane, with all of its backends. Create it with `open_transport`."""

    def __init__(
        self,
        zmq: ZmqTransport,
        lease_server: LeaseServer,
        source: ChunkSource | None,
        instance: bytes,
        context: ReadContext,
        transports: Sequence[str],
    ) -> None:
        self._zmq = zmq
        self._lease_server = lease_server
        self._context = context
        self._fallback = zmq if FALLBACK_BACKEND in transports else None
        self._region = source.region if source is not None else None
        self._transports = transports
        self._nixl: NixlBackend | None = None
        self._status_without_nixl = status_without_nixl()

        self._backends: dict[str, OneSidedBackend] = {}
        if "shm" in transports:
            self._backends["shm"] = ShmBackend(
                self._region,
                instance,
                context.threads,
                context.counters,
                on_reader_gone=lease_server.reader_gone,
                on_holder_gone=lambda arena: self.routes.lost(arena),
            )

        self.routes = RouteTable(self._backends, self._call, context)
        self._reads: set[MeshRead] = set()
        self._closing: asyncio.Task[None] | None = None
        lease_server.offer(self._backends)

    async def open_nixl(self, host: str, settings: NixlSettings, must_encrypt: bool = False) -> None:
        """Offer NIXL as well, if its package is installed. NIXL can only read into the arena."""
        if "nixl" not in self._transports or self._region is None:
            return

        if must_encrypt:
            log.warning("NIXL is disabled: it cannot encrypt chunks; on a trusted network, --bulk clear allows it")
            self._status_without_nixl = RdmaStatus("encrypted", "NIXL cannot encrypt chunks")
            return

        nixl = importlib.import_module(".nixl.nixl_backend", __package__)
        self._nixl = await nixl.open_nixl(self._region, host, settings)
        if self._nixl is None:
            self._status_without_nixl = RdmaStatus("not_installed", "NIXL is not installed")
        else:
            self._backends["nixl"] = self._nixl

    def rdma_status(self) -> RdmaStatus:
        """Whether RDMA works, or why not."""
        if self._nixl is None:
            return self._status_without_nixl
        return replace(self._nixl.status(), tcp_peers=self.routes.nixl_faults())

    @property
    def address(self) -> str:
        """``HOST:PORT``, with brackets around an IPv6 host."""
        return self._zmq.address

    async def call(self, address: str, request: bytes, *, timeout_s: float) -> bytes:
        return await self._call(address, request, timeout_s)

    def start(
        self, address: str, wants: Sequence[Want], *, lease_s: float, landed: OnLandings, ended: OnReadEnded
    ) -> CancelRead:
        if self._closing is not None:
            return self._zmq.start(address, wants, lease_s=lease_s, landed=landed, ended=ended)

        link, is_current = self.routes.link(address)
        if (
            link is None
            and self._fallback is not None
            and (is_current or sum(want.into.nbytes for want in wants) < OFFER_WAIT_BYTES_MIN)
        ):

            def landed_by_zmq(landings: list[Landing]) -> None:
                self.routes.note(address, FALLBACK_BACKEND, landings)
                landed(landings)

            return self._fallback.start(address, wants, lease_s=lease_s, landed=landed_by_zmq, ended=ended)

        ends_s = asyncio.get_running_loop().time() + lease_s
        check_wants(wants)
        read = MeshRead(address, wants, ends_s, landed, self.routes, self._fallback, self._context)

        def done(_: object) -> None:
            self._reads.discard(read)
            ended()

        self._reads.add(read)
        read.task.add_done_callback(done)
        return read.cancel

    def read(self, address: str, wants: Sequence[Want], *, deadline_s: float) -> Reading:
        return iterated(self, address, wants, deadline_s)

    def backend(self, address: str) -> str:
        return self.routes.backend(address)

    def came_by(self, address: str) -> str:
        return self.routes.came_by(address)

    def stats(self) -> Counters:
        return total([self._zmq.stats(), self._context.counters])

    async def close(self) -> None:
        if self._closing is None:
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        self._lease_server.close()  # first: no peer may keep a chunk of an arena that is about to be freed
        for read in list(self._reads):
            read.cancel()
        if self._reads:
            await asyncio.wait([read.task for read in self._reads])

        await self._context.releaser.close()
        await self.routes.close()
        for backend in self._backends.values():
            await backend.close()
        await self._zmq.close()
        self._context.threads.shutdown()

    async def _call(self, address: str, request: bytes, timeout_s: float) -> bytes:
        try:
            return await self._zmq.call(address, request, timeout_s=timeout_s)
        except UnreachableError:
            self.routes.stale(address)
            raise


class MeshRead:
    """A read in progress. It tries one backend after the other, until every chunk has a result or no backend is left.
    The read is over when `task` is done."""

    def __init__(
        self,
        address: str,
        wants: Sequence[Want],
        ends_s: float,
        landed: OnLandings,
        routes: RouteTable,
        fallback: ZmqTransport | None,
        context: ReadContext,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._address = address
        self._landed = landed
        self._routes = routes
        self._fallback = fallback
        self._counters = context.counters
        self._ends_s = ends_s
        self._pending = dict(enumerate(wants))
        self.task = asyncio.create_task(self._run())

    def cancel(self) -> None:
        """Cancel the read, unless every chunk has a result: then it is about to finish by itself."""
        if self._pending:
            self.task.cancel()

    async def _run(self) -> None:
        try:
            await self._read_over_links()
            if self._pending and self._fallback is not None:
                await self._read_over_zmq(self._fallback)
            elif self._pending:
                self._counters.peers_lost += 1
        except Exception:
            log.exception("a read from %s failed", self._address)

    async def _read_over_links(self) -> None:
        """Read over one-sided links. A backend that fails is not tried again, unless the holder has restarted
        meanwhile."""
        last_link: ArenaLink | None = None
        wait_s = OFFER_WAIT_S if self._fallback is not None else self._ends_s - self._loop.time()

        for _ in range(LINKS_PER_READ_MAX):
            link = await self._routes.wait_for_link(self._address, wait_s)
            if link is None or link is last_link:
                return

            try:
                wants = one_sided_wants(self._pending.items())
                await read_one_sided(link, wants, self._ends_s, partial(self._report, link.backend))
            except PeerError as error:
                log.info("reading from %s over %s failed: %s", self._address, link.backend, error)
                self._counters.fallbacks += 1
                self._routes.failed(self._address, link, str(error))
            else:
                return
            last_link = link

    async def _read_over_zmq(self, zmq: ZmqTransport) -> None:
        indices = list(self._pending)
        wants = list(self._pending.values())
        ended = asyncio.Event()

        def landed(landings: list[Landing]) -> None:
            landings = [Landing(indices[landing.index], landing.outcome, landing.checksum) for landing in landings]
            self._report(FALLBACK_BACKEND, landings)

        left_s = self._ends_s - self._loop.time()
        cancel = zmq.start(self._address, wants, lease_s=left_s, landed=landed, ended=ended.set)
        try:
            await ended.wait()
        finally:
            if not ended.is_set():
                cancel()
                await await_to_completion(ended.wait())

    def _report(self, backend: str, landings: list[Landing]) -> None:
        self._routes.note(self._address, backend, landings)
        for landing in landings:
            del self._pending[landing.index]
        self._landed(landings)
