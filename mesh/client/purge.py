"""Deletes chunks on every node, and says only what it knows.

    roster    the agents that any node knows of, present or not
    find      what any node knows: the chunks of a label, the models behind a name
    delete    on each node. Engines may store matches meanwhile, so both steps repeat until a round finds nothing
    erase     the free ranges of all disks; then `wait` until that is done
    forget    the label's keys, unless some node may still have chunks of it. Also after each round: a prefix that
              others store anew is theirs

A purge is complete only on evidence: the node that was asked has joined and knows agents, and each has given its roster
and confirmed the last step. A node that fails, restarts or misses a disk at any step may still have matches.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from kvmesh.discovery.limits import FEATURES
from kvmesh.protocol.blobs import pack_keys, unpack_keys
from kvmesh.protocol.queries import (
    LABELS_FEATURE,
    PURGE_FEATURE,
    KnownAgent,
    NodesQuery,
    PurgeAnswer,
    PurgeQuery,
    RosterAnswer,
    RosterQuery,
)
from kvmesh.transport.errors import CallerError
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

ROUNDS_MAX: Final = 10
"""If chunks still match after these, an engine keeps storing them."""
NAMES_SHOWN_MAX: Final = 20
POLL_S: Final = 0.05
TOO_OLD: Final = "its kvmesh is too old to purge: upgrade it"
NO_LABELS: Final = "its kvmesh is too old to know the labels of chunks that it has fetched: upgrade it"
NOT_JOINED: Final = "it has reached none of its --join addresses: repeat the purge when it has"
SILENT: Final = "it does not respond: repeat the purge when `kvmesh nodes` shows it alive"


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
    shared: int = 0
    """Those of `chunks` that have so many labels that any may match."""


@dataclass(slots=True)
class Purge:
    """One purge. `ask` sends a query to a node of the cluster."""

    ask: Callable[[Any], dict[str, Any]]
    query: PurgeQuery
    nodes: list[NodePurge] = field(default_factory=list)
    given_up: set[str] = field(default_factory=set)
    doubts: dict[str, str] = field(default_factory=dict)
    """By node that takes part: why that proves nothing."""
    confirmed: set[str] = field(default_factory=set)
    epochs: dict[str, int] = field(default_factory=dict)

    def run(self, view: dict[str, Any], *, gone: Collection[str], dry_run: bool, timeout_s: float) -> dict[str, Any]:
        """The document of `ClusterClient.purge`. `view`: that of *nodes*."""
        members = view["nodes"]
        self.nodes = sorted(self._roster(members, gone, dry_run=dry_run), key=lambda node: node.name)
        if members[0]["role"] != "agent" and (view.get("joining") or not self.nodes):
            self.nodes.append(
                NodePurge(members[0]["name"], problem=NOT_JOINED if view.get("joining") else "it knows no agent")
            )
        self.given_up = {node.name for node in self.nodes if node.problem}
        for node in self.nodes:
            node.problem = node.problem or self.doubts.get(node.name)
        ends_s = time.monotonic() + timeout_s
        for _ in range(ROUNDS_MAX):
            if not (busy := self._round("count" if dry_run else "delete")) or dry_run:
                break
            if self.query.by == "label" and not self._forget():
                break
        else:
            for node in busy:
                node.problem = node.problem or "new chunks keep arriving: stop the requests that store them"
        if not dry_run:
            self._erase(ends_s)
            late = _live_agents(self.ask(NodesQuery())["nodes"]).keys() - {node.name for node in self.nodes}
            self.nodes += [NodePurge(name, problem="it has joined meanwhile: repeat the purge") for name in late]
            if self.query.by in ("label", "all"):
                self._forget()
        similar = self._count_again() if dry_run or all(node.chunks == node.shared for node in self.nodes) else []
        clean = [node for node in self.nodes if node.name in self.confirmed and not (node.problem or node.unattributed)]
        return {
            "complete": 0 < len(clean) == len(self.nodes),
            "similar": similar,
            "chunks": sum(node.chunks for node in self.nodes),
            "bytes": sum(node.bytes for node in self.nodes),
            "nodes": msgspec.to_builtins(self.nodes),
        }

    def _count_again(self) -> list[str]:
        """Similar names, in case the selection is misspelt."""
        answers = {node.name: self._step(node, "count") for node in self.nodes}
        self.confirmed.update(name for name, answer in answers.items() if answer.epoch)
        return [*dict.fromkeys(name for answer in answers.values() for name in answer.similar)][:3]

    def _roster(self, members: list[dict[str, Any]], gone: Collection[str], *, dry_run: bool) -> list[NodePurge]:
        """The live agents, and those that are away and may have chunks."""
        live, states = _live_agents(members), {one["name"]: one["state"] for one in members}
        asked = [name for name, one in live.items() if _has_roster(one) and _has_roster(members[0])]
        agents = [one for one in members if one["role"] == "agent"]
        heard = [KnownAgent.of_member(one["name"], one["epoch"], one["state"], one["meta"]) for one in agents]
        for name in asked:
            answer = msgspec.convert(document := self.ask(RosterQuery(name)), RosterAnswer)
            heard += answer.agents + answer.members
            if answer.is_joining or not document:
                self.doubts[name] = NOT_JOINED if document else SILENT
        if self.query.by == "label" and any(map(_has_roster, agents)):
            self.doubts |= {name: NO_LABELS for name, one in live.items() if not _has_roster(one)}
        known: dict[str, KnownAgent] = {}
        for agent in heard:
            if agent.supersedes(known.get(agent.name)):
                known[agent.name] = agent
        for name in gone:
            if name in live or name not in known:
                raise CallerError(f"{name!r} cannot be gone: {'it is alive' if name in live else 'no node knows it'}")
            known[name] = msgspec.structs.replace(known[name], is_gone=True)
        for name in asked if gone and not dry_run else ():
            self.ask(RosterQuery(name, [known[one] for one in gone]))
        away = [one for one in known.values() if not one.is_gone and one.name not in live]
        return [
            *(NodePurge(name, problem=None if PURGE_FEATURE in one["meta"] else TOO_OLD) for name, one in live.items()),
            *(NodePurge(one.name, problem=_absence(one, states.get(one.name))) for one in away),
        ]

    def _forget(self) -> bool:
        """Returns whether it could."""
        for node in self.nodes:
            if not any(one.problem for one in self.nodes):
                self._step(node, "forget")
        return not any(node.problem for node in self.nodes)

    def _round(self, step: str) -> list[NodePurge]:
        """Returns the nodes that had matches."""
        selections, busy = list(self._selections()), []
        for node in self.nodes:
            before, node.unattributed = node.chunks, 0
            for fields in selections:
                while True:
                    answer = self._step(node, step, **fields)
                    node.chunks, node.bytes = node.chunks + answer.chunks, node.bytes + answer.size_bytes
                    node.shared += answer.shared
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
        """Each node is asked twice: a chunk may move to one that was asked before, and be evicted from its source."""
        keys: set[bytes] = set()
        for node in self.nodes * 2:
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
                node.problem = "its disks are still being erased: repeat the purge, with a longer --timeout"
            elif answer.epoch:
                self.confirmed.add(node.name)

    def _step(self, node: NodePurge, step: str, **fields: Any) -> PurgeAnswer:
        """A node that misses a disk goes on with the others."""
        if node.name in self.given_up:
            return PurgeAnswer()
        document = self.ask(msgspec.structs.replace(self.query, node=node.name, step=step, **fields))
        answer = msgspec.convert(document, PurgeAnswer)
        if not document:
            node.problem = SILENT
            self.given_up.add(node.name)
        elif self.epochs.setdefault(node.name, answer.epoch) != answer.epoch:
            node.problem = "it has restarted meanwhile: repeat the purge"
        elif answer.away:
            node.problem = f"{', '.join(sorted(set(answer.away)))} cannot be reached: see `kvmesh doctor` there"
        return answer


def _live_agents(members: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    return {one["name"]: one for one in members if one["role"] == "agent" and one["state"] in ("alive", "suspect")}


def _has_roster(member: dict[str, Any]) -> bool:
    return LABELS_FEATURE in member["meta"].get(FEATURES, "").split(",")


def _absence(agent: KnownAgent, state: str | None) -> str:
    """`state`: as the node that was asked first sees it, if at all."""
    what = "come back with its disks" if agent.has_disks else "still run behind a network fault"
    wiped = " and its disks are wiped" * agent.has_disks
    return (
        f"it {f'has {state}' if state else 'is away'}, and may {what}: repeat the purge when it is back, or with "
        f"--gone {agent.name} if it is gone for good{wiped}"
    )
