"""The spills of a simulated node to cache nodes, chosen by the agents' own planner. A spill shares the sender's link
with fetches, and a cache node receives from one sender at a time."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import Final, Protocol

from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.spill import SpillPlanner
from kvmesh.agent.store.store import Store
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.node.scoring import parameters
from kvmesh.tools.replay.link import SimulatedLink

RETRY_S: Final = 0.05
BATCH_CHUNKS: Final = 8


class Node(Protocol):
    """The parts of a simulated node that a spill uses."""

    store: Store
    link: SimulatedLink
    is_receiving: bool

    def publish(self) -> None:
        """Enter the store's changes into the cluster index."""


class SimulatedSpiller:
    """Spills the chunks of one node. `at(time, call)` schedules a call."""

    def __init__(
        self,
        node: Node,
        caches: Mapping[str, Node],
        cluster: ClusterMap,
        bytes_per_s: float,
        clock: Callable[[], float],
        at: Callable[[float, Callable[[], None]], None],
    ) -> None:
        self.spilled_chunks = 0
        self._node = node
        self._caches = caches
        self._bytes_per_s = bytes_per_s
        self._clock = clock
        self._at = at

        self._sizes = {name: cache.store.capacity_bytes for name, cache in caches.items()}
        self._is_busy = False
        self._has_admitted = False
        self._planner = SpillPlanner(
            node.store,
            is_safe=lambda key: cluster.memory_mask(key).bit_count() > 1,  # the mask includes this node
            has=lambda name, key: caches[name].store.get(key) is not None,
        )

    def admitted(self, chunk: Chunk) -> None:
        """Record that a chunk was stored in the node's memory, and schedule a scan for chunks to spill."""
        self._planner.admitted(chunk.size_bytes, self._clock())
        self._has_admitted = True
        if not self._is_busy:
            self._is_busy = True
            self._at(self._clock(), self._scan)

    def _scan(self) -> None:
        self._has_admitted = False
        self._planner.scan(self._clock())
        self._next()

    def _next(self) -> None:
        spill = self._planner.next(self._sizes)
        if spill is not None:
            self._offer(self._caches[spill.node], spill.chunks)
        elif self._has_admitted:
            self._scan()
        else:
            self._is_busy = False

    def _offer(self, cache: Node, chunks: list[Chunk]) -> None:
        if cache.is_receiving:
            self._at(self._clock() + RETRY_S, partial(self._offer, cache, chunks))
            return

        store = self._node.store
        batch = chunks[:BATCH_CHUNKS]
        rest = chunks[BATCH_CHUNKS:]
        missing = [chunk for chunk in batch if not cache.store.get(chunk.key)]
        copies = [copy for chunk in missing if (copy := store.begin_copy(chunk.key))]
        for copy in copies:
            store.order.duplicates.read_by_peer(copy.key)

        def on_end(_cut_s: float) -> None:
            cache.is_receiving = False
            stored = 0
            cache.store.add_owner(self)
            for copy in copies:
                offset = cache.store.reserve(self, copy.key, copy.space_id, copy.size_bytes, parent=copy.parent)
                if offset >= 0 and cache.store.commit(self, copy.key, 0) is not None:
                    stored += 1
                store.end_copy(copy)
            cache.store.drop_owner(self)
            cache.store.touch(chunk.key for chunk in batch)
            cache.publish()

            self.spilled_chunks += stored
            if rest and stored == len(copies):
                self._offer(cache, rest)
            else:
                self._next()

        cache.is_receiving = True
        alone_s = parameters.DEFAULT.rtt_s + sum(copy.size_bytes for copy in copies) / self._bytes_per_s
        self._node.link.send(alone_s, inf, on_end)
