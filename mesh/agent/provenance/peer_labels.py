"""Propagates labels between nodes, so that each copy of a chunk has them.

A fetch requests the labels in parallel with the bytes, and never waits for them. A chunk that arrives first is
`PENDING` until its labels do, and `UNKNOWN` if they never do. A label added later is sent to the chunk's other holders.

No request waits for a drain or a spill. So those get their labels first, and a holder that then deletes a chunk, or
exits, leaves no copy with unknown labels behind.

Runs on the agent's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Container, Sequence
from typing import Any, Final

from kvmesh.agent.store.retention import RetentionTable
from kvmesh.base.tasks import spawn
from kvmesh.discovery.driver import Discovery
from kvmesh.keys.label_sets import PENDING, UNKNOWN, LabelSet, pack_labels, unpack_labels
from kvmesh.protocol.blobs import pack_keys, unpack_keys
from kvmesh.protocol.queries.calls import Call, ask_peer
from kvmesh.protocol.queries.purges import LabelsAnswer, LabelsQuery

ANSWER_S: Final = 1.0
PAUSES_S: Final = (0.0, 0.05, 0.5)
"""The backoff before each retry of a label query. Retries are needed because a relay reports a chunk's labels only once
it has received them itself."""


class PeerLabels:
    """Exchanges the labels of the chunks in `retention` with peers."""

    def __init__(self, retention: RetentionTable, discovery: Discovery, call: Call) -> None:
        self._holds = retention.holds
        self._table = retention.labels
        self._discovery = discovery
        self._call = call
        self._tasks: set[asyncio.Task[Any]] = set()
        self._ahead: dict[tuple[str, bytes], LabelSet] = {}
        """The labels that `asking_first` has got, by holder and key."""

    @contextlib.asynccontextmanager
    async def asking_first(self, node: str, keys: Sequence[bytes]) -> AsyncIterator[Container[bytes]]:
        """Get the labels of chunks that the block fetches from `node`. Yields the keys whose labels it has sent."""
        known = await self._ask(node, keys) if keys else {}
        self._ahead.update(((node, key), labels) for key, labels in known.items())
        try:
            yield known
        finally:
            for key in known:
                self._ahead.pop((node, key), None)

    def reading(self, node: str, keys: Sequence[bytes]) -> Callable[[bytes], None]:
        """Start querying the labels of chunks that are being fetched from `node`. Returns a callback, to be called with
        each chunk's key when that chunk is committed."""
        if not all((node, key) in self._ahead for key in keys):
            return self._query_beside_read(node, keys)

        known = {key: self._ahead[node, key] for key in keys}

        def committed(key: bytes) -> None:
            self._table.add([key], known[key])

        return committed

    def _query_beside_read(self, node: str, keys: Sequence[bytes]) -> Callable[[bytes], None]:
        first_query = spawn(self._ask(node, keys), self._tasks)
        waiting: list[bytes] = []

        def settle(known: dict[bytes, LabelSet]) -> None:
            for key in filter(known.__contains__, waiting):
                self._table.add([key], known[key], without=PENDING)
            waiting[:] = [key for key in waiting if key not in known]

        async def wait() -> None:
            try:
                settle(await first_query)
                for pause_s in PAUSES_S:
                    if waiting:
                        await asyncio.sleep(pause_s)
                        settle(await self._ask(node, list(waiting)))
            finally:
                # Also on cancellation: nothing else would end `PENDING`, and a purge must know that labels are missing.
                settle(dict.fromkeys(waiting, UNKNOWN))

        def committed(key: bytes) -> None:
            if first_query.done() and not first_query.cancelled():
                known = first_query.result()
                if key in known:
                    if known[key]:
                        self._table.add([key], known[key])
                    return

            self._table.add([key], PENDING)
            # One task asks for all chunks of the read that wait.
            if not waiting:
                spawn(wait(), self._tasks)
            waiting.append(key)

        return committed

    def tell(self, keys: Sequence[bytes], labels: LabelSet) -> None:
        """Send labels to the other holders of these chunks."""
        by_node: defaultdict[str, list[bytes]] = defaultdict(list)
        for key in keys:
            for node in self._discovery.map.holders(key):
                by_node[node].append(key)
        by_node.pop(self._discovery.identity.name, None)

        for node, held_keys in by_node.items():
            spawn(self._ask(node, held_keys, pack_labels(labels)), self._tasks)

    def is_held(self, key: bytes) -> bool:
        """Whether the cluster index shows a holder of the chunk."""
        return bool(self._discovery.map.holders(key))

    def answer(self, query: LabelsQuery) -> LabelsAnswer:
        """Handle a peer's query: add the labels that it sends, or else report those of its keys."""
        keys = unpack_keys(query.keys)
        if query.added:
            self._table.add(keys, unpack_labels(query.added))
            return LabelsAnswer()

        indexes_by_set: defaultdict[LabelSet, list[int]] = defaultdict(list)
        for index, key in enumerate(keys):
            labels = self._table.sets.get(key, 0)
            if self._holds(key) and not labels & PENDING:
                indexes_by_set[labels].append(index)
        return LabelsAnswer([(pack_labels(labels), indexes) for labels, indexes in indexes_by_set.items()])

    async def settle(self) -> None:
        """Wait for the label queries in flight: then no chunk that had already arrived is `PENDING`, and the labels
        added so far have been sent to peers."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def close(self) -> None:
        """Cancel the label queries in flight."""
        for task in self._tasks:
            task.cancel()
        await self.settle()

    async def _ask(self, node: str, keys: Sequence[bytes], added: bytes = b"") -> dict[bytes, LabelSet]:
        member = self._discovery.member(node)
        if member is None:
            return dict.fromkeys(keys, UNKNOWN)

        query = LabelsQuery(pack_keys(keys), added)
        answer = await ask_peer(self._call, member.address, query, LabelsAnswer, ANSWER_S)
        if answer is None:
            return {}

        sets = [(unpack_labels(packed), indexes) for packed, indexes in answer.sets]
        return {keys[index]: labels for labels, indexes in sets for index in indexes if 0 <= index < len(keys)}
