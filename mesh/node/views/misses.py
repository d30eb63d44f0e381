"""Finds the miss reason of each chunk that a get did not deliver. Consecutive chunks with one reason are grouped.

The first missing chunk's reason is how its fetch ended. If there was no node to fetch it from, the cluster index says
how its last copy was lost. Later chunks that some node holds get the same reason, because they are useless without the
first. Chunks that nobody holds have a reason of their own. If a chunk was never stored, no later one was, and the
search ends.

Runs on the event loop, once for each get that did not deliver all its chunks.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.journal.departures import DepartureCause
from kvmesh.keys.descriptions import describe, description_fields, differing_fields, mismatch_notes, stage_of
from kvmesh.keys.namespace import Namespace
from kvmesh.node.zones import Zones
from kvmesh.protocol.reasons import Reason
from kvmesh.protocol.responses.explain import MissedChunks

SPACES_FRESH_S: Final = 1.0
"""How long the table of held namespaces is cached, since each new prompt needs it."""

_fields = functools.lru_cache(4096)(description_fields)
"""Each weight update compares its namespaces with those of all earlier ones that are still cached."""

_REASONS = {
    DepartureCause.EVICTED: Reason.EVICTED,
    DepartureCause.WITH_NODE: Reason.HOLDER_GONE,
    DepartureCause.DAMAGED: Reason.DAMAGED,
}


class Miss(msgspec.Struct):
    """Consecutive chunks that are missing for one reason."""

    reason: Reason
    chunks: int = 1
    node: str | None = None
    """The last node that had them, if it is known."""
    at: float | None = None
    """When that node lost the chunks."""
    differs: dict[str, Any] = {}
    """The namespace fields that differ on peers, each with the peers' value."""
    distance_bytes: int | None = None
    """For evicted chunks: how many bytes the cluster has evicted since the first of them went. None if unknown."""

    def document(self, now: float) -> MissedChunks:
        """The miss as JSON."""
        return {
            "reason": self.reason.value,
            "chunks": self.chunks,
            "node": self.node,
            "age_s": None if self.at is None else round(max(0.0, now - self.at), 1),
            "differs": self.differs,
        }


