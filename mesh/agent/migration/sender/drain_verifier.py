"""Asks a drain's peers which chunks they hold in the end, and corrects the ledger. Runs on the agent's event loop.

Later batches may have evicted earlier ones. The placed chunks come first, since the time may not suffice for all.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from kvmesh.agent.migration.offers import ANSWER_S, KEYS_AT_ONCE
from kvmesh.agent.migration.sender.drain_ledger import DrainLedger
from kvmesh.agent.migration.sender.drain_peers import HUNG_S, DrainPeers, Peer
from kvmesh.base.turns import in_turns
from kvmesh.protocol.queries.calls import Call, ask_states

SEARCHED_AT_ONCE: Final = 8192


class DrainVerifier:
    """One verification, which ends by `deadline`. `holders_of(key)`: the willing peers in the cluster index."""

    def __init__(
        self,
        ledger: DrainLedger,
        peers: DrainPeers,
        call: Call,
        holders_of: Callable[[bytes], list[str]],
        deadline: float,
    ) -> None:
        self._ledger = ledger
        self._peers = peers
        self._call = call
        self._holders_of = holders_of
        self._deadline = deadline
        self._lacking: set[tuple[str, bytes]] = set()

    async def run(self) -> None:
        """Verify the placed chunks, and then look for other copies of the rest."""
        await self._confirm(list(self._ledger.placed))

        async for keys in in_turns(list(self._ledger.chunks), SEARCHED_AT_ONCE):
            if time.monotonic() >= self._deadline:
                return
            while found := [key for key in keys if self._place_by_index(key)]:
                await self._confirm(found)

    def _place_by_index(self, key: bytes) -> bool:
        """Assign an unplaced chunk to a peer that seems to have it. Returns whether there is one."""
        if key in self._ledger.placed:
            return False

        holders = [name for name in self._holders_of(key) if (name, key) not in self._lacking]
        if holders:
            self._ledger.place([self._ledger.chunks[key]], holders[0], with_terms=False)
        return bool(holders)

    async def _confirm(self, keys: Sequence[bytes]) -> None:
        keys_by_peer: defaultdict[str, list[bytes]] = defaultdict(list)
        for key in keys:
            keys_by_peer[self._ledger.placed[key]].append(key)

        await asyncio.gather(*(self._ask(peer, keys_by_peer[name]) for name, peer in self._peers.willing.items()))

    async def _ask(self, peer: Peer, keys: Sequence[bytes]) -> None:
        """Chunks that there is no time to ask about count as the peer has confirmed them before."""
        for start in range(0, len(keys), KEYS_AT_ONCE):
            within_s = min(self._deadline - time.monotonic(), HUNG_S)
            if within_s <= 0:
                return

            ends_at = time.monotonic() + within_s
            states = await ask_states(self._call, peer.member.address, keys[start : start + KEYS_AT_ONCE], within_s)
            if states is None:
                is_cut_off = within_s < HUNG_S and time.monotonic() >= ends_at - min(ANSWER_S, within_s / 2)
                if not is_cut_off:
                    self._peers.lose(peer.name)
                return

            self._ledger.correct(states)
            self._lacking.update((peer.name, key) for key in states if self._ledger.is_unplaced(key))
