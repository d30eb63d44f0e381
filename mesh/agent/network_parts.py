"""The parts of an agent that need its transport and discovery, and so are built only once the node listens.

They fetch chunks from peers, take the chunks that peers offer, and move this node's chunks to peers. This module only
builds and connects them. Runs on the agent's loop.
"""

from __future__ import annotations

import functools
import random
import time
from collections.abc import Callable
from typing import Any

from kvmesh.agent.disk.tier import DiskTier, WithDisk
from kvmesh.agent.fetch.directory import Directory
from kvmesh.agent.fetch.fetcher import Fetcher
from kvmesh.agent.fetch.relay import Referrals, RelayTable
from kvmesh.agent.fetch.synced_reader import SyncedReader
from kvmesh.agent.handover_queries import HandoverQueries
from kvmesh.agent.link_probe import LinkProbe
from kvmesh.agent.migration.leaving import Leaving
from kvmesh.agent.migration.receiver.adoption import Adopter
from kvmesh.agent.migration.sender.drain import Drain
from kvmesh.agent.migration.sender.idle_copy import IdleCopy
from kvmesh.agent.migration.sender.spill import Spiller
from kvmesh.agent.provenance.peer_labels import PeerLabels
from kvmesh.agent.store.store import Store
from kvmesh.agent.tiers.catalog import NamespaceCatalog
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.agent.usage.engine_loads import EngineLoads
from kvmesh.base.limits import PREFETCH_DEADLINE_DEFAULT_S
from kvmesh.config.settings import AgentSettings
from kvmesh.keys.descriptions import namespace_from_json
from kvmesh.node.process import MeshProcess
from kvmesh.node.views.misses import MissReasons
from kvmesh.node.zones import Zones
from kvmesh.protocol.arena import Arena
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.queries.fetches import PrefetchSetQuery, ProbeQuery, RelayQuery, RereadQuery
from kvmesh.protocol.queries.migration import AdoptAnswer, AdoptQuery, DrainQuery, SpillQuery
from kvmesh.protocol.queries.purges import LabelsQuery
from kvmesh.protocol.queries.table import Access, QueryTable
from kvmesh.protocol.responses.agent_stats import OWN_DISK, PathRow, SharingStats


