"""The agent: a node of the mesh that holds chunks. It owns the arena and the store, and serves engines and peers.

    engines ── unix socket ── sessions ──┐
                                         ├── store ── journal ── discovery ── peers' maps
    peers ── transport ── source ────────┘     └── fetcher ── transport ── peers

Everything runs on one loop, except for the transport's threads that move bytes. An agent closes its parts in the
reverse order of opening: it leaves the mesh, ends the fetches, then the clients, then the transport, then the arena.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import os
import random
import resource
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import msgspec

from kvmesh.discovery import Journal
from kvmesh.discovery.limits import SETS_FEATURE
from kvmesh.disk import OWN_DISK
from kvmesh.disk.disk import DISK_END_S, Disk
from kvmesh.disk.tier import DiskTier, WithDisk
from kvmesh.disk.volume import FOLDER
from kvmesh.fetch.directory import Directory
from kvmesh.fetch.fetcher import Fetcher
from kvmesh.fetch.relay import Referrals, RelayTable
from kvmesh.keys.descriptions import namespace_from_json
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import AttentionWindow
from kvmesh.keys.quotas import parse_quotas
from kvmesh.kv_events.gpu_cache import GpuChange
from kvmesh.kv_events.gpu_events import EngineEvents
from kvmesh.limits import PREFETCH_DEADLINE_DEFAULT_S
from kvmesh.node.adoption import Adopter
from kvmesh.node.drain import Drain
from kvmesh.node.leaving import Leaving
from kvmesh.node.memory import memory_now
from kvmesh.node.process import MeshProcess, OpenTransport, epoch_now, open_node
from kvmesh.node.spill import Spiller
from kvmesh.node.write_through import WriteThrough
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.queries import PrefetchQuery, PrefetchSetQuery
from kvmesh.provenance.display_names import DisplayNames
from kvmesh.provenance.fact_log import FactLog
from kvmesh.provenance.facts import DiskUser, Provenance
from kvmesh.provenance.peer_labels import PeerLabels
from kvmesh.purge.purger import NodePurger
from kvmesh.purge.roster import Roster
from kvmesh.queries.local_node import LocalNode
from kvmesh.queries.misses import MissReasons
from kvmesh.queries.tenants import Tenants
from kvmesh.queries.usage import Usage
from kvmesh.routing.loads import EngineLoads
from kvmesh.routing.reported_prompts import ReportedPrompts
from kvmesh.sessions.context import AgentContext
from kvmesh.sessions.gpu_copies import GpuCopies
from kvmesh.sessions.listener import Listener
from kvmesh.sessions.socket_file import check_free
from kvmesh.settings import AgentSettings, parse_disk, parse_url
from kvmesh.store.arena import Arena
from kvmesh.store.chunk import Chunk
from kvmesh.store.client_leases import ClientLeaseTable
from kvmesh.store.eviction import Eviction
from kvmesh.store.extents import page_aligned
from kvmesh.store.inspector import Inspector
from kvmesh.store.quotas import TenantShares
from kvmesh.store.source import StoreSource
from kvmesh.store.store import Store
from kvmesh.tiers.catalog import NamespaceCatalog
from kvmesh.tiers.held_chunks import HeldChunks
from kvmesh.transport import backends
from kvmesh.transport.errors import NamespaceError, SettingsError
from kvmesh.transport.limits import GIB
from kvmesh.transport.nixl.settings import rdma_cards
from kvmesh.transport.supervisor import supervised_task
from kvmesh.transport.zmq.lanes import lane_count

EXPIRY_SWEEP_S: Final = 1.0
"""How often an agent removes chunks whose ``ttl_s`` is over, and leases that nobody has renewed."""

TIER = "ram"

log = logging.getLogger(__name__)


class Agent:
    """A node that holds chunks. Use `open_agent`."""

    def __init__(self, settings: AgentSettings, arena: Arena) -> None:
        self.settings = settings
        self.arena = arena
        self.epoch = epoch_now()
        self.journal = Journal(settings.name, self.epoch)
        self._unwritten: list[tuple[Chunk, bool]] = []
        """Chunks that are not in the journal yet, and whether they were admitted or evicted."""
        self._gpu_copies = GpuCopies()
        self._refused_clients = Counter(version=0, user=0)
        by_salt = settings.quota_by == "salt"
        quotas = parse_quotas(settings.quotas, by_salt=by_salt)
        self.tenants = Tenants(
            origin_of=lambda space_id: self._provenance.origins.get(space_id),
            tiers=lambda: self.held.indexes(),
            quotas=quotas,
            by_salt=by_salt,
        )
        self._shares = None if quotas is None else TenantShares(quotas, self.tenants.of)
        self._order = Eviction(time.monotonic, lambda key: self.node.discovery.map.memory_mask(key))
        self._order.set_quotas(self._shares, arena.size_bytes)
        self.store = Store(
            arena.size_bytes,
            on_admit=functools.partial(self._add_change, admitted=True),
            on_evict=functools.partial(self._add_change, admitted=False),
            keep_share=settings.keep_share,
            order=self._order,
            copy=arena.copy,
        )
        self.store.before_eviction = self._evicting
        disks = [
            Disk(*parse_disk(one), self.store.retention, settings.keep_share, self._shares) for one in settings.disks
        ]
        writes_all = settings.disk_write == "all" or settings.is_cache_node  # no engine requests a cache node's chunks
        self.disk = DiskTier(disks, arena, self.store, writes_all=writes_all, on_change=self._on_disk)
        self._provenance = Provenance(
            DiskUser(settings.name, self.epoch, len(disks)),
            DisplayNames(self.store),
            self.store.retention.labels,
            self.tenants.recount,
        )
        self.held = HeldChunks(self.store, self.disk, self._provenance)
        save = functools.partial(self.disk.describe, known=self._provenance.origins)
        self.catalog = NamespaceCatalog(self.journal, self.held, save)
        self.inspector = Inspector(self.store, arena)
        self.leases = ClientLeaseTable(self.store)
        self.engines = EngineLoads(tuple(parse_url(url, flag="--engine") for url in settings.engines))
        self.prompts = ReportedPrompts(self.epoch)
        self.usage = Usage()
        self._misses: MissReasons
        self.node: MeshProcess
        self._directory: Directory
        self.fetcher: Fetcher
        self.leaving: Leaving
        self.adopter: Adopter
        self.spiller: Spiller
        self.roster: Roster
        self._source: StoreSource
        self.listener: Listener
        self.engine_events: EngineEvents

    def facts(self) -> dict[str, Any]:
        """What the agent prints when it is ready."""
        own = {"socket": str(self.settings.socket), "memory_bytes": self.arena.size_bytes}
        return self.node.facts() | own | {"cache_node": self.settings.is_cache_node}

    def stats(self) -> dict[str, Any]:
        """The agent's own counters. Those of its node are added to them."""
        return {
            "node": self.settings.name,
            "epoch": self.epoch,
            "process": _process(),
            "clients": self.listener.clients,
            "refused_clients": dict(self._refused_clients),
            "store": asdict(self.store.stats())
            | {
                "duplicates_evicted": self._order.duplicates.evicted,
                "second_copies": len(self._order.second_copies),
                "second_copies_held_bytes": self._order.second_copy_bytes,
                "second_copy_bytes": self.adopter.second_copy_bytes,
                **self.spiller.counts,
            },
            "tenants": msgspec.to_builtins(self.tenants.labelled()),
            **({"cache_node": {"taken": self.adopter.spills_taken}} if self.settings.is_cache_node else {}),
            "leases": {"open": len(self.leases), "expired": self.leases.expired},
            "inspection": dict(self.inspector.counts),
            "fetch": self.fetcher.stats(),
            "engine_events": self.engine_events.stats(),
            "gpu": self._gpu_copies.stats(),
            "gets": self.usage.stats(),
            "tags": self.prompts.stats(),
            **({"disk": self.disk.stats()} if self.disk.disks else {}),
        }

    async def open(self, stack: AsyncExitStack, open_transport: OpenTransport) -> None:
        """Listen to peers and to clients, and join the mesh."""
        stack.push_async_callback(self._close_disks)  # when nobody uses the arena any more
        source = self._source = StoreSource(self.store, self.arena, self.inspector, self._bring, self.held.read_by_peer)
        await open_node(
            stack, self.settings, "agent", source, self.journal, self.epoch, self.stats, open_transport, self._attach
        )
        self.engine_events = EngineEvents(
            self.settings.engine_events, _space_in(self.settings.engine_space), self.engines, self._in_gpu
        )
        stack.push_async_callback(self.inspector.close)
        stack.push_async_callback(self.held.peers.close)
        await self._provenance.open(FactLog(self.settings.labels_file))
        context = AgentContext(
            node=self.settings.name,
            epoch=self.epoch,
            arena=self.arena,
            store=self.store,
            leases=self.leases,
            inspector=self.inspector,
            fetcher=self.fetcher,
            directory=self._directory,
            queries=self.node.queries,
            engines=self.engines,
            prompts=self.prompts,
            usage=self.usage,
            misses=self._misses,
            held=self.held,
            tenants=self.tenants,
            catalog=self.catalog,
            gpu_copies=self._gpu_copies,
            refused_clients=self._refused_clients,
        )
        self.listener = Listener(self.settings.socket, context, self.settings.socket_group)
        stack.push_async_callback(self.listener.close)
        # This runs before the listener closes and clients lose their leases. Otherwise a fetch might write where a view
        # still reads.
        stack.push_async_callback(self.fetcher.close)
        stack.push_async_callback(self.node.discovery.stop)
        stack.push_async_callback(self.leaving.close)
        await self.node.discovery.start()
        self.listener.start()
        self.node.fault = lambda: self.listener.fault

    async def sweep(self) -> None:
        """Remove expired chunks and leases, and unused namespaces. Never returns."""
        while True:
            await asyncio.sleep(EXPIRY_SWEEP_S)
            self.leases.expire(time.monotonic())
            self.held.sweep(time.monotonic())
            await self.held.sweep_retention()

            peers = filter(None, map(self.node.discovery.member, self.node.discovery.agents()))
            has_old_peers = not all(one.has_feature(SETS_FEATURE) for one in peers)
            self.catalog.sweep(self.fetcher.flights.namespaces(), has_old_peers=has_old_peers)
            self._provenance.compact(time.monotonic())

    async def leave(self) -> None:
        """Handle a stop signal: drain to peers, unless a usable disk outlasts this host. That disk gets the cache when
        the agent closes."""
        self.node.begin_to_stop()
        within_s = self.settings.shutdown_s
        has_disk = bool(self.disk.usable)
        if has_disk and not self.settings.has_ephemeral_disks:
            if within_s and self.store.order.chunks:
                log.info("moving the cache to its disks, for up to %g s (--shutdown-s)", within_s)
            await self.leaving.stop(0.0)
            return

        chunks = len(self.journal.holdings) or len(self.store.order.chunks)
        if within_s and chunks:
            log.info("moving the cache to its peers, for up to %g s (--shutdown-s)", within_s)
        await self.leaving.stop(within_s if chunks or self.leaving.has_drained else 0.0)

        if chunks and self.settings.has_ephemeral_disks and not self.leaving.has_drained:
            log.warning("no peer took the cache: its %d chunks are lost if this host goes away", chunks)

    async def load_disks(self) -> None:
        """Load the chunks, provenance and namespaces that earlier runs left on the disks."""

        async def on_loaded(disk: Disk) -> None:
            log.info("--disk %s is open, with %d chunks", disk.path, len(disk.index.order.chunks))
            file = FactLog(disk.path / FOLDER / "provenance", disk.writer)
            await self._provenance.open(file, disk.index.order.chunks)
            for space_id, description in list(disk.spaces.by_id.items()):
                self.catalog.restore(bytes.fromhex(space_id), description)

        await self.disk.load(on_loaded)

    # --- inside ----------------------------------------------------------------------------------------------------
    async def _close_disks(self) -> None:
        if not (self.settings.has_ephemeral_disks and self.store.is_draining):  # else the drain has used the time
            await self.disk.save_memory(self.settings.shutdown_s)
        await self._provenance.flush(DISK_END_S)
        await self.disk.close()

    def _attach(self, node: MeshProcess) -> LocalNode:
        """Make the parts that need the node's transport and discovery."""
        self.node = node
        self._directory = Directory(node.discovery, node.transport.call, self.disk)
        self.fetcher = Fetcher(
            self.store,
            self.arena,
            WithDisk(self.disk, node.transport),
            self._directory,
            lambda name: (OWN_DISK, 0.0) if name == OWN_DISK else node.discovery.reach(name),
            node=self.settings.name,
            shuffle=random.shuffle,
            clock=time.monotonic,
            referrals=Referrals(node.discovery, node.transport.call, node.transport.backend),
            named=self._directory,
        )
        self._misses = MissReasons(node.discovery, self._directory.named, self.catalog.base_of)
        self.held.on_delete = self.fetcher.cancel
        self.held.peers = PeerLabels(self.store.retention, node.discovery, node.transport.call)
        self.fetcher.reads.on_peer_read = self.held.peers.reading
        self.roster = Roster(node.discovery, node.transport.call, self._provenance.known_agents)
        purger = NodePurger(self.held, self.prompts, self._shares.quotas.names.values() if self._shares else ())
        self.fetcher.unfenced = purger.unfenced
        labels = self._provenance.shown
        relays = RelayTable(self.held.get, lambda: self.store.lease_count(self._source) > 0)
        through = WriteThrough(self.store, self.disk, self.held) if self.settings.is_cache_node else None
        adopter = Adopter(self.store, self.held, self.fetcher, self._directory, self.catalog.adopt, through)
        self.adopter = adopter
        adopter.takes_second_copies = not self.disk.disks or self.settings.disk_write != "all"  # they would be written
        self.leaving = Leaving(
            self.store,
            self.fetcher,
            adopter,
            lambda: Drain(node.discovery, node.transport.call, self.held, self.catalog.description),
            self.held.hottest,
        )
        self.leaving.on_draining = self.held.handovers.drain
        self.spiller = Spiller(self.store, self.held, node.discovery, node.transport.call, self.catalog.description)
        return LocalNode(
            held=self.held,
            journal=self.journal,
            catalog=self.catalog,
            fetcher=self.fetcher,
            labels=labels,
            engines=self.engines,
            prompts=self.prompts,
            usage=self.usage,
            misses=self._misses,
            prefetch=self._prefetch,
            copy_session=self.spiller.copy_session,
            paths=self._paths,
            directory=self._directory,
            relays=relays,
            adopt=adopter.adopt,
            drain=self.leaving.drain,
            purger=purger,
            roster=self.roster,
            tenants=self.tenants,
        )

    def _evicting(self, chunk: Chunk) -> None:
        self.tenants.count_eviction(chunk.space_id)
        self.spiller.evicting(chunk)

    def _bring(self, keys: Sequence[bytes]) -> asyncio.Future[Any] | None:
        """A future for the chunks that a peer reads but that are on disk or still being fetched; None if none are."""
        coming: list[asyncio.Future[Any]] = [*self.fetcher.flights.offers(keys)] if hasattr(self, "fetcher") else []
        from_disk = self.disk.bring(keys)
        return asyncio.gather(*coming, *filter(None, [from_disk])) if coming else from_disk

    def _prefetch(self, query: PrefetchQuery | PrefetchSetQuery) -> int:
        asked = query.chains if isinstance(query, PrefetchSetQuery) else [(query.space, query.keys, AttentionWindow())]
        chains = [(namespace_from_json(space), unpack_keys(keys), window) for space, keys, window in asked]
        if isinstance(query, PrefetchQuery) and chains[0][0].shard[1] > 1:
            return 0  # an older router has priced one shard, which is useless alone
        for space, _, _ in chains:
            self.catalog.add(space)
        return self.fetcher.prefetch_set(chains, PREFETCH_DEADLINE_DEFAULT_S, query.prefill_tokens_per_s)

    def _paths(self) -> list[dict[str, Any]]:
        """The measured bandwidth of peers and of this node's disks, with the transport backend that really carried the
        bytes. A read itself is recorded under the backend that was expected."""
        found = []
        for path in self.fetcher.reads.rates.document(time.monotonic()):
            reached = self.node.discovery.reach(path["peer"])
            found.append(path if reached is None else path | {"backend": self.node.transport.came_by(reached[0])})
        return found

    def _add_change(self, chunk: Chunk, *, admitted: bool) -> None:
        """Queue an admission or eviction for the journal. The write is deferred, so that waiting gets run first."""
        self.tenants.recount(chunk.space_id)
        (self.held.admitted if admitted else self.disk.evicted)(chunk)
        if admitted:
            self.spiller.admitted(chunk)
        if not chunk.whole:
            if not self._unwritten:
                asyncio.get_running_loop().call_soon(self._write_journal)
            self._unwritten.append((chunk, admitted))

    def _write_journal(self) -> None:
        changes, self._unwritten = self._unwritten, []
        for admitted, alike in itertools.groupby(changes, lambda change: change[1]):
            chunks = [chunk for chunk, _ in alike]
            if admitted:
                self._journal_admissions(chunks, TIER)
                continue

            for chunk in chunks:
                self.journal.evict(chunk.key, TIER)
                if chunk.corrupt:
                    self.node.discovery.map.damaged(self.settings.name, chunk.key)

    def _journal_admissions(self, chunks: Sequence[Chunk], tier: str) -> None:
        keys_by_space: defaultdict[tuple[bytes, int], list[bytes]] = defaultdict(list)
        for chunk in chunks:
            keys_by_space[chunk.space_id, chunk.size_bytes].append(chunk.key)

        for (space_id, size_bytes), keys in keys_by_space.items():
            self.journal.admit_all(keys, space_id, size_bytes, tier)

    def _on_disk(self, chunks: Sequence[Chunk], admitted: bool) -> None:
        """Journal that chunks were added to a disk or removed from it."""
        for space_id in {chunk.space_id for chunk in chunks}:
            self.tenants.recount(space_id)
        if admitted:
            self._journal_admissions(chunks, "disk")
            return

        gone = [chunk.key for chunk in chunks if self.disk.get(chunk.key) is None]  # two disks may have a chunk
        self.journal.evict_all(gone, "disk")

    def _in_gpu(self, change: GpuChange) -> None:
        """A chunk was stored in the GPU of an engine, or removed."""
        key, space, is_here = change
        if is_here:
            self.catalog.add(space)
            self.journal.admit(key, space.id_bytes, space.chunk_bytes, "gpu")
        else:
            self.journal.evict(key, "gpu")


