"""A simulated node: a real store and index table, with a simulated disk and link. `SimulatedMesh` drives it."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from kvmesh.agent.disk.asked import AskedKeys, stored_length
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.eviction import Eviction
from kvmesh.agent.store.quotas import TenantShares
from kvmesh.agent.store.store import Store
from kvmesh.agent.usage.memory_pressure import MemoryPressure
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.packing import TIER_BITS
from kvmesh.node.scoring.account import EngineAccount
from kvmesh.node.scoring.history import EngineId
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.tools.replay.link import SimulatedLink
from kvmesh.tools.replay.model import BLOCK_TOKENS, SLICE_TOKENS, SPACE_ID, STEP_TOKENS, Machine
from kvmesh.tools.replay.spill import SimulatedSpiller

_RAM: Final = TIER_BITS["ram"]
_DISK: Final = TIER_BITS["disk"]


class SimulatedDisk:
    """The disk of a simulated node: which chunks it has, and when it is free to read. Admission follows the rule of
    ``--disk-write``; a chunk is written when memory evicts it, and writing takes no time.
    """

    def __init__(self, chunks: int, *, writes_all: bool, on_change: Callable[[bytes, bool], None]) -> None:
        """`on_change(key, is_there)` is called when a key is added or evicted."""
        self.read_until_s = 0.0
        self.written = 0
        self._capacity_chunks = chunks
        self._keys: OrderedDict[bytes, None] = OrderedDict()
        self._asked = None if writes_all else AskedKeys()
        self._on_change = on_change

    def __contains__(self, key: bytes) -> bool:
        return key in self._keys

    def asked(self, keys: Sequence[bytes], cluster: ClusterMap) -> None:
        """Record a request for these chunks. The LRU order is updated so that the first chunk is evicted last."""
        if self._asked is not None and self._capacity_chunks:
            proven = keys[: stored_length(cluster, keys, len(self._asked.add(keys)))]
            self._asked.want(key for key in proven if key not in self._keys)

        for key in reversed(keys):
            if key in self._keys:
                self._keys.move_to_end(key)

    def evicted(self, key: bytes) -> None:
        """Record that memory has evicted a chunk, and write it if it is admitted, or else into free space."""
        if self._asked is None or self._asked.is_wanted(key):
            self.write(key)
        elif key not in self._keys and len(self._keys) < self._capacity_chunks:
            self.write(key)
            self._keys.move_to_end(key, last=False)

    def write(self, key: bytes) -> None:
        """Store a chunk, unless the disk has it."""
        if key in self._keys or not self._capacity_chunks:
            return

        self._keys[key] = None
        self.written += 1
        self._on_change(key, True)
        if len(self._keys) > self._capacity_chunks:
            self._on_change(self._keys.popitem(last=False)[0], False)


class Node:
    """One node: its store, its table in the cluster index, and a router's view of its engine."""

    def __init__(
        self,
        name: str,
        capacity_bytes: int,
        cluster: ClusterMap,
        machine: Machine,
        clock: Callable[[], float],
        link: SimulatedLink,
    ) -> None:
        self.name = name
        self._chunk_bytes = machine.chunk_bytes
        in_memory: dict[bytes, bool] = {}
        on_disk: dict[bytes, bool] = {}
        self._unpublished = {_RAM: in_memory, _DISK: on_disk}
        """For each tier, the keys that have come or gone since `publish`, and whether they are there now."""

        self.disk = SimulatedDisk(
            machine.disk_chunks, writes_all=machine.disk_writes_all, on_change=on_disk.__setitem__
        )

        def is_tail(chunk: Chunk) -> bool:
            return chunk.size_bytes < machine.chunk_bytes

        def admitted(chunk: Chunk) -> None:
            if not is_tail(chunk):
                in_memory[chunk.key] = True
            if self.spiller is not None:
                self.spiller.admitted(chunk)

        def evicted(chunk: Chunk) -> None:
            if is_tail(chunk):
                return
            if not chunk.is_duplicate:
                self.disk.evicted(chunk.key)
            in_memory[chunk.key] = False

        self.spiller: SimulatedSpiller | None = None
        self.is_receiving = False
        """Whether this cache node is receiving a spill."""

        shares = None
        if machine.quotas:
            shares = TenantShares(machine.quotas, lambda space_id: space_id.rstrip(b"\0").decode())
        order = Eviction(clock, cluster.memory_mask)
        order.set_quotas(shares, capacity_bytes)
        self.store = Store(capacity_bytes, on_admit=admitted, on_evict=evicted, order=order, copy=lambda *_: None)

        self.table = cluster.open(name)
        self.link = link
        self.account = EngineAccount(has_cache=machine.gpus is not None)
        """A router's view of this node's engine: the requests that are open on it."""
        self.engine = EngineId(name, "", 0)
        self.pressure = MemoryPressure()
        self.load = NodeLoad(prefill_tokens_per_s=machine.prefill_tokens_per_s, report=_report(machine))

    def publish(self) -> None:
        """Enter the changes of memory and disk into the cluster index, in batches, as an agent's `JournalWriter` does.

        Call this after each save. Admissions come first, so that a chunk that has moved to the disk stays listed.
        """
        for tier, changes in self._unpublished.items():
            if admitted := [key for key, is_there in changes.items() if is_there]:
                self.table.admit(admitted, SPACE_ID, self._chunk_bytes, tier)

        for tier, changes in self._unpublished.items():
            if evicted := [key for key, is_there in changes.items() if not is_there]:
                self.table.evict(evicted, tier)
            changes.clear()

    @property
    def requests(self) -> int:
        """The number of requests whose last token is not yet generated."""
        return len(self.account.open)


def _report(machine: Machine) -> EngineReport:
    """What an idle engine reports to routers."""
    report = EngineReport(slots=sys.maxsize, prefill_slowdown=machine.prefill_slowdown)
    if machine.gpus is None:
        return report

    blocks = machine.gpus.cache_tokens // BLOCK_TOKENS
    return replace(
        report,
        blocks=blocks,
        free_blocks=blocks,
        block_tokens=BLOCK_TOKENS,
        step_tokens=STEP_TOKENS,
        prefill_slice_tokens=SLICE_TOKENS,
    )
