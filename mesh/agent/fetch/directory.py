"""Finds the holders of chunks: in the agent's cluster index (its *map*), on its own disks, and from other nodes'
reports.

Two kinds of reports supplement the map. A prefill-to-decode handover names the prefill engine's node (the *named
holder*) before gossip brings its new chunks into the map. And a controller knows the entries that a full map lacks.

A get first uses the agent's own map. It queries a controller only if the map is full and does not have the whole chain.
It does so once, and the response is not cached for other gets. If there is no controller, or the query times out, the
rest of the chain is a miss.

Holders in other zones are left out (`kvmesh.node.zones`), except for a handover and within `Directory.crossing_zones`.
"""

from __future__ import annotations

import random
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from typing import Annotated, Final

import msgspec

from kvmesh.agent.disk.tier import DiskTier
from kvmesh.base.bounded import BoundedDict
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.journal.index import Run
from kvmesh.node.zones import Zones
from kvmesh.protocol.blobs import pack_keys, unpack_keys
from kvmesh.protocol.handover import PREFILL_WAIT_S_MAX
from kvmesh.protocol.queries.calls import ASK_TIMEOUT_S, Call, ask_peer
from kvmesh.protocol.queries.handovers import ANSWER_S, Awaited, AwaitQuery
from kvmesh.protocol.queries.views import LocateQuery
from kvmesh.protocol.responses.agent_stats import OWN_DISK

PROBE_TIMEOUT_S: Final = 1.0
NAMED_S: Final = 10.0
"""How long the node named in a handover counts as a holder without a map entry. Gossip adds the entry much sooner."""
NAMED_CHUNKS_MAX: Final = 65_536
"""The maximum number of handed-over chunks whose holder is remembered; the oldest entries are dropped first."""


class _Holder(msgspec.Struct):
    node: str
    run_chunks: int
    tier: str
    shared_chunks: int | None = None
    fast_chunks: Annotated[int, msgspec.Meta(ge=0)] = 0


class _Located(msgspec.Struct):
    holders: list[_Holder]


