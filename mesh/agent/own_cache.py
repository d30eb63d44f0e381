"""An agent's `LocalCache`: what it would get of a chain. It moves no data. Runs on the event loop."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager

from kvmesh.agent.fetch.directory import Directory
from kvmesh.agent.fetch.fetcher import Fetcher
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.cost.estimates import Estimate, FetchRequest
from kvmesh.discovery.journal.index import Run
from kvmesh.node.views.load_prediction import ChainEstimate
from kvmesh.node.views.misses import MissReasons
from kvmesh.protocol.arena import page_aligned
from kvmesh.protocol.reasons import Reason


class OwnCache:
    """See `kvmesh.node.views.local_agent.LocalCache` for the methods."""

    def __init__(self, held: HeldChunks, fetcher: Fetcher, directory: Directory, misses: MissReasons) -> None:
        self.misses = misses
        self._held = held
        self._fetcher = fetcher
        self._directory = directory

    def holders(self, keys: Sequence[bytes], exclude: Collection[str]) -> Sequence[Run]:
        return self._directory.holders(keys, exclude=exclude)

    def estimate_get(self, keys: Sequence[bytes], wanted: FetchRequest) -> Estimate:
        estimate = self._fetcher.estimate(keys, wanted)
        coming = [index for index in estimate.missing if index < estimate.chunks]

        # A get leases the chunks that are here. Those that are pinned or leased already need no further room.
        here = (self._held.get(keys[index]) for index in set(range(estimate.chunks)).difference(coming))
        newly_leased = sum(chunk is None or not (chunk.pinned or chunk.leases) for chunk in here)

        room = max(0, self._held.room_bytes() // page_aligned(wanted.size_bytes) - newly_leased)
        if len(coming) > room:
            estimate = estimate._replace(chunks=coming[room], reason=Reason.NO_ROOM)
        return estimate

    def estimate_load(self, keys: Sequence[bytes], wanted: FetchRequest, node: str) -> ChainEstimate:
        estimate = self._fetcher.estimate(keys, wanted, node)
        times = self._fetcher.fetch_times(keys, estimate.missing, wanted, node)
        return ChainEstimate(estimate.chunks, estimate.missing, times)

    def controllers(self, keys: Sequence[bytes]) -> list[str]:
        return self._directory.controllers(keys) if self._directory.is_short else []

    def absent(self, keys: Sequence[bytes]) -> list[bytes]:
        return [key for key in keys if not self._held.is_in_memory(key)]

    async def locate(self, keys: Sequence[bytes], controllers: list[str], timeout_s: float) -> Sequence[Run]:
        return await self._directory.ask(keys, controllers, timeout_s)

    def told(self, keys: Sequence[bytes], locations: Sequence[Run]) -> AbstractContextManager[None]:
        return self._directory.told(keys, locations)