def _space_in(path: Path | None) -> Namespace | None:
    """The namespace in the file of --engine-space."""
    try:
        return None if path is None else namespace_from_json(path.read_bytes())
    except OSError as error:
        raise SettingsError(f"cannot read --engine-space {path}: {error.strerror}") from None
    except NamespaceError as error:
        raise SettingsError(f"--engine-space {path}: {error}") from None


@contextlib.asynccontextmanager
async def open_agent(settings: AgentSettings, open_transport: OpenTransport | None = None) -> AsyncIterator[Agent]:
    """An agent that runs on this loop until the block ends. `open_transport`: by default the settings' backends."""
    if open_transport is None:
        open_transport = functools.partial(backends.open_transport, transports=settings.transports, nixl=settings.nixl)
    for card, fault in rdma_cards().items():
        if fault:
            log.info("the RDMA NIC %s is not usable: %s", card, fault)
    check_free(settings.socket)  # before binding the ports, which a second agent on this host also finds in use
    total_bytes = memory_now().total_bytes
    if settings.memory_bytes > total_bytes and not settings.huge_pages:  # huge pages have a limit of their own
        # The kernel would overcommit, and OOM-kill the agent once it uses the memory.
        raise SettingsError(
            f"--memory {settings.memory_bytes / GIB:.1f}GiB: this host or the agent's cgroup (container, service, job) "
            f"has only {total_bytes / GIB:.1f} GiB in total; use a smaller --memory"
        )
    async with AsyncExitStack() as stack:
        arena = Arena.create(page_aligned(settings.memory_bytes), huge_pages=settings.huge_pages)
        stack.callback(arena.close)
        agent = Agent(settings, arena)
        await agent.open(stack, open_transport)
        tasks = [
            asyncio.create_task(agent.load_disks()),
            supervised_task("the expiry sweep", agent.sweep),
            supervised_task("following KV events", agent.engine_events.run),
            supervised_task("the roster", agent.roster.run),
            supervised_task(
                "releasing pins", lambda: agent.adopter.follow_up(agent.node.discovery, agent.node.transport.call)
            ),
            supervised_task("copying sessions", agent.spiller.copy_sessions),
            *([] if settings.is_cache_node else [supervised_task("spilling", agent.spiller.run)]),
        ]
        try:
            yield agent
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def _process() -> dict[str, Any]:
    """The CPU time that this process has used, and the cores and transport lanes that it may use."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    cores = len(os.sched_getaffinity(0))
    return {"user_s": used.ru_utime, "system_s": used.ru_stime, "cores": cores, "lanes": lane_count()}
