"""Measures the bandwidth from peers that no fetch has measured lately.

A router moves a conversation only if the link is fast enough, and only a move would measure the link. So a wrong
estimate would never be corrected. A probe reads a few of the peer's chunks into scratch memory, and discards them. It
begins small, and grows until it takes long enough to time. A read that times out shows how fast the link is at most.
Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Callable, Container, Sequence
from typing import Final

from kvmesh.discovery import Discovery
from kvmesh.fetch.rates import RATE_SAMPLE_BYTES_MIN, PeerPath, Rates
from kvmesh.protocol.queries import PROBE_BYTES_MAX, PROBE_FEATURE, ProbeAnswer, ProbeQuery, ask_peer
from kvmesh.store.arena import Arena
from kvmesh.store.store import Store
from kvmesh.transport.interface import Outcome, Transport, Want
from kvmesh.transport.limits import READ_GRACE_S

INTERVAL_S: Final = 5.0
"""At most one peer is probed in this time."""
OLD_S: Final = 120.0
"""A path is probed if its bandwidth was not confirmed for this long. A failed read is repeated after the same time."""
LONG_ENOUGH_S: Final = 0.02
GROWTH: Final = 4
READ_S_MAX: Final = 2.0
MEMORY_SHARE_MAX: Final = 1 / 16
"""The scratch memory of a probe evicts at most this share of the cache."""


class LinkProbe:
    """Keeps the confirmed rates in `rates` current. `is_wanted`: whether a probe is of use now."""

    def __init__(
        self,
        discovery: Discovery,
        transport: Transport,
        store: Store,
        arena: Arena,
        rates: Rates,
        is_wanted: Callable[[], bool],
    ) -> None:
        self._discovery = discovery
        self._transport = transport
        self._store = store
        self._arena = arena
        self._rates = rates
        self._is_wanted = is_wanted
        self._retry_at: dict[str, float] = {}

    async def run(self) -> None:
        """Probe one peer after the other. Never returns."""
        while True:
            await asyncio.sleep(INTERVAL_S * random.uniform(1, 1.5))  # noqa: S311 - so that agents do not probe in step
            due = self._due() if self._is_wanted() else {}
            if due:
                peer = min(due, key=lambda name: self._retry_at.get(name, -math.inf))
                self._retry_at[peer] = time.monotonic()  # a peer without chunks is asked again after the others
                await self._probe(peer, due[peer])

    def keep_only(self, peers: Container[str]) -> None:
        """Forget all other peers."""
        self._retry_at = {peer: retry_at for peer, retry_at in self._retry_at.items() if peer in peers}

    def _due(self) -> dict[str, str]:
        """The addresses of the peers whose bandwidth is unknown or old, by name."""
        now = time.monotonic()
        due = {}
        for member in self._discovery.members()[1:]:
            if member.role == "agent" and member.state == "alive" and member.has_feature(PROBE_FEATURE):
                path = self._path(member.name, member.address)
                if now - self._rates.confirmed_at(path) > OLD_S and now >= self._retry_at.get(member.name, now):
                    due[member.name] = member.address
        return due

    async def _probe(self, peer: str, address: str) -> None:
        """The fastest read counts: a connection's set-up, a stall and other traffic only make a read slower."""
        bytes_max = min(PROBE_BYTES_MAX, int(MEMORY_SHARE_MAX * self._store.capacity_bytes))
        size_bytes = RATE_SAMPLE_BYTES_MIN
        rates = []
        full_reads = 0
        while full_reads < 2:
            answer = await ask_peer(self._transport.call, address, ProbeQuery(size_bytes), ProbeAnswer, READ_S_MAX)
            if answer is None or not answer.chunks:
                return

            took_s = await self._read(address, answer.chunks)
            if took_s is None:
                self._retry_at[peer] = time.monotonic() + OLD_S
                return

            read_bytes = sum(size for _, size in answer.chunks)
            if took_s == math.inf:
                self._rates.confirm_at_most(self._path(peer, address), read_bytes / READ_S_MAX, time.monotonic())
                return

            rates.append(read_bytes / took_s)
            if took_s >= LONG_ENOUGH_S or size_bytes >= bytes_max:
                full_reads += 1
            else:
                size_bytes = min(GROWTH * max(size_bytes, read_bytes), bytes_max)

        self._rates.confirm(self._path(peer, address), max(rates[-2:]), time.monotonic())

    def _path(self, peer: str, address: str) -> PeerPath:
        return PeerPath(peer, self._transport.backend(address))

    async def _read(self, address: str, chunks: Sequence[tuple[bytes, int]]) -> float | None:
        """How long it takes to read these chunks; infinite if the read times out. None if they are too few or too
        large, or the read fails."""
        store = self._store
        if not RATE_SAMPLE_BYTES_MIN / 2 <= sum(size for _, size in chunks) <= MEMORY_SHARE_MAX * store.capacity_bytes:
            return None

        store.add_owner(self)
        try:
            wants = []
            for key, size in chunks:
                offset = store.reserve(self, b"probe" + key, b"", size, speculative=True, evicts_kept=False)
                if offset < 0:
                    return None
                wants.append(Want(key, self._arena.view(offset, size)))
            return await self._timed(address, wants)
        finally:
            store.drop_owner(self)

    async def _timed(self, address: str, wants: Sequence[Want]) -> float | None:
        began_s = time.monotonic()
        reading = self._transport.read(address, wants, deadline_s=READ_S_MAX)
        try:
            outcomes = [landing.outcome async for landings in reading for landing in landings]
            took_s = time.monotonic() - began_s
        finally:
            await reading.close()

        if len(outcomes) < len(wants) and took_s >= READ_S_MAX - READ_GRACE_S:
            return math.inf
        return took_s if outcomes.count(Outcome.LANDED) == len(wants) and took_s > 0 else None
