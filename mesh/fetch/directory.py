"""The holders of chunks: those in the agent's map, its own disks, and those that it was told of.

A prefill engine's node is named before the map shows its new chunks. And a controller knows what a full map lacks.
A get first uses the agent's own map. A controller is asked only if the map is full and does not have the whole chain.
It is asked once, and its answer serves this get alone. Without a controller, or if it does not answer in time, the rest
of the chain is a miss.
"""

from __future__ import annotations

import random
import time
from collections import OrderedDict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from typing import Annotated, Final

import msgspec

from kvmesh.discovery import Discovery, Run
from kvmesh.disk import OWN_DISK
from kvmesh.disk.tier import DiskTier
from kvmesh.protocol.blobs import pack_keys, unpack_keys
from kvmesh.protocol.queries import HANDOVER_FEATURE, Awaited, AwaitQuery, Call, LocateQuery, ask_peer

ASK_TIMEOUT_S: Final = 0.5
ANSWER_S: Final = 0.25
"""For the answer of a node that has waited."""
PROBE_TIMEOUT_S: Final = 1.0
NAMED_S: Final = 10.0
"""How long a named holder counts beside the map, which has its chunks long before."""
NAMED_CHUNKS_MAX: Final = 65_536
"""The holders of so many chunks are remembered; the oldest are forgotten first."""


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
        """`disk`: the node's own disks, which are a holder, too."""
        self._disk = disk
        self._own = discovery.map
        self._discovery = discovery
        self._call = call
        self._answers: dict[bytes, tuple[Sequence[Run], int]] = {}
        """By key: the runs that were told of its chain, and its index there."""
        self._named: OrderedDict[bytes, tuple[str, float]] = OrderedDict()
        """By key: the node that has said that it holds the chunk, and until when that counts beside the map."""

    def runs(self, keys: Sequence[bytes], start: int = 0, *, exclude: Collection[str] = ()) -> list[Run]:
        """See `ClusterMap.runs`."""
        found = self._own.runs(keys, start, exclude=exclude)
        if self._disk.disks and OWN_DISK not in exclude and (chunks := self._disk.prefix_length(keys, start)):
            found.append(Run(OWN_DISK, chunks, "disk", 0))
        extra = [*self._told_runs(keys, start), *self._named_runs(keys, start)] if self._answers or self._named else ()
        if not extra:
            return found
        longest = {run.node: run for run in found}
        for run in extra:
            if run.node not in exclude and run.run_chunks > (
                longest[run.node].run_chunks if run.node in longest else 0
            ):
                longest[run.node] = run
        return list(longest.values())

    def _told_runs(self, keys: Sequence[bytes], start: int) -> Iterator[Run]:
        told, index = self._answers.get(keys[start], ((), 0)) if start < len(keys) else ((), 0)
        for run in told:
            chunks = min(run.run_chunks - index, len(keys) - start)
            yield Run(run.node, chunks, run.tier, 0, min(max(run.fast_chunks - index, 0), chunks))

    def _named_runs(self, keys: Sequence[bytes], start: int) -> Iterator[Run]:
        if start < len(keys) and (named := self._named.get(keys[start])) and time.monotonic() < named[1]:
            node = named[0]
            yield Run(node, sum(1 for _ in takewhile(lambda key: self.named(key) == node, keys[start:])), "ram", 0)

    async def await_peer(self, query: AwaitQuery) -> Awaited:
        """Pass the query on, if it names a live agent of the mesh, and remember what that one holds."""
        member, reached = self._discovery.member(query.node), self._discovery.reach(query.node)
        if member is None or reached is None or not member.has_feature(HANDOVER_FEATURE):
            return Awaited()
        keys, timeout_s = unpack_keys(query.keys), max(query.wait_s + ANSWER_S, ASK_TIMEOUT_S)
        answer = await ask_peer(self._call, reached[0], query, Awaited, timeout_s) or Awaited()
        for key in (keys[index] for index in answer.held or () if index < len(keys)):
            self._named[key] = query.node, time.monotonic() + NAMED_S
            self._named.move_to_end(key)
        while len(self._named) > NAMED_CHUNKS_MAX:
            self._named.popitem(last=False)
        return answer

    def named(self, key: bytes) -> str | None:
        """The node that has answered `await_peer` with this chunk, however long ago: a request may wait in the
        engine's queue before its load begins."""
        return self._named[key][0] if key in self._named else None

    async def responds(self, node: str) -> bool:
        """Whether a named node answers within `PROBE_TIMEOUT_S`."""
        if (reached := self._discovery.reach(node)) is None:
            return False
        return await ask_peer(self._call, reached[0], AwaitQuery(node, b""), Awaited, PROBE_TIMEOUT_S) is not None

    def forget(self, node: str, key: bytes) -> bool:
        """See `ClusterMap.forget`."""
        self._named.pop(key, None)
        return node != OWN_DISK and self._own.forget(node, key)

    def damaged(self, node: str, key: bytes) -> None:
        """See `ClusterMap.damaged`."""
        if node != OWN_DISK:  # it has noticed that itself
            self._own.damaged(node, key)

    @property
    def is_short(self) -> bool:
        """Whether the agent's own map may lack entries because it is full."""
        return self._own.is_full

    def controllers(self, keys: Sequence[bytes]) -> list[str]:
        """The addresses of the controllers to ask about the chain `keys`: none if the own map is enough."""
        if not keys or not self.is_short or any(run.run_chunks == len(keys) for run in self._own.runs(keys)):
            return []
        found = [self._discovery.reach(one.name) for one in self._discovery.members() if one.role == "controller"]
        own = self._discovery.identity.address  # a controller that this agent has replaced may still count as alive
        return [reached[0] for reached in found if reached is not None and reached[0] != own]

    async def ask(self, keys: Sequence[bytes], controllers: Sequence[str], within_s: float) -> list[Run]:
        """The holders of the chain's front, as one of the controllers knows them; none if it does not answer."""
        address = random.choice(controllers)  # noqa: S311
        timeout_s = min(ASK_TIMEOUT_S, within_s) if within_s > 0 else 0.0  # NaN is not > 0
        answer = await ask_peer(self._call, address, LocateQuery(pack_keys(keys)), _Located, timeout_s)
        holders = answer.holders if answer is not None else []
        shared = [(one, one.run_chunks if one.shared_chunks is None else one.shared_chunks) for one in holders]
        return [Run(one.node, chunks, one.tier, 0, one.fast_chunks) for one, chunks in shared if chunks]

    @contextmanager
    def told(self, keys: Sequence[bytes], runs: Sequence[Run]) -> Iterator[None]:
        """Within the block, which must not wait, these nodes count as holders of the chain `keys`, too."""
        self._answers = {key: (runs, index) for index, key in enumerate(keys)} if runs else {}
        try:
            yield
        finally:
            self._answers = {}