class Directory:
    """A `HolderMap` over the agent's own map and the answers of controllers."""

    def __init__(self, discovery: Discovery, call: Call, disk: DiskTier) -> None:
        """`disk`: this node's disk tier, which is listed as one more holder (`OWN_DISK`)."""
        self._disk = disk
        self._own = discovery.map
        self._discovery = discovery
        self._call = call
        self._answers: dict[bytes, tuple[Sequence[Run], int]] = {}
        """Chunk key -> (the extra holders passed to `told`, the key's index in the chain)."""
        self._named: BoundedDict[bytes, tuple[str, float]] = BoundedDict(NAMED_CHUNKS_MAX)
        """Chunk key -> (the node that reported the chunk in a handover, the monotonic time when that expires)."""
        self._zones = Zones(discovery)
        self._is_crossing = False
        self._from_abroad: BoundedDict[bytes, float] = BoundedDict(NAMED_CHUNKS_MAX)
        """Chunk key of a handover from another zone -> the monotonic time until which it may come from there."""

    def runs(self, keys: Sequence[bytes], start: int = 0, *, exclude: Collection[str] = ()) -> list[Run]:
        """The `holders` to fetch from. Those in other zones count only if none is left in this one."""
        runs = self.holders(keys, start, exclude=exclude)
        if not (self._zones.own and runs):
            return runs

        near = [run for run in runs if not self._zones.is_abroad(run.node)]
        if any(run.node == OWN_DISK or self._discovery.reach(run.node) for run in near):
            return near
        if self._is_crossing or time.monotonic() < self._from_abroad.get(keys[start], 0.0):
            return runs
        return [run for run in runs if self._zones.is_source(run.node)]

    def holders(self, keys: Sequence[bytes], start: int = 0, *, exclude: Collection[str] = ()) -> list[Run]:
        """`ClusterMap.runs` of all holders that this node knows of, in any zone."""
        runs = self._own.runs(keys, start, exclude=exclude)
        if self._disk.disks and OWN_DISK not in exclude:
            disk_chunks = self._disk.prefix_length(keys, start)
            if disk_chunks:
                runs.append(Run(OWN_DISK, disk_chunks, "disk", 0))

        if start >= len(keys) or not (self._answers or self._named):
            return runs
        extra = [*self._told_runs(keys, start), *self._named_runs(keys, start)]
        if not extra:
            return runs

        longest = {run.node: run for run in runs}
        for run in extra:
            known_chunks = longest[run.node].run_chunks if run.node in longest else 0
            if run.node not in exclude and run.run_chunks > known_chunks:
                longest[run.node] = run
        return list(longest.values())

    def _told_runs(self, keys: Sequence[bytes], start: int) -> Iterator[Run]:
        runs, index = self._answers.get(keys[start], ((), 0))
        for run in runs:
            chunks = min(run.run_chunks - index, len(keys) - start)
            yield Run(run.node, chunks, run.tier, 0, min(max(run.fast_chunks - index, 0), chunks))

    def _named_runs(self, keys: Sequence[bytes], start: int) -> Iterator[Run]:
        if keys[start] not in self._named:
            return

        node, until_s = self._named[keys[start]]
        if time.monotonic() < until_s:
            chunks = sum(1 for _ in takewhile(lambda key: self.named(key) == node, keys[start:]))
            yield Run(node, chunks, "ram", 0)

    async def await_peer(self, query: AwaitQuery) -> Awaited:
        """Forward the query to the live agent that it names, and remember which chunks that agent holds."""
        reached = self._discovery.reach(query.node)
        if reached is None:
            return Awaited()

        keys = unpack_keys(query.keys)
        timeout_s = max(query.wait_s + ANSWER_S, ASK_TIMEOUT_S)
        answer = await ask_peer(self._call, reached[0], query, Awaited, timeout_s) or Awaited()

        for key in (keys[index] for index in answer.held or () if index < len(keys)):
            self._named.put(key, (query.node, time.monotonic() + NAMED_S))
        if self._zones.is_abroad(query.node):
            for key in keys:  # also those that the prefill engine has not saved, because a peer in its zone has them
                self._from_abroad.put(key, time.monotonic() + PREFILL_WAIT_S_MAX)
        return answer

    def named(self, key: bytes) -> str | None:
        """The node that reported this chunk to `await_peer`, if any. Ignores the entry's expiry, because a request may
        wait in the engine's queue before its load begins."""
        return self._named[key][0] if key in self._named else None

    async def responds(self, node: str) -> bool:
        """Liveness probe: whether `node` answers within `PROBE_TIMEOUT_S`."""
        reached = self._discovery.reach(node)
        if reached is None:
            return False
        return await ask_peer(self._call, reached[0], AwaitQuery(node, b""), Awaited, PROBE_TIMEOUT_S) is not None

    def forget(self, node: str, key: bytes) -> bool:
        """See `ClusterMap.forget`."""
        self._named.pop(key, None)
        return node != OWN_DISK and self._own.forget(node, key)

    def damaged(self, node: str, key: bytes) -> None:
        """See `ClusterMap.damaged`."""
        if node != OWN_DISK:  # a disk removes its corrupt chunks itself
            self._own.damaged(node, key)

    @property
    def is_short(self) -> bool:
        """Whether the agent's own map may lack entries because it is full."""
        return self._own.is_full

    def controllers(self, keys: Sequence[bytes]) -> list[str]:
        """The addresses of the controllers to ask about the chain `keys`: none if the local map suffices."""
        if not keys or not self.is_short:
            return []
        if any(run.run_chunks == len(keys) and self._zones.is_source(run.node) for run in self._own.runs(keys)):
            return []

        names = [member.name for member in self._discovery.members() if member.role == "controller"]
        addresses = [address for address, _ in filter(None, map(self._discovery.reach, names))]
        # A former controller at this agent's own address may still be listed as alive: skip it.
        return [address for address in addresses if address != self._discovery.identity.address]

    async def ask(self, keys: Sequence[bytes], controllers: Sequence[str], within_s: float) -> list[Run]:
        """The holders of the chain's prefix, according to a random controller; none if it does not respond."""
        address = random.choice(controllers)  # noqa: S311
        timeout_s = min(ASK_TIMEOUT_S, within_s) if within_s > 0 else 0.0  # NaN is not > 0
        answer = await ask_peer(self._call, address, LocateQuery(pack_keys(keys)), _Located, timeout_s)
        if answer is None:
            return []

        runs = []
        for holder in answer.holders:
            chunks = holder.run_chunks if holder.shared_chunks is None else holder.shared_chunks
            if chunks:
                runs.append(Run(holder.node, chunks, holder.tier, 0, holder.fast_chunks))
        return runs

    @contextmanager
    def told(self, keys: Sequence[bytes], runs: Sequence[Run]) -> Iterator[None]:
        """Temporarily add `runs` as holders of the chain `keys`. The `with` block must not yield to the event loop."""
        self._answers = {key: (runs, index) for index, key in enumerate(keys)} if runs else {}
        try:
            yield
        finally:
            self._answers = {}

    @contextmanager
    def crossing_zones(self, is_allowed: bool = True) -> Iterator[None]:
        """Let the fetches that begin in the `with` block read from other zones. It must not yield to the event loop."""
        self._is_crossing = is_allowed
        try:
            yield
        finally:
            self._is_crossing = False
