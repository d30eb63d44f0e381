"""The agent: a node of the mesh that holds chunks. It owns the arena and the store, and serves engines and peers.

    engines ── unix socket ── sessions ──┐
                                         ├── store ── journal ── discovery ── peers' maps
    peers ── transport ── source ────────┘     └── fetcher ── transport ── peers

Everything runs on one event loop, except for the transport's I/O threads. Shutdown is in the reverse order of startup:
the agent leaves the mesh, cancels its fetches, disconnects its clients, closes the transport, then closes the arena.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import resource
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final, cast

import msgspec

from kvmesh.agent.agent_reports import AgentReports
from kvmesh.agent.disk.disk import DISK_END_S, Disk
from kvmesh.agent.disk.holder import DiskUser
from kvmesh.agent.disk.tier import DiskTier
from kvmesh.agent.disk.volume import FOLDER
from kvmesh.agent.fetch.fetcher import Fetcher
from kvmesh.agent.fetch.flights import FlightTable
from kvmesh.agent.fetch.relay import RelayTable
from kvmesh.agent.journal_writer import JournalWriter
from kvmesh.agent.kv_events.gpu_cache import GpuChange
from kvmesh.agent.kv_events.gpu_events import EngineEvents
from kvmesh.agent.migration.leaving import Leaving
from kvmesh.agent.migration.receiver.adoption import Adopter
from kvmesh.agent.migration.sender.spill import Spiller
from kvmesh.agent.network_parts import NetworkParts
from kvmesh.agent.placement import confine_arena, foresee_warning
from kvmesh.agent.provenance.display_names import DisplayNames
from kvmesh.agent.provenance.facts import Provenance
from kvmesh.agent.purge_parts import PurgeParts
from kvmesh.agent.sessions.context import AgentContext
from kvmesh.agent.sessions.gpu_copies import GpuCopies
from kvmesh.agent.sessions.listener import Listener
from kvmesh.agent.sessions.socket_file import check_free
from kvmesh.agent.shutdown import Shutdown
from kvmesh.agent.store.arena_eraser import ArenaEraser
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.client_leases import ClientLeaseTable
from kvmesh.agent.store.eviction import Eviction
from kvmesh.agent.store.inspector import Inspector
from kvmesh.agent.store.quotas import TenantShares
from kvmesh.agent.store.source import StoreSource
from kvmesh.agent.store.store import Store
from kvmesh.agent.tiers.catalog import NamespaceCatalog
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.agent.usage.counters import Usage
from kvmesh.agent.usage.engine_loads import EngineLoads
from kvmesh.agent.usage.reported_prompts import ReportedPrompts
from kvmesh.agent.usage.tenants import Tenants
from kvmesh.base.errors import NamespaceError, SettingsError
from kvmesh.base.supervisor import supervised_task
from kvmesh.base.units import GIB
from kvmesh.config.settings import AgentSettings, parse_disk, parse_url
from kvmesh.discovery.journal.journal import Journal
from kvmesh.keys.descriptions import TAIL_LAYOUT, namespace_from_json
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.quotas import parse_quotas
from kvmesh.node.memory import memory_now
from kvmesh.node.process import AgentRole, MeshProcess, OpenTransport, epoch_now, open_node
from kvmesh.node.purges.fact_log import FactLog
from kvmesh.protocol.arena import Arena, page_aligned
from kvmesh.protocol.responses.agent_stats import CpuStats, MemoryStats, PlacementWarning, RdmaStats
from kvmesh.protocol.responses.stats import RoleStats
from kvmesh.transport import backends, numa
from kvmesh.transport.nixl.settings import rdma_cards
from kvmesh.transport.zmq.lanes import lane_count

EXPIRY_SWEEP_S: Final = 1.0
"""How often an agent removes chunks whose ``ttl_s`` has expired, and leases that nobody has renewed."""

log = logging.getLogger(__name__)


class Agent:
    """A node that holds chunks. Use `open_agent`.

    The constructor builds the local parts. `open` adds those that are declared here.
    """

    network: NetworkParts
    purges: PurgeParts
    engine_events: EngineEvents
    listener: Listener
    context: AgentContext
    reports: AgentReports
    relays: RelayTable

    def __init__(self, settings: AgentSettings, arena: Arena, on_drained: Callable[[], None]) -> None:
        self.settings = settings
        self._on_drained = on_drained
        self.arena = arena
        self.epoch = epoch_now()
        self.journal = Journal(settings.name, self.epoch)

        by_salt = settings.quota_by == "salt"
        quotas = parse_quotas(settings.quotas, by_salt=by_salt)
        self.tenants = Tenants(
            origin_of=lambda space_id: self._provenance.origins.get(space_id),
            tiers=lambda: self.held.indexes(),
            quotas=quotas,
            by_salt=by_salt,
        )
        self._shares = None if quotas is None else TenantShares(quotas, self.tenants.of)

        self._arena_eraser = ArenaEraser(arena)
        self.store = self._new_store()
        disk_user = DiskUser(settings.name, self.epoch, len(settings.disks), writes_holder=True)
        self.disk = self._new_disk_tier(disk_user)
        self._provenance = Provenance(
            disk_user,
            DisplayNames(self.store),
            self.store.retention.labels,
            self.tenants.recount,
        )
        self.held = HeldChunks(self.store, self.disk, self._provenance, lambda keys: self.fetcher.cancel(keys))
        self.catalog = NamespaceCatalog(self.journal, self.held, self.disk)
        self.journal_writer = JournalWriter(self.journal, self.catalog.base_of, self._on_corrupt)
        self.inspector = Inspector(self.store, arena)
        self._shutdown = Shutdown(settings, self.store, self.disk, self.journal)

        self.leases = ClientLeaseTable(self.store)
        self.engines = EngineLoads(tuple(parse_url(url, flag="--engine") for url in settings.engines))
        self.prompts = ReportedPrompts(self.epoch)
        self.usage = Usage(is_cached=self._is_cached, base_of=self.catalog.base_of)
        self._gpu_copies = GpuCopies()
        self._is_listening = False
        self._placement_warning: PlacementWarning | None = None
        self._refused_clients = Counter(version=0, user=0)

        self._tenant_names = () if quotas is None else quotas.names.values()
        self._flights: FlightTable | None = None
        """The chunks that are being fetched. None while the transport listens but `network` does not exist yet."""

    # --- shortcuts to the parts of `network` -------------------------------------------------------------------------
    @property
    def node(self) -> MeshProcess:
        """The agent's transport, discovery and queries."""
        return self.network.node

    @property
    def fetcher(self) -> Fetcher:
        """Fetches chunks from peers and disks."""
        return self.network.fetcher

    @property
    def leaving(self) -> Leaving:
        """Drains the agent."""
        return self.network.leaving

    @property
    def adopter(self) -> Adopter:
        """Takes the chunks that peers offer."""
        return self.network.adopter

    @property
    def spiller(self) -> Spiller:
        """Offers chunks to cache nodes."""
        return self.network.spiller

    # --- running ---------------------------------------------------------------------------------------------------
    def facts(self) -> dict[str, Any]:
        """The fields that the agent prints when it is ready."""
        return self.node.facts() | {
            "socket": str(self.settings.socket),
            "memory_bytes": self.arena.size_bytes,
            "cache_node": self.settings.is_cache_node,
        }

    def stats(self) -> RoleStats:
        """The agent-specific counters. `open_node` merges them with the counters common to all mesh processes."""
        stats: RoleStats = {
            "node": self.settings.name,
            "epoch": self.epoch,
            "process": _process(),
            "clients": self.listener.clients,
            "refused_clients": dict(self._refused_clients),
            "engines": self.engines.processes(time.monotonic()),
            "store": self._store_stats(),
            "tenants": msgspec.to_builtins(self.tenants.labelled()),
        }
        if self.settings.is_cache_node:
            stats["cache_node"] = {"taken": self.adopter.spills_taken}

        stats |= {
            "leases": {"open": len(self.leases), "expired": self.leases.expired},
            "inspection": dict(self.inspector.counts),
            "fetch": self.fetcher.stats(),
            "sharing": self.network.sharing_stats(),
            "engine_events": self.engine_events.stats(),
            "gpu": self._gpu_copies.stats(),
            "rdma": cast("RdmaStats", asdict(backends.rdma_status_of(self.node.transport))),
            "gets": self.usage.stats(),
            "tags": self.prompts.stats(),
        }
        if self.disk.disks:
            stats["disk"] = self.disk.stats()
        if self._placement_warning:
            stats["placement_warning"] = self._placement_warning
        return stats

    def warn_of_placement(self, warning: PlacementWarning) -> None:
        """Log that the arena is not where it should be, and keep that for ``kvmesh doctor``."""
        if warning != self._placement_warning:
            log.warning("%s; %s", warning["reason"], warning["remedy"])
        self._placement_warning = warning

    async def open(self, stack: AsyncExitStack, open_transport: OpenTransport) -> None:
        """Listen to peers and to clients, and join the mesh."""
        stack.push_async_callback(self._arena_eraser.close)
        last_stack = await stack.enter_async_context(AsyncExitStack()) if self.disk.disks else None
        stack.push_async_callback(self._close_disks)  # runs when no client or peer uses the arena any more
        source = StoreSource(
            self.store, self.arena, self.inspector, self._bring, self.held.read_by_peer, self._may_lend
        )
        attach = functools.partial(self._attach, source)
        await open_node(
            stack,
            self.settings,
            "agent",
            source,
            self.journal,
            self.epoch,
            self.stats,
            open_transport,
            attach,
            last_stack,
            fault=lambda: self.listener.fault if self._is_listening else "",
        )

        self.engine_events = EngineEvents(
            self.settings.engine_events, _space_in(self.settings.engine_space), self.engines, self._in_gpu
        )
        stack.push_async_callback(self.inspector.close)
        stack.push_async_callback(self.held.peers.close)
        await self.purges.open_provenance(FactLog(self.settings.labels_file))
        await self.purges.peek_at_disks()

        self.listener = Listener(self.settings.socket, self.context, self.settings.socket_group)
        stack.push_async_callback(self.listener.close)
        # This runs before the listener closes and clients lose their leases. Otherwise a fetch might write where a view
        # still reads.
        stack.push_async_callback(self.fetcher.close)
        stack.push_async_callback(self.node.discovery.stop)
        stack.push_async_callback(self.leaving.close)

        await self.node.discovery.start()
        await self.purges.hear_peers()
        self.listener.start()
        self._is_listening = True

    async def sweep(self) -> None:
        """Remove expired chunks and leases, and unused namespaces. Never returns."""
        while True:
            await asyncio.sleep(EXPIRY_SWEEP_S)
            self.leases.expire(time.monotonic())
            self.held.sweep(time.monotonic())
            await self.held.sweep_retention()

            self.catalog.sweep(self.fetcher.flights.namespaces())
            self._provenance.compact(time.monotonic())
            self.network.forget_departed_peers()

    async def leave(self) -> None:
        """Handle a stop signal: see `Shutdown.leave`."""
        self.node.begin_to_stop()
        await self._shutdown.leave(self.leaving)

    async def load_disks(self) -> None:
        """Load the chunks, provenance and namespaces that earlier runs left on the disks."""

        async def on_loaded(disk: Disk) -> None:
            log.info("--disk %s is open, with %d chunks", disk.path, len(disk.index.order.chunks))

            file = FactLog(disk.path / FOLDER / "provenance", disk.writer, disk.claim)
            await self.purges.open_provenance(file, disk.index.order.chunks)
            for space_id, description in list(disk.spaces.by_id.items()):
                self.catalog.restore(bytes.fromhex(space_id), description)
            await self.purges.open_disk(disk)

        await self.disk.load(on_loaded)

    # --- building and closing --------------------------------------------------------------------------------------
    def _new_store(self) -> Store:
        order = Eviction(time.monotonic, lambda key: self.network.zones.memory_mask(key))
        order.set_quotas(self._shares, self.arena.size_bytes)

        return Store(
            self.arena.size_bytes,
            on_admit=self._on_admit,
            on_evict=self._on_evict,
            keep_share=self.settings.keep_share,
            order=order,
            copy=self.arena.copy,
            eraser=self._arena_eraser,
            before_eviction=self._evicting,
        )

    def _new_disk_tier(self, user: DiskUser) -> DiskTier:
        settings = self.settings
        disks = [
            Disk(
                *parse_disk(spec),
                self.store.retention,
                settings.keep_share,
                self._shares,
                user,
                on_change=self._on_disk,
                before_eviction=lambda victim, key: self.adopter.displacement.evicting(victim, key),
                on_out=lambda disk: self.disk.withdraw(disk),
                members=lambda: self.purges.custodies.members(),
            )
            for spec in settings.disks
        ]
        writes_all = settings.disk_write == "all" or settings.is_cache_node  # no engine requests a cache node's chunks
        return DiskTier(
            disks, self.arena, self.store, writes_all=writes_all, on_change=self._on_disk, is_tail=self._is_tail
        )

    def _attach(self, source: StoreSource, node: MeshProcess) -> AgentRole:
        """Build `network`, once the node has its transport and discovery. Adds the agent's queries."""
        network = NetworkParts(
            node,
            self.settings,
            self.arena,
            self.store,
            self.disk,
            self.held,
            self.catalog,
            self.engines,
            self._on_drained,
        )
        self.network = network
        self._flights = network.fetcher.flights
        self.purges = PurgeParts(
            node,
            self.held,
            self.disk.disks,
            network.fetcher.reads,
            self.engines,
            self.prompts,
            self._tenant_names,
            are_ephemeral=self.settings.has_ephemeral_disks,
        )

        self.context = self._new_context()
        self.reports = AgentReports(self.context, self.journal, node.stats, network.paths)
        self.relays = RelayTable(self.held.get, lambda: self.store.lease_count(source) > 0)

        self.reports.add_queries(node.queries)
        self.purges.add_queries(node.queries)
        network.add_queries(node.queries, self.relays)
        return AgentRole(self.reports, self.purges.steps.answer)

    def _new_context(self) -> AgentContext:
        return AgentContext(
            node=self.settings.name,
            epoch=self.epoch,
            arena=self.arena,
            store=self.store,
            leases=self.leases,
            inspector=self.inspector,
            queries=self.node.queries,
            held=self.held,
            catalog=self.catalog,
            fetcher=self.fetcher,
            directory=self.network.directory,
            misses=self.network.misses,
            engines=self.engines,
            prompts=self.prompts,
            usage=self.usage,
            tenants=self.tenants,
            purger=self.purges.purger,
            on_put=self.network.link_probe.on_put,
            gpu_copies=self._gpu_copies,
            refused_clients=self._refused_clients,
        )

    def _store_stats(self) -> MemoryStats:
        order = self.store.order
        return {
            **cast("MemoryStats", asdict(self.store.stats())),
            "duplicates_evicted": order.duplicates.evicted,
            "spilled": self.spiller.counts["spilled"],
            "unspilled": self.spiller.counts["unspilled"],
        }

    async def _close_disks(self) -> None:
        await self._shutdown.save_memory()
        await self._provenance.flush(DISK_END_S)
        await self.disk.close()

    # --- callbacks of the parts ------------------------------------------------------------------------------------
    def _bring(self, keys: Sequence[bytes]) -> asyncio.Future[Any] | None:
        """A future for the chunks that a peer reads but that are on disk or still being fetched; None if none are."""
        pending: list[asyncio.Future[Any]] = []
        if self._flights is not None:
            pending += self._flights.offers(keys)

        from_disk = self.disk.bring(keys)
        if not pending:
            return from_disk

        if from_disk is not None:
            pending.append(from_disk)
        return asyncio.gather(*pending)

    def _may_lend(self, chunk: Chunk) -> bool:
        return self.purges.purger.may_lend(chunk)

    def _is_cached(self, key: bytes) -> bool:
        return self.held.retention.holds(key) or self.held.peers.is_held(key)

    def _is_tail(self, space_id: bytes) -> bool:
        origin = self._provenance.origins.get(space_id)
        return origin is not None and origin.layout.startswith(TAIL_LAYOUT)

    def _on_admit(self, chunk: Chunk) -> None:
        self.tenants.recount(chunk.space_id)
        self.held.admitted(chunk)
        self.network.spiller.admitted(chunk)
        self.journal_writer.memory_changed(chunk, admitted=True)

    def _evicting(self, chunk: Chunk, key: bytes) -> None:
        self.tenants.count_eviction(chunk.space_id)
        self.network.spiller.evicting(chunk)
        self.adopter.displacement.evicting(chunk, key)

    def _on_evict(self, chunk: Chunk) -> None:
        self.tenants.recount(chunk.space_id)
        self.disk.evicted(chunk)
        self.journal_writer.memory_changed(chunk, admitted=False)

    def _on_corrupt(self, key: bytes) -> None:
        self.node.discovery.map.damaged(self.settings.name, key)

    def _on_disk(self, chunks: Sequence[Chunk], admitted: bool) -> None:
        """Record that chunks were added to a disk or removed from it."""
        for space_id in {chunk.space_id for chunk in chunks}:
            self.tenants.recount(space_id)

        if admitted:
            self.journal_writer.added_to_disk(chunks)
        else:
            gone = [chunk.key for chunk in chunks if self.disk.get(chunk.key) is None]  # two disks may have a chunk
            self.journal_writer.removed_from_disks(gone)

    def _in_gpu(self, change: GpuChange) -> None:
        """Record that a chunk was stored in the GPU of an engine, or removed from it."""
        key, space, is_stored = change
        if is_stored:
            self.catalog.add(space)
            self.journal_writer.added_to_gpu(key, space)
        else:
            self.journal_writer.removed_from_gpu(key)


