"""Keeps, pins and deletes the chunks of this node, in memory and on disk.

An engine says for how long the chunks of a request are to be kept when it has ended, and may store the last ones after
that: it does so with its next step. These are kept as soon as they are there.

Runs on the agent's loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final

from kvmesh.disk.tier import DiskTier
from kvmesh.protocol.messages import KeepRequest
from kvmesh.store.keeps import Keep
from kvmesh.store.store import Store

STORED_LATE_S: Final = 2.0
"""By this time after the end of a request, most engines have stored all that they will."""
AWAITED_S: Final = 60.0
"""How long chunks are waited for that are to be kept. Without a GPU, a step takes many seconds."""


class HeldChunks:
    """The chunks of one node."""

    def __init__(self, store: Store, disk: DiskTier | None, on_label: Callable[[Sequence[bytes], str], None]) -> None:
        """`on_label` is called for each chain that gets a label."""
        self._store = store
        self._disk = disk
        self._on_label = on_label
        self._awaited: dict[bytes, Keep] = {}
        """Chunks that are to be kept as soon as they are stored."""
        self._arrived: list[bytes] = []

    def keep(self, chain: Sequence[bytes], request: KeepRequest) -> int:
        """Do what `request` says. Returns how many chunks of the chain are here."""
        if request.label:
            self._on_label(chain, request.label)
        missing = self._missing(chain)
        if request.keep_s == 0:
            for key in chain:
                self._awaited.pop(key, None)
            if missing:
                asyncio.get_running_loop().call_later(STORED_LATE_S, self._store.evict_first, chain)
            else:
                self._store.evict_first(chain)
        elif request.keep_s is not None:
            keep = Keep(time.monotonic() + request.keep_s, request.until_used, request.label)
            self._keep(chain, keep)
            if missing:
                awaited = {key: self._awaited.get(key, keep).merged(keep) for key in missing}
                self._awaited.update(awaited)
                asyncio.get_running_loop().call_later(AWAITED_S, self._give_up, awaited)
        return len(chain) - len(missing)

    def admitted(self, key: bytes) -> None:
        """A chunk was stored."""
        if key in self._awaited:
            if not self._arrived:
                asyncio.get_running_loop().call_soon(self._keep_arrived)
            self._arrived.append(key)

    def got(self, chain: Sequence[bytes]) -> None:
        """See `Store.got`."""
        self._store.got(chain)
        if self._disk is not None:
            self._disk.got(chain)

    def requested(self, chain: Sequence[bytes]) -> None:
        """A request has this chain. That is a use of its chunks, also if the engine's own cache supplies them."""
        self.got(chain)
        self._store.touch(chain)
        if self._disk is not None:
            self._disk.asked(chain)

    def prolong(self, key: bytes, *, pinned: bool, expires_s: float | None = None) -> bool:
        """See `Store.prolong`. Whether this node has the chunk."""
        is_in_memory = self._store.prolong(key, pinned=pinned, expires_s=expires_s)
        is_on_disk = self._disk is not None and self._disk.prolong(key, pinned=pinned, expires_s=expires_s)
        return is_in_memory or is_on_disk

    def unpin(self, key: bytes) -> bool:
        """Let a chunk be evicted again. Whether this node has it."""
        self._awaited.pop(key, None)
        self._store.end_keep(key)
        is_in_memory = self._store.pin(key, pinned=False)
        return (self._disk is not None and self._disk.unpin(key)) or is_in_memory

    def delete(self, key: bytes) -> bool:
        """Remove a chunk. Whether this node had it."""
        self._awaited.pop(key, None)
        was_on_disk = self._disk is not None and self._disk.delete(key)
        return self._store.delete(key) or was_on_disk

    # --- inside ----------------------------------------------------------------------------------------------------
    def _missing(self, chain: Sequence[bytes]) -> list[bytes]:
        """What is neither in memory nor on disk."""
        disk = self._disk
        return [key for key in chain if self._store.get(key) is None and (disk is None or disk.get(key) is None)]

    def _keep(self, chain: Sequence[bytes], keep: Keep) -> None:
        self._store.keep(chain, keep)
        if self._disk is not None:
            self._disk.keep(chain, keep)

    def _keep_arrived(self) -> None:
        arrived, self._arrived = self._arrived, []
        for key in reversed(arrived):  # the end is the first to go
            if (keep := self._awaited.pop(key, None)) is not None:
                self._keep([key], keep)

    def _give_up(self, awaited: dict[bytes, Keep]) -> None:
        """These were not stored. Somebody may have asked for them again meanwhile."""
        for key, keep in awaited.items():
            if self._awaited.get(key) is keep:
                del self._awaited[key]
