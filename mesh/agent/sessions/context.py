"""The state that all client connections (sessions) of an agent share."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from kvmesh.agent.fetch.directory import Directory
from kvmesh.agent.fetch.fetcher import Fetcher
from kvmesh.agent.purge.purger import NodePurger
from kvmesh.agent.sessions.gpu_copies import GpuCopies
from kvmesh.agent.store.client_leases import ClientLeaseTable
from kvmesh.agent.store.inspector import Inspector
from kvmesh.agent.store.store import Store
from kvmesh.agent.tiers.catalog import NamespaceCatalog
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.agent.usage.counters import Usage
from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.agent.usage.reported_prompts import ReportedPrompts
from kvmesh.agent.usage.tenants import Tenants
from kvmesh.base.throttle import Throttle
from kvmesh.node.views.misses import MissReasons
from kvmesh.protocol.arena import Arena
from kvmesh.protocol.queries.table import QueryTable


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
    on_put: Callable[[], None]
    """Called after each commit of a client."""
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