def _space_in(path: Path | None) -> Namespace | None:
    """The namespace in the file of --engine-space."""
    if path is None:
        return None

    try:
        return namespace_from_json(path.read_bytes())
    except OSError as error:
        raise SettingsError(f"cannot read --engine-space {path}: {error.strerror}") from None
    except NamespaceError as error:
        raise SettingsError(f"--engine-space {path}: {error}") from None


@contextlib.asynccontextmanager
async def open_agent(
    settings: AgentSettings, open_transport: OpenTransport | None = None, on_drained: Callable[[], None] = lambda: None
) -> AsyncIterator[Agent]:
    """Run an agent on the current event loop for the duration of the `async with` block.

    `open_transport`: defaults to the transport backends named in `settings`.
    `on_drained`: called when ``kvmesh drain`` is done, so that the process exits.
    """
    if open_transport is None:
        open_transport = functools.partial(backends.open_transport, transports=settings.transports, nixl=settings.nixl)
    _check_host(settings)

    async with AsyncExitStack() as stack:
        arena = Arena.create(page_aligned(settings.memory_bytes), huge_pages=settings.huge_pages)
        stack.callback(arena.close)
        agent = Agent(settings, arena, on_drained)
        _place_arena(agent)
        await agent.open(stack, open_transport)

        tasks = _start_tasks(agent)
        try:
            yield agent
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def _check_host(settings: AgentSettings) -> None:
    """Log unusable RDMA NICs. Raises `SettingsError` if the socket is in use, or the host has too little memory."""
    for card, fault in rdma_cards().items():
        if fault:
            log.info("the RDMA NIC %s is not usable: %s", card, fault)

    check_free(settings.socket)  # check this first, or a duplicate agent would only report ports in use

    total_bytes = memory_now().total_bytes
    if settings.memory_bytes > total_bytes and not settings.huge_pages:  # huge pages have a limit of their own
        # The kernel would overcommit, and OOM-kill the agent once it uses the memory.
        raise SettingsError(
            f"--memory {settings.memory_bytes / GIB:.1f}GiB: this host or the agent's cgroup (container, service, job) "
            f"has only {total_bytes / GIB:.1f} GiB in total; use a smaller --memory"
        )


