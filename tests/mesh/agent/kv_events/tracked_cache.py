"""Feeds an engine's KV events to an `EngineCache`, and records which chunks it reports as cached on the GPU."""

from __future__ import annotations

import dataclasses
from typing import Any

from kvmesh.agent.kv_events import gpu_cache
from kvmesh.agent.kv_events.gpu_cache import EngineCache
from kvmesh.keys.namespace import Namespace, salted
from tests.support.chunks import SPACE
from tests.support.engine_events import batch, stored

TOKENS = list(range(100, 164))
BLOCK = 4


class TrackedGpuCache:
    """Wraps an `EngineCache`. `held` has the chunks that it reports as cached on the GPU, as {key: namespace ID}."""

    def __init__(self, spaces: dict[str, Namespace] | None = None) -> None:
        self.spaces = {"": SPACE} if spaces is None else spaces
        self.cache = EngineCache(self.space_of)
        self.held: dict[bytes, str] = {}
        self.number = 0

    def space_of(self, adapter: str, salt: str) -> Namespace | None:
        space = self.spaces.get(adapter)
        return dataclasses.replace(space, tenant=salted("", salt)) if space is not None and salt else space

    def tell(self, *events: Any) -> set[bytes]:
        self.number += 1
        return self.take(self.cache.handle(self.number - 1, batch(*events)))

    def take(self, changes: list[gpu_cache.GpuChange]) -> set[bytes]:
        for key, space, is_here in changes:
            assert (key in self.held) != is_here, "each change is one"
            if is_here:
                self.held[key] = space.id
            else:
                del self.held[key]
        return set(self.held)


def prompt(first: int, end: int, **more: Any) -> dict[str, Any]:
    """A BlockStored KV event for the blocks [`first`, `end`) of `TOKENS`. A block's hash is 1000 plus its index."""
    parent = 1000 + first - 1 if first else None
    return stored(range(1000 + first, 1000 + end), TOKENS[first * BLOCK : end * BLOCK], parent, **more)
