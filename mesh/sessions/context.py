"""The state that all client connections (sessions) of an agent share."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from kvmesh.fetch.directory import Directory
from kvmesh.fetch.fetcher import Fetcher
from kvmesh.protocol.queries.table import QueryTable
from kvmesh.purge.purger import NodePurger
from kvmesh.queries.misses import MissReasons
from kvmesh.queries.tenants import Tenants
from kvmesh.queries.usage import Usage
from kvmesh.routing.engine_loads import EngineLoads, ProcessId
from kvmesh.routing.reported_prompts import ReportedPrompts
from kvmesh.sessions.gpu_copies import GpuCopies
from kvmesh.store.arena import Arena
from kvmesh.store.client_leases import ClientLeaseTable
from kvmesh.store.inspector import Inspector
from kvmesh.store.store import Store
from kvmesh.tiers.catalog import NamespaceCatalog
from kvmesh.tiers.held_chunks import HeldChunks
from kvmesh.transport.throttle import Throttle


@dataclass(slots=True)
class AgentContext:
    """The components of one agent, and its records of connected clients."""

    node: str
    epoch: int
    arena: Arena
    store: Store
    leases: ClientLeaseTable
    inspector: Inspector
    queries: QueryTable
    held: HeldChunks
    catalog: NamespaceCatalog
    fetcher: Fetcher
    directory: Directory
    misses: MissReasons
    engines: EngineLoads
    prompts: ReportedPrompts
    usage: Usage
    tenants: Tenants
    purger: NodePurger
    connections: Counter[ProcessId] = field(default_factory=Counter)
    """How many connections each client process has open."""
    gpu_copies: GpuCopies = field(default_factory=GpuCopies)
    numbers: Iterator[int] = field(default_factory=itertools.count)
    """Generates a unique number for each new session."""
    engine_processes: set[ProcessId] = field(default_factory=set)
    """The connected processes that are engines."""
    refused_clients: Counter[str] = field(default_factory=Counter)
    """Refused connections, by reason."""
    refusal_warnings: Throttle = field(default_factory=Throttle)
