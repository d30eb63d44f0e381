"""Builds the `PoolStorage` of one host pool, without the rest of SGLang's storage backend."""

from __future__ import annotations

from typing import Any

from kvmesh.engines.link import AgentLink
from kvmesh.engines.sglang import identity
from kvmesh.engines.sglang.memory import HostPages
from kvmesh.engines.sglang.pool_storage import Backend, PoolStorage, TransferStats
from tests.mesh.engines.sglang.support import storage_config


def cache(mesh: Any, pool: Any, stats: TransferStats | None = None, **settings: Any) -> PoolStorage:
    pages = HostPages(pool)
    space = identity.space_of(storage_config({}), "0.5.23", pages, "kv", identity.ServedModel("m", "1"), tenant="")
    backend = Backend(AgentLink(lambda: mesh, mesh=mesh), stats=stats or TransferStats(), **settings)
    return PoolStorage(backend, pages, lambda: space)
