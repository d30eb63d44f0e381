"""The holders of chunks, for an agent whose map has no room for all entries. A controller knows what is missing there.

A get first uses the agent's own map. A controller is asked only if the map is full and does not have the whole chain.
It is asked once, and its answer serves this get alone. Without a controller, or if it does not answer in time, the rest
of the chain is a miss.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Annotated, Final

import msgspec

from kvmesh.discovery import Discovery, Run
from kvmesh.disk import OWN_DISK
from kvmesh.disk.tier import DiskTier
from kvmesh.protocol.messages import pack_keys
from kvmesh.protocol.queries import Call, LocateQuery, ask_peer

ASK_TIMEOUT_S: Final = 0.5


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

    def runs(self, keys: Sequence[bytes], start: int = 0, *, exclude: Collection[str] = ()) -> list[Run]:
        """See `ClusterMap.runs`."""
        found = self._own.runs(keys, start, exclude=exclude)
        if self._disk.disks and OWN_DISK not in exclude and (chunks := self._disk.prefix_length(keys, start)):
            found.append(Run(OWN_DISK, chunks, "disk", 0))
        answer = self._answers.get(keys[start]) if self._answers and start < len(keys) else None
        if answer is None:
            return found
        (told, index), left = answer, len(keys) - start
        longest = {run.node: run for run in found}
        for run in told:
            chunks = min(run.run_chunks - index, left)
            if run.node not in exclude and chunks > (longest[run.node].run_chunks if run.node in longest else 0):
                longest[run.node] = Run(run.node, chunks, run.tier, 0, min(max(run.fast_chunks - index, 0), chunks))
        return list(longest.values())

    def forget(self, node: str, key: bytes) -> bool:
        """See `ClusterMap.forget`."""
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
        return [reached[0] for reached in found if reached is not None]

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