class NetworkParts:
    """The parts of one agent that talk to peers."""

    def __init__(
        self,
        node: MeshProcess,
        settings: AgentSettings,
        arena: Arena,
        store: Store,
        disk: DiskTier,
        held: HeldChunks,
        catalog: NamespaceCatalog,
        engines: EngineLoads,
        on_drained: Callable[[], None],
    ) -> None:
        self.node = node
        self._catalog = catalog
        self._engines = engines
        self._held = held
        discovery = node.discovery
        transport = node.transport

        self.zones = Zones(discovery)
        disk.cluster = discovery.map
        held.peers = PeerLabels(store.retention, discovery, transport.call)
        self.directory = Directory(discovery, transport.call, disk)
        self.fetcher = Fetcher(
            store,
            arena,
            WithDisk(disk, SyncedReader(transport, node.purges)),
            self.directory,
            self._reach,
            node=settings.name,
            shuffle=random.shuffle,
            clock=time.monotonic,
            referrals=Referrals(discovery, transport.call, transport.backend),
            named=self.directory,
            on_peer_read=held.peers.reading,
        )
        self.misses = MissReasons(discovery, self.directory.named, catalog.base_of)

        self.adopter = Adopter(settings, store, disk, held, self.fetcher, self.directory, catalog.adopt)
        new_drain = functools.partial(Drain, discovery, transport.call, store, disk, held, catalog.description)
        self.idle_copy = IdleCopy(
            discovery,
            engines,
            loads=lambda: node.views.route.loads(),
            new_copy=lambda may_evict: new_drain(is_copy=True, may_evict=may_evict),
            held_chunks=held.hottest,
            is_stopping=lambda: self.adopter.is_stopping,
        )

        self.leaving = Leaving(
            store,
            disk,
            self.fetcher,
            self.adopter,
            new_drain,
            held.hottest,
            on_draining=held.handovers.drain,
            on_drained=on_drained,
        )
        self.spiller = Spiller(store, held, discovery, transport.call, catalog.description)
        self.link_probe = LinkProbe(discovery, transport, store, arena, self.fetcher.reads.rates, self._wants_probe)

    def add_queries(self, table: QueryTable, relays: RelayTable) -> None:
        """Have `table` answer the queries with which nodes move chunks."""
        held = self._held
        table.add(PrefetchSetQuery, Access.MEMBER, lambda query: {"chunks": self.prefetch(query)})
        table.add(ProbeQuery, Access.MEMBER, held.peer_reads.offer_for_probe)
        table.add(LabelsQuery, Access.MEMBER, lambda query: held.peers.answer(query))
        table.add(RereadQuery, Access.MEMBER, lambda query: {"chunks": held.reread(unpack_keys(query.keys))})
        table.add(
            RelayQuery, Access.MEMBER, lambda query: relays.refer(query.node, unpack_keys(query.keys), time.monotonic())
        )

        table.add(AdoptQuery, Access.MEMBER, self._adopt)
        table.add(SpillQuery, Access.MEMBER, self._adopt)
        table.add(DrainQuery, Access.LOCAL, self._drain)
        HandoverQueries(self.node.discovery, self.node.transport.call, held, self.directory).add_queries(table)

    async def _adopt(self, query: AdoptQuery) -> AdoptAnswer:
        return await self.adopter.adopt(query)

    async def _drain(self, query: DrainQuery) -> dict[str, Any]:
        return await self.leaving.drain(query.timeout_s)

    def prefetch(self, query: PrefetchSetQuery) -> int:
        """Start the prefetch that a router requests. Returns how many chunks are on their way."""
        chains = [(namespace_from_json(space), unpack_keys(keys), window) for space, keys, window in query.chains]
        for space, _, _ in chains:
            self._catalog.add(space)

        with self.directory.crossing_zones(query.crosses_zones):
            return self.fetcher.prefetch_set(chains, PREFETCH_DEADLINE_DEFAULT_S, query.prefill_tokens_per_s)

    def paths(self) -> list[PathRow]:
        """The measured bandwidth of peers and of this node's disks, with the transport backend that really carried the
        bytes. The measurements themselves are keyed by the backend that was expected."""
        paths = self.fetcher.reads.rates.document(time.monotonic())
        for path in paths:
            reached = self.node.discovery.reach(path["peer"])
            if reached is not None:
                path["backend"] = self.node.transport.came_by(reached[0])
        return paths

    def sharing_stats(self) -> SharingStats:
        """The traffic with peers, without probes."""
        return {
            "received_bytes": self.fetcher.reads.counts["peer_bytes"],
            "sent_bytes": self._held.peer_reads.shared_bytes(self.node.transport.stats().bytes_served),
        }

    def forget_departed_peers(self) -> None:
        """Drop the measurements of the peers that have failed or left."""
        present = {member.name for member in self.node.discovery.members() if member.state in ("alive", "suspect")}
        self.fetcher.reads.rates.keep_only(present | {OWN_DISK})
        self.link_probe.keep_only(present)

    def _wants_probe(self) -> bool:
        """Routers and engines that know their prefill rate use the result. A fetch in progress would distort it."""
        if self.fetcher.flights or self.fetcher.is_closed:
            return False

        members = self.node.discovery.members()
        has_router = any(member.role == "router" and member.state == "alive" for member in members)
        return has_router or self._engines.have_measured_prefill

    def _reach(self, name: str) -> tuple[str, float | None] | None:
        """See `kvmesh.agent.fetch.survey.Reach`. This node's own disks count as a holder, too."""
        if name == OWN_DISK:
            return OWN_DISK, 0.0
        return self.node.discovery.reach(name)
