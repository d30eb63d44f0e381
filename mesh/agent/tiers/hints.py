"""Applies retention hints to the chunks of this node, in memory and on disk.

An engine sends a request's retention hint when the request ends, but may save the last chunks only in its next step. So
a hint for a missing chunk is remembered, and applied when the chunk arrives.

Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvmesh.agent.store.awaited import AwaitedChunks
from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.retention import Keep
from kvmesh.agent.store.store import Store
from kvmesh.base.bounded import BoundedDict
from kvmesh.keys.request_chain import RequestChain

TURNS_MAX: Final = 4096
"""For how many requests the next turn ends the whole hint. For older ones, it ends that of the chunks that it uses."""

type _Hint = Keep | list[bytes]
"""A retention hint, or a chain that will not be reused."""


class RetentionHints:
    """The hints of one node. `stores`: its memory, then each disk's index. `cancel_write`: see `Offloader.discard`."""

    def __init__(
        self,
        stores: Callable[[], Sequence[Store]],
        get: Callable[[bytes], Chunk | None],
        cancel_write: Callable[[bytes], object],
    ) -> None:
        self.awaited: AwaitedChunks[_Hint] = AwaitedChunks()
        """Retention hints for chunks that have not been saved yet."""
        self._stores = stores
        self._table = stores()[0].retention
        self._get = get
        self._cancel_write = cancel_write
        self._arrived: list[bytes] = []
        self._turns: BoundedDict[bytes, set[bytes]] = BoundedDict(TURNS_MAX)
        """By `KeepRequest.prompt_end`: the chunks that the request has retained, without their prefixes."""

    def keep(self, chain: RequestChain, keep: Keep, prompt_end: bytes) -> None:
        """Retain the chunks that a request needs. `prompt_end`: see `KeepRequest`."""
        keys = chain.needed()
        self._table.keep(keys, keep)
        self._await(keys, keep)

        if prompt_end and keep.until_used:
            ends = keys[-1:] if chain.checkpoints is None else keys
            self._turns.put(prompt_end, {*self._turns.get(prompt_end, ()), *ends})

    def finish(self, chain: Sequence[bytes], beside: Sequence[bytes]) -> None:
        """Evict a chain first, for ``keep_s: 0``. `beside`: see `KeepRequest`."""
        shared = (end for end, key in enumerate(beside, 1) if self._get(key) and key not in self._table.finished)
        own = list(chain[max(shared, default=0) :])
        self._finish(own)
        self._await(own, own)

    def next_turn(self, keys: Iterable[bytes]) -> None:
        """End the `until_used` hints of the requests that a prompt with these chunks continues, here or on a peer.

        That includes what the prompt does not use: a tail, or a dropped response and its checkpoint.
        """
        if not self._turns:
            return

        for prompt_end in self._turns.keys() & keys:
            ends = self._turns.pop(prompt_end)
            self.forget(ends)
            for store in self._stores():
                self._table.used([chunk.key for chunk in reversed(store.order.chains.with_prefixes(ends))])

    def admitted(self, key: bytes) -> None:
        """Apply the pending hint of a chunk that has entered memory, if it has one."""
        if key in self.awaited:
            if not self._arrived:
                asyncio.get_running_loop().call_soon(self._apply_pending)  # before the offloader places the chunk
            self._arrived.append(key)

    def forget(self, keys: Iterable[bytes]) -> None:
        """Drop the pending hints of these chunks."""
        for key in keys:
            self.awaited.pop(key, None)

    def _await(self, keys: Iterable[bytes], hint: _Hint) -> None:
        missing = [key for key in keys if self._get(key) is None]
        self.awaited.expect(missing, hint, time.monotonic(), _merge)
        self.awaited.trim()

    def _finish(self, chain: Sequence[bytes]) -> None:
        """Mark a chain, given in prefix order, and its short branches as never to be reused: they are evicted first and
        not offloaded. Chunks that are pinned, retained or shared with another prompt are exempt."""
        table = self._table
        stores = self._stores()
        finished: dict[bytes, None] = {}
        shared: set[bytes] = set()
        for chunk in filter(None, map(self._get, reversed(chain))):
            key = chunk.key
            if key in shared or key in table.pinned or key in table.kept:
                shared.add(chunk.parent)
                continue

            by_store = [store.order.chains.short_branches(key, finished) for store in stores]
            if None in by_store:
                shared.add(chunk.parent)
                continue

            finished.update((branch.key, None) for branches in filter(None, by_store) for branch in branches)
            finished[key] = None

        table.finished.update(finished)
        for key in finished:
            self._cancel_write(key)
        for store in stores:
            held = list(filter(None, map(store.get, finished)))
            for chunk in held:
                chunk.place = 0  # otherwise the request's last saves in other shards would spare it, which is a use
            store.order.demote([chunk.key for chunk in held])

    def _apply_pending(self) -> None:
        """Apply the pending hints of the chunks that have just arrived."""
        hints = {key: self.awaited.pop(key)[0] for key in self._arrived if key in self.awaited}
        self._arrived = []

        for key, hint in reversed(hints.items()):  # so a prompt's last chunks lose retention first
            if isinstance(hint, Keep):
                self._table.keep([key], hint)

        finished_chains = {id(hint): hint for hint in hints.values() if isinstance(hint, list)}
        for chain in finished_chains.values():
            # Saving the last chunks has made the whole chain recently used, so demote it again.
            self._finish([key for key in chain if key in hints or key in self._table.finished])


def _merge(earlier: _Hint, later: _Hint) -> _Hint:
    if isinstance(earlier, Keep) and isinstance(later, Keep):
        return earlier.merged(later)
    return later