def _place_arena(agent: Agent) -> None:
    """Keep the new arena on the sockets, or warn."""
    layout = numa.read_layout()
    arena = agent.arena
    huge_pages = agent.settings.huge_pages
    if not huge_pages:  # they are already allocated
        confine_arena(arena.address, arena.size_bytes, layout)

    if warning := foresee_warning(arena.size_bytes, layout, huge_pages=huge_pages):
        agent.warn_of_placement(warning)


def _start_tasks(agent: Agent) -> list[asyncio.Task[None]]:
    """Start the background tasks of an open agent."""
    node = agent.node
    tasks = [
        asyncio.create_task(agent.load_disks()),
        supervised_task("the expiry sweep", agent.sweep),
        supervised_task("following KV events", agent.engine_events.run),
        supervised_task("applying purges", agent.purges.purger.apply),
        supervised_task("erasing purged chunks", agent.purges.purger.erase),
        supervised_task(
            "releasing pins", lambda: agent.adopter.terms.release_pins(node.discovery, node.transport.call)
        ),
    ]
    if not agent.settings.is_cache_node:
        tasks.append(supervised_task("spilling", agent.spiller.run))
        tasks.append(supervised_task("probing links", agent.network.link_probe.run))
    if agent.settings.has_ephemeral_disks:
        tasks.append(supervised_task("copying an idle host's cache", agent.network.idle_copy.run))
    return tasks


def _process() -> CpuStats:
    """The CPU time that this process has used, and the cores and transport lanes that it may use."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    cores = len(os.sched_getaffinity(0))
    return {"user_s": used.ru_utime, "system_s": used.ru_stime, "cores": cores, "lanes": lane_count()}