class MissReasons:
    """Finds miss reasons in this process's cluster index."""

    def __init__(
        self,
        discovery: Discovery,
        named: Callable[[bytes], str | None] | None = None,
        base_of: Callable[[bytes], bytes] = lambda space_id: space_id,
    ) -> None:
        """`named`: returns the source node of a handed-over chunk, which the index may lack (`Directory.named`).
        `base_of`: maps a namespace id to the id of the same namespace without its salt."""
        self._base_of = base_of
        self._named = named or (lambda _key: None)
        self._discovery = discovery
        self._map = discovery.map
        self._zones = Zones(discovery)
        self._spaces: list[dict[str, Any]] = []
        """The fields of the held namespaces, without salts."""
        self._spaces_until_s = 0.0
        """When `_spaces` must be rebuilt."""

    def find(
        self, keys: Sequence[bytes], start: int, reason: Reason | None, space_id: bytes, description: bytes = b""
    ) -> list[Miss]:
        """The miss reasons of ``keys[start:]``.

        `reason`: why the first of these chunks was not delivered; None if no chunk is missing.
        `description`: the namespace's description, used if it is not in this node's journal.
        """
        if reason is None:
            return []

        losses = self._losses(keys, start)
        first = self._first(keys[start], reason, losses[start])
        if first is None:
            differs = {} if start else self._differing(space_id, description)
            never_stored = Reason.OTHER_NAMESPACE if differs else Reason.ABSENT
            return [Miss(never_stored, len(keys) - start, differs=differs)]

        misses = [msgspec.structs.replace(first)]
        lost_at = [first.at]
        """For each of `misses`, when the first of its chunks was lost."""
        index = start + 1
        while index < len(keys):
            held = max((run.run_chunks for run in self._map.runs(keys, index)), default=0)
            miss = first if held else losses[index]
            if miss is None and self._named(keys[index]):
                miss = first
            chunks = held or 1
            if miss is None:
                miss = Miss(Reason.ABSENT)
                chunks = len(keys) - index

            if (miss.reason, miss.node) == (misses[-1].reason, misses[-1].node):
                misses[-1].chunks += chunks
                lost_at[-1] = _earlier(lost_at[-1], miss.at)
            else:
                misses.append(msgspec.structs.replace(miss, chunks=chunks))
                lost_at.append(miss.at)
            index += chunks

        for miss, at in zip(misses, lost_at, strict=True):
            if miss.reason is Reason.EVICTED and at is not None:
                miss.distance_bytes = self._map.evicted_bytes_since(at)
        return misses

    def notes(self, space: Namespace) -> list[str]:
        """Warnings about the fields in which `space` differs from the most similar namespace of its model on peers.

        Empty if a peer has a matching one. Namespaces that differ by design do not count: this node's other kinds of
        layers, and the variants of `_is_variant`.
        """
        mine = describe(space)
        journal = self._discovery.journal

        candidates = []
        for base_id, text in self._map.described().items():
            theirs = _fields(text)
            if theirs.get("revision") != mine["revision"] and _is_variant(mine, theirs):
                continue
            if theirs | {"shard": None} == mine | {"shard": None}:
                return []
            differs = differing_fields(mine, theirs)
            is_own = journal is not None and bool(journal.descriptions.get(base_id))
            if differs and not is_own and not _is_variant(mine, theirs):
                candidates.append((len(differs), text))
        return mismatch_notes(space, [min(candidates)[1]]) if candidates else []

    def _first(self, key: bytes, reason: Reason, departed: Miss | None) -> Miss | None:
        """The `Miss` for the first missing chunk, whose loss is `departed`; None if this node has no record of it."""
        if reason is not Reason.ABSENT:
            if departed is not None and departed.reason is reason:
                return departed
            return Miss(reason)

        holders = [run.node for run in self._map.runs([key], exclude={self._discovery.identity.name})]
        if not holders:
            return departed

        sources = [name for name in holders if self._zones.is_source(name)]
        if not sources:
            return Miss(Reason.OTHER_ZONE, node=min(holders))
        if any(self._discovery.reach(name) for name in sources):
            return Miss(Reason.NO_ROOM)  # a holder is reachable, but this node has too many fetches running
        return Miss(Reason.HOLDER_GONE, node=sources[0])

    def _losses(self, keys: Sequence[bytes], start: int) -> list[Miss | None]:
        """How the last copy of each chunk from `start` on was lost.

        The index forgets single records, most of them within minutes in a busy cluster. But a chunk's record proves
        that its whole prefix was stored, so a chunk without a record takes that of the next one that has one.
        """
        losses: list[Miss | None] = [None] * len(keys)
        loss = None
        for index in reversed(range(start, len(keys))):
            if last := self._map.departure(keys[index]):
                loss = Miss(_REASONS[last.how], node=last.node, at=last.at)
            losses[index] = loss
        return losses

    def _is_on_peer(self, base_id: bytes) -> bool:
        return bool(self._map.chunks_by_node(base_id).keys() - {self._discovery.identity.name})

    def _differing(self, space_id: bytes, description: bytes) -> dict[str, Any]:
        """The fields that differ from the most similar known namespace, if no peer holds a chunk of this one."""
        now = time.monotonic()
        base = self._base_of(space_id)
        if self._is_on_peer(base):
            return {}

        if now >= self._spaces_until_s:
            self._spaces_until_s = now + SPACES_FRESH_S
            self._spaces = [
                _fields(text) for base_id, text in self._map.described().items() if self._is_on_peer(base_id)
            ]

        journal = self._discovery.journal
        if journal:
            description = journal.descriptions.get(base) or description
        fields = description_fields(description)
        differences = [differing_fields(fields, theirs) for theirs in self._spaces]
        return min(filter(None, differences), key=len, default={})


def _earlier(at: float | None, other: float | None) -> float | None:
    return None if at is None or other is None else min(at, other)


def _is_variant(mine: dict[str, Any], theirs: dict[str, Any]) -> bool:
    """Whether two namespaces are for different stages of a pipeline, or for a LoRA adapter or an update of the same
    weights, which add a suffix to the revision."""
    revisions = {str(fields.get("revision")) for fields in (mine, theirs)}
    if len(revisions) == 2 and len({revision.partition(" ")[0] for revision in revisions}) == 1:
        return True
    return stage_of(str(mine.get("layout"))) != stage_of(str(theirs.get("layout")))
