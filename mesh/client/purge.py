"""Deletes chunks on every node, and says only what it knows.

    find      what any node knows: the chunks of a label, the models behind a name
    delete    on each node. Meanwhile a node may fetch from one whose turn has not come, so both steps repeat until a
              round finds nothing
    erase     the free ranges of all disks; then `wait` until that is done
    forget    the label, unless some node may still have chunks of it

A node that fails, restarts or misses a disk at any step may still have matches.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from kvmesh.protocol.blobs import pack_keys, unpack_keys
from kvmesh.protocol.queries import PURGE_FEATURE, PurgeAnswer, PurgeQuery
from kvmesh.transport.errors import CallerError
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

ROUNDS_MAX: Final = 10
"""If chunks still match after these, an engine keeps storing them."""
NAMES_SHOWN_MAX: Final = 20
POLL_S: Final = 0.05


@dataclass(slots=True)
class NodePurge:
    """What happened on one node."""

    name: str
    chunks: int = 0
    bytes: int = 0
    unattributed: int = 0
    """Chunks that may or may not be meant."""
    problem: str | None = None
    """Why it may still have chunks that are meant."""


@dataclass(slots=True)
class Purge:
    """One purge. `ask` sends a query to a node of the cluster."""

    ask: Callable[[Any], dict[str, Any]]
    query: PurgeQuery
    nodes: list[NodePurge] = field(default_factory=list)
    given_up: set[str] = field(default_factory=set)
    epochs: dict[str, int] = field(default_factory=dict)

    def run(self, members: list[dict[str, Any]], *, dry_run: bool, timeout_s: float) -> dict[str, Any]:
        """The document of `ClusterClient.purge`."""
        self.nodes = [NodePurge(one["name"], problem=_problem(one)) for one in members if one["role"] == "agent"]
        self.nodes.sort(key=lambda node: node.name)
        self.given_up = {node.name for node in self.nodes if node.problem}
        ends_s = time.monotonic() + timeout_s
        for _ in range(ROUNDS_MAX):
            if not (busy := self._round("count" if dry_run else "delete")) or dry_run:
                break
        else:
            for node in busy:
                node.problem = node.problem or "new chunks keep arriving: stop the requests that store them"
        if not dry_run:
            self._erase(ends_s)
            is_done = self.query.by in ("label", "all") and not any(node.problem for node in self.nodes)
            for node in self.nodes if is_done else ():
                self._step(node, "forget")
        return {
            "complete": not any(node.problem or node.unattributed for node in self.nodes),
            "chunks": sum(node.chunks for node in self.nodes),
            "bytes": sum(node.bytes for node in self.nodes),
            "nodes": msgspec.to_builtins(self.nodes),
        }

    def _round(self, step: str) -> list[NodePurge]:
        """Returns the nodes that had matches."""
        selections, busy = list(self._selections()), []
        for node in self.nodes:
            before, node.unattributed = node.chunks, 0
            for fields in selections:
                while True:
                    answer = self._step(node, step, **fields)
                    node.chunks, node.bytes = node.chunks + answer.chunks, node.bytes + answer.size_bytes
                    if not answer.is_busy:
                        break
                node.unattributed += answer.unattributed
            busy += [node] * (node.chunks > before)
        return busy

    def _selections(self) -> Iterator[dict[str, Any]]:
        """The fields of the queries that together select all that is meant."""
        if self.query.by == "model":
            found = [self._step(node, "find") for node in self.nodes]
            served = sorted({each for one in found for each in one.served})
            names = sorted({name for name, _, _ in served}.union(*(one.models for one in found)))
            if self.query.value not in names and not any(node.problem for node in self.nodes):
                known = ", ".join(map(repr, names[:NAMES_SHOWN_MAX])) or "none"
                raise CallerError(f"no node knows the model {self.query.value!r}; they know {known}")
            yield {"served": served}
        elif self.query.by == "label":
            keys = self._keys(self.query.value)
            for value, listed in ((self.query.value, list(keys)), ("", list(self._keys("") - keys))):
                for start in range(0, len(listed), CHAIN_CHUNKS_MAX):
                    yield {"value": value, "keys": pack_keys(listed[start : start + CHAIN_CHUNKS_MAX])}
        else:
            yield {}

    def _keys(self, label: str) -> set[bytes]:
        keys: set[bytes] = set()
        for node in self.nodes:
            offset = 0
            while page := unpack_keys(self._step(node, "find", value=label, offset=offset).keys):
                keys.update(page)
                offset += len(page)
        return keys

    def _erase(self, ends_s: float) -> None:
        """On all nodes at once."""
        for node, answer in [(node, self._step(node, "erase")) for node in self.nodes]:
            while answer.is_busy and time.monotonic() < ends_s:
                time.sleep(POLL_S)
                answer = self._step(node, "wait")
            if answer.is_busy:
                node.problem = "its disks are still being erased"

    def _step(self, node: NodePurge, step: str, **fields: Any) -> PurgeAnswer:
        """A node that misses a disk goes on with the others."""
        if node.name in self.given_up:
            return PurgeAnswer()
        document = self.ask(msgspec.structs.replace(self.query, node=node.name, step=step, **fields))
        answer = msgspec.convert(document, PurgeAnswer)
        if not document:
            node.problem = "it does not respond"
            self.given_up.add(node.name)
        elif self.epochs.setdefault(node.name, answer.epoch) != answer.epoch:
            node.problem = "it has restarted meanwhile"
        elif answer.away:
            node.problem = f"{', '.join(sorted(set(answer.away)))} cannot be reached: see `kvmesh doctor` there"
        return answer


def _problem(member: dict[str, Any]) -> str | None:
    if member["state"] in ("failed", "left"):
        return f"it has {member['state']}, and may come back with its disks"
    return None if PURGE_FEATURE in member["meta"] else "its kvmesh is too old to purge: upgrade it"
