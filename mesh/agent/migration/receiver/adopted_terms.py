"""Applies the pins, TTLs and retention hints of the chunks that this node takes from a draining peer.

Retention is adopted only within ``--keep-share``, so it displaces none of this node's own. Pins are adopted up to
`PINNED_SHARE_MAX`, and end when another node's client pins the chunk, as the drained node's client does after a
restart. Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from kvmesh.agent.store.retention import Keep
from kvmesh.agent.store.store import Store
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.discovery.driver import Discovery
from kvmesh.protocol.queries.calls import Call, ask_states
from kvmesh.protocol.queries.migration import OfferedChunk

PINNED_SHARE_MAX: Final = 0.5
"""The fraction of memory up to which pins are adopted, including this node's own pins."""
RELEASE_INTERVAL_S: Final = 2.0
RELEASED_AT_ONCE: Final = 1024


class AdoptedTerms:
    """`turn`: the lock that each offer holds. `is_stopping()`: whether this node is about to drain itself."""

    def __init__(self, store: Store, held: HeldChunks, turn: asyncio.Lock, is_stopping: Callable[[], bool]) -> None:
        self._store = store
        self._held = held
        self._turn = turn
        self._is_stopping = is_stopping

    def within_shares(self, chunks: Sequence[OfferedChunk], size_bytes: int) -> Iterator[OfferedChunk]:
        """The prefix of an offer whose pins and retention this node can honour."""
        pins_left = int(PINNED_SHARE_MAX * self._store.capacity_bytes - self._store.pins.chunk_bytes) // size_bytes
        keeps_left = self._held.keep_room_bytes() // size_bytes

        for chunk in chunks:
            if chunk.pinned and chunk.key not in self._held.retention.pinned:
                pins_left -= 1
                if pins_left < 0:
                    return

            is_new_keep = chunk.keep is not None and not self._held.is_kept(chunk.key)
            keeps_left -= is_new_keep
            if not is_new_keep or keeps_left >= 0:
                yield chunk
            elif chunk.pinned:
                yield msgspec.structs.replace(chunk, keep=None)
            else:
                return

    def apply(self, chunk: OfferedChunk, now: float, *, is_new: bool) -> None:
        """Give a held chunk the terms of its offer. `is_new`: this node did not have it before."""
        table = self._held.retention
        expires_s = None if chunk.ttl_s is None else now + chunk.ttl_s
        if is_new and expires_s is not None:
            table.set_expiry(chunk.key, expires_s)

        is_adopted = chunk.pinned and (chunk.key not in table.pinned or chunk.key in table.adopted)
        table.prolong([chunk.key], pinned=chunk.pinned, expires_s=expires_s)
        if is_adopted:
            table.adopted.add(chunk.key)

        if chunk.keep is not None:
            keep_s, until_used, label = chunk.keep
            table.keep([chunk.key], Keep(now + keep_s, until_used, label))

    async def release_pins(self, discovery: Discovery, call: Call) -> None:
        """Periodically release adopted pins. Never returns."""
        while True:
            await asyncio.sleep(RELEASE_INTERVAL_S)
            await self._release_some(discovery, call)

    async def _release_some(self, discovery: Discovery, call: Call) -> None:
        """Check a sample of the pins inherited from drains; unpin the chunks that a peer's own client has pinned."""
        table = self._held.retention
        keys_by_node: defaultdict[str, list[bytes]] = defaultdict(list)
        for key in random.sample(list(table.adopted), min(len(table.adopted), RELEASED_AT_ONCE)):
            for node in discovery.map.holders(key).keys() - {discovery.identity.name}:
                keys_by_node[node].append(key)

        peer = discovery.member(random.choice(list(keys_by_node))) if keys_by_node else None  # noqa: S311
        if peer is None:
            return

        async with self._turn:  # block offers: the peer may start to drain and hand these pins over
            states = await ask_states(call, peer.address, keys_by_node[peer.name], RELEASE_INTERVAL_S) or {}
            if not self._is_stopping():
                pinned_there = {key for key, state in states.items() if state.own_pin}
                table.unpin(pinned_there & table.adopted, ends_keep=False)
