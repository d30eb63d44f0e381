"""The one door to the chunks of this node, in memory and on disk.

An engine says for how long the chunks of a request are to be kept when it has ended, and may store the last ones after
that: it does so with its next step. The hint waits for these.

Runs on the agent's loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

from kvmesh.disk.tier import DiskTier
from kvmesh.protocol.messages import KeepRequest
from kvmesh.store.chunk import Chunk
from kvmesh.store.retention import Keep
from kvmesh.store.store import Store
from kvmesh.tiers.provenance import Provenance

AWAITED_S: Final = 60.0
"""How long a hint waits for its chunks. Without a GPU, a step takes many seconds."""
AWAITED_MAX: Final = 100_000
"""Chunks that hints wait for. Beyond it the oldest are given up."""
WATCHERS_MAX: Final = 256
"""Decode engines that wait for chunks at once. Further ones are answered without a wait."""
CONFIRM_S: Final = 4.0
"""How long a delete waits for the disks to record it. A client waits longer for its reply."""


class HeldChunks:
    """The chunks of one node."""

    def __init__(self, store: Store, disk: DiskTier, provenance: Provenance) -> None:
        self.provenance = provenance
        self.retention = store.retention
        self.room_bytes = store.room_bytes
        self.on_delete: Callable[[Collection[bytes]], None] = lambda _keys: None
        """Ends the fetches of these chunks."""
        self._store = store
        self._disk = disk
        self._awaited: OrderedDict[bytes, tuple[Keep | None, float]] = OrderedDict()
        """The hint for a chunk that is still to come (None: nobody comes back for it), and until when it waits."""
        self._arrived: list[bytes] = []
        self._watchers: dict[asyncio.Event, frozenset[bytes]] = {}

    # --- what is here ----------------------------------------------------------------------------------------------
    def get(self, key: bytes) -> Chunk | None:
        """A chunk in memory, or else on a disk that answers."""
        return self._store.get(key) or self._disk.get(key)

    def prefix_length(self, keys: Sequence[bytes], start: int = 0) -> int:
        """The index of the first chunk from `start` on that is not here."""
        return next((index for index in range(start, len(keys)) if not self.get(keys[index])), len(keys))

    async def wait_for(self, keys: Sequence[bytes], known: int, wait_s: float) -> list[int]:
        """The indexes of the held ones, as soon as they are more than `known`, or after `wait_s`."""
        came = asyncio.Event()

        def held() -> list[int]:
            return [index for index, key in enumerate(keys) if self.get(key)]

        if wait_s and len(self._watchers) < WATCHERS_MAX:
            self._watchers[came] = frozenset(keys)
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        while len(held()) <= known:
                            came.clear()
                            await came.wait()
            finally:
                del self._watchers[came]
        return held()

    def copies(self) -> Iterator[Chunk]:
        """Every copy of a chunk or a slice in every tier, and those that are being written."""
        for store in self._indexes():
            yield from store.order.chunks.values()
            yield from store.arriving()

    def is_in_memory(self, key: bytes) -> bool:
        """Whether a get needs no disk for this chunk."""
        return self._store.get(key) is not None

    def is_kept(self, key: bytes) -> bool:
        """Whether a retention hint really protects a copy: it is within the share of some tier."""
        return any(key in store.kept.chunks for store in self._indexes())

    def is_unwritten(self, key: bytes) -> bool:
        """Whether the chunk waits for a disk that takes chunks."""
        return key in self._disk.offloader and any(disk.takes_chunks for disk in self._disk.disks)

    # --- use -------------------------------------------------------------------------------------------------------
    def requested(self, chain: Sequence[bytes]) -> None:
        """A request has this chain. That is a use of its chunks, also if the engine's own cache supplies them."""
        self.retention.used(chain)
        self._store.touch(chain)
        self._disk.asked(chain)

    def served(self, asked: Sequence[bytes], found: Sequence[bytes]) -> None:
        """A lookup or a get is over. `asked` counts towards ``--disk-write asked``."""
        self._disk.asked(asked)
        self._disk.touch(found)

    # --- retention -------------------------------------------------------------------------------------------------
    def keep(self, chain: Sequence[bytes], request: KeepRequest) -> int:
        """Do what `request` says. Returns how many chunks of the chain are here."""
        if request.label:
            self.provenance.label(chain, request.label)
        missing, now = [key for key in chain if self.get(key) is None], time.monotonic()
        if request.keep_s is None:
            return len(chain) - len(missing)
        keep = Keep(now + request.keep_s, request.until_used, request.label) if request.keep_s else None
        if keep is None:
            self._finish(chain)
        else:
            self.retention.keep(chain, keep)
        for key in missing:
            before, _ = self._awaited.pop(key, (None, 0.0))
            self._awaited[key] = before.merged(keep) if before and keep else keep, now + AWAITED_S
        while len(self._awaited) > AWAITED_MAX:
            self._awaited.popitem(last=False)
        return len(chain) - len(missing)

    def admitted(self, chunk: Chunk) -> None:
        """A chunk is in memory."""
        if chunk.key in self._awaited:
            if not self._arrived:
                asyncio.get_running_loop().call_soon(self._apply_hints)  # before the offloader looks
            self._arrived.append(chunk.key)
        self._disk.admitted(chunk)
        for came, keys in self._watchers.items():
            if chunk.key in keys:
                came.set()

    def unpin(self, keys: Sequence[bytes]) -> int:
        """Let chunks be evicted again. Returns how many of them are here."""
        for key in keys:
            self._awaited.pop(key, None)
        for disk in self._disk.disks:
            disk.unpin_later(keys)
        return self.retention.unpin(keys)

    def sweep(self, now: float) -> None:
        """End what is over, and look after the disks."""
        while self._awaited and next(iter(self._awaited.values()))[1] <= now:
            self._awaited.popitem(last=False)
        self.retention.sweep(now)
        for disk in self._disk.disks:
            disk.sweep()

    # --- deleting --------------------------------------------------------------------------------------------------
    def delete(self, keys: Collection[bytes]) -> int:
        """Remove chunks from all tiers, with their slices and what is in flight. Returns how many were here. It
        survives a crash once `confirm` has returned."""
        keys = set(keys)
        for key in keys:
            self._awaited.pop(key, None)
        count = self.retention.delete(keys)
        self.on_delete(keys)
        return count

    def disks_away(self) -> list[str]:
        """The paths of the disks that a delete does not reach."""
        return [str(disk.path) for disk in self._disk.disks if disk.is_away]

    async def confirm(self, *, syncs: bool = False) -> list[str]:
        """Wait until the disks have recorded all deletes. Returns the paths of those that may still have the chunks.
        `syncs`: against a power loss, too."""
        away = self.disks_away()
        done = {
            str(one.path): asyncio.wrap_future(one.flush(syncs=syncs)) for one in self._disk.disks if not one.is_away
        }
        if done:
            await asyncio.wait(done.values(), timeout=CONFIRM_S)
        return sorted({*away, *self.disks_away(), *(path for path, future in done.items() if not future.done())})

    def erase_free(self) -> None:
        """Erase what evicted chunks have left on the disks."""
        for disk in self._disk.disks:
            disk.erase_free()

    @property
    def is_erasing(self) -> bool:
        """Whether a disk still has bytes of deleted chunks."""
        return any(disk.eraser.task for disk in self._disk.disks)

    # --- inside ----------------------------------------------------------------------------------------------------
    def _indexes(self) -> list[Store]:
        return [self._store, *(disk.index for disk in self._disk.disks)]

    def _finish(self, chain: Sequence[bytes]) -> None:
        """Nobody will ask for `chain` again. So its end goes before all other chunks and is not offloaded, up to a
        chunk that another chain needs, or that is pinned or kept."""
        table, stores = self.retention, self._indexes()
        over: list[bytes] = []
        for key in filter(self.get, reversed(chain)):
            own = [bool(over) and store.holds(over[-1]) for store in stores]
            is_shared = any(store.order.followers[key] > count for store, count in zip(stores, own, strict=True))
            if is_shared or key in table.pinned or key in table.kept:
                break
            over.append(key)
            self._disk.offloader.discard(key)
        table.finished.update(over)
        for store in stores:
            store.order.demote([key for key in over if store.get(key)])

    def _apply_hints(self) -> None:
        arrived, self._arrived = self._arrived, []
        hints = {key: self._awaited.pop(key)[0] for key in arrived if key in self._awaited}
        for key, keep in reversed(hints.items()):  # the end is the first to go
            if keep is not None:
                self.retention.keep([key], keep)
        self._finish([key for key, keep in hints.items() if keep is None])
