"""Deletes chunks on every node, and reports success only if every node confirms it. The steps, in order:

    roster    list the agents that any node knows of, whether online or not
    find      ask all nodes to resolve the selection: a label to its chunk keys, a served name to its models
    delete    delete on each node. Engines may store new matches, so find and delete repeat until nothing is found
    erase     erase the free ranges of all disks; the step `wait` polls until that is done
    forget    drop the label's key list, unless some node may still have its chunks. This also runs after each round,
              so that a prefix that other users store again does not count as the label's

A purge is complete only if the queried node knows at least one agent, that node and the agents all see the whole
cluster, and each agent has sent its roster and confirmed the last step. A node that fails, restarts or has an
unavailable disk at any step may still have matching chunks.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from kvmesh.discovery.limits import FEATURES
from kvmesh.discovery.view import ViewGap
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
"""The most delete rounds. If chunks still match after that, the purge reports that an engine keeps storing them."""
NAMES_SHOWN_MAX: Final = 20
SIMILAR_SHOWN_MAX: Final = 3
POLL_S: Final = 0.05
TOO_OLD: Final = "its kvmesh is too old to purge: upgrade it"
NO_LABELS: Final = "its kvmesh is too old to know the labels of chunks that it has fetched: upgrade it"
NOT_JOINED: Final = "it has reached none of its --join addresses: repeat the purge when it has"
SILENT: Final = "it does not respond: repeat the purge when `kvmesh nodes` shows it alive"


@dataclass(slots=True)
class NodePurge:
    """The result of a purge on one node."""

    name: str
    chunks: int = 0
    bytes: int = 0
    unattributed: int = 0
    """Chunks whose owner is unknown, so they may or may not match."""
    problem: str | None = None
    """Why the node may still have matching chunks."""
    shared: int = 0
    """How many of `chunks` have so many labels that any label may match."""


@dataclass(slots=True)
class Purge:
    """One purge. `ask` sends a query to a node of the cluster."""

    ask: Callable[[Any], dict[str, Any]]
    query: PurgeQuery
    nodes: list[NodePurge] = field(default_factory=list)
    given_up: set[str] = field(default_factory=set)
    doubts: dict[str, str] = field(default_factory=dict)
    """By node name: why the node's confirmation cannot be trusted, although the node takes part in the purge."""
    confirmed: set[str] = field(default_factory=set)
    epochs: dict[str, int] = field(default_factory=dict)

    def run(self, view: dict[str, Any], *, gone: Collection[str], dry_run: bool, timeout_s: float) -> dict[str, Any]:
        """Run the purge, and return the result of `ClusterClient.purge`. `view`: the result of its `nodes` method."""
        self._find_nodes(view, gone, dry_run=dry_run)
        ends_s = time.monotonic() + timeout_s

        if dry_run:
            self._round("count")
        else:
            self._delete_until_clean()
            self._erase(ends_s)
            self._note_late_joiners()
            if self.query.by in ("label", "all"):
                self._forget()

        has_own_matches = any(node.chunks > node.shared for node in self.nodes)
        similar = self._count_again() if dry_run or not has_own_matches else []
        return {
            "complete": bool(self.nodes) and all(map(self._is_clean, self.nodes)),
            "similar": similar,
            "chunks": sum(node.chunks for node in self.nodes),
            "bytes": sum(node.bytes for node in self.nodes),
            "nodes": msgspec.to_builtins(self.nodes),
        }

    # --- who takes part --------------------------------------------------------------------------------------------
    def _find_nodes(self, view: dict[str, Any], gone: Collection[str], *, dry_run: bool) -> None:
        """List the live agents, and those that are away and may have chunks."""
        members = view["nodes"]
        live = _live_agents(members)
        asked = [name for name, member in live.items() if _has_roster(member) and _has_roster(members[0])]
        known, gaps = self._read_rosters(members, asked)

        _declare_gone(gone, known, live, gaps.values())
        if gone and not dry_run:
            for name in asked:
                self.ask(RosterQuery(name, [known[gone_name] for gone_name in gone]))

        all_gone = {name for name, agent in known.items() if agent.is_gone}
        self.doubts |= {name: _gap_problem(gap) for name, gap in gaps.items() if not gap.is_closed_by(all_gone)}
        if self.query.by == "label":
            self._doubt_agents_without_labels(members, live)

        expected = {name: agent for name, agent in known.items() if name not in all_gone}
        self._list_nodes(view, live, expected)

    def _doubt_agents_without_labels(self, members: list[dict[str, Any]], live: dict[str, dict[str, Any]]) -> None:
        """In a cluster of mixed versions, an older agent may have fetched a chunk without its label."""
        if any(_has_roster(member) for member in members if member["role"] == "agent"):
            self.doubts |= {name: NO_LABELS for name, member in live.items() if not _has_roster(member)}

    def _list_nodes(
        self, view: dict[str, Any], live: dict[str, dict[str, Any]], expected: dict[str, KnownAgent]
    ) -> None:
        """Fill `self.nodes` with one entry per node, noting any problem that is known before the first step.

        `expected`: the known agents that have not been declared permanently gone.
        """
        states = {member["name"]: member["state"] for member in view["nodes"]}
        for name in sorted(live.keys() | expected.keys()):
            if name in live:
                problem = None if PURGE_FEATURE in live[name]["meta"] else TOO_OLD
            else:
                problem = _absence(expected[name], states.get(name))
            self.nodes.append(NodePurge(name, problem=problem))

        entry_node = view["nodes"][0]
        if entry_node["role"] != "agent":
            problem = _entry_problem(view, knows_agents=bool(self.nodes))
            if problem:
                self.nodes.append(NodePurge(entry_node["name"], problem=problem))

        self.given_up = {node.name for node in self.nodes if node.problem}
        for node in self.nodes:
            node.problem = node.problem or self.doubts.get(node.name)

    def _read_rosters(
        self, members: list[dict[str, Any]], asked: Collection[str]
    ) -> tuple[dict[str, KnownAgent], dict[str, ViewGap]]:
        """Collect and merge the rosters (lists of known agents) of the nodes `asked`.

        Returns the newest record of each agent, and a `ViewGap` for each node that does not see the whole cluster.
        """
        heard = [
            KnownAgent.of_member(member["name"], member["epoch"], member["state"], member["meta"])
            for member in members
            if member["role"] == "agent"
        ]

        gaps: dict[str, ViewGap] = {}
        for name in asked:
            document = self.ask(RosterQuery(name))
            answer = msgspec.convert(document, RosterAnswer)
            heard += answer.agents + answer.members
            if not document:
                self.doubts[name] = SILENT
            elif answer.view_gap is not None:
                gaps[name] = answer.view_gap
            elif answer.is_joining:
                self.doubts[name] = NOT_JOINED

        known: dict[str, KnownAgent] = {}
        for agent in heard:
            if agent.supersedes(known.get(agent.name)):
                known[agent.name] = agent
        return known, gaps

    def _note_late_joiners(self) -> None:
        live = _live_agents(self.ask(NodesQuery())["nodes"])
        for name in live.keys() - {node.name for node in self.nodes}:
            self.nodes.append(NodePurge(name, problem="it has joined meanwhile: repeat the purge"))

    def _is_clean(self, node: NodePurge) -> bool:
        return node.name in self.confirmed and not (node.problem or node.unattributed)

    # --- the steps -------------------------------------------------------------------------------------------------
    def _delete_until_clean(self) -> None:
        for _ in range(ROUNDS_MAX):
            busy = self._round("delete")
            if not busy or (self.query.by == "label" and not self._forget()):
                return

        for node in busy:
            node.problem = node.problem or "new chunks keep arriving: stop the requests that store them"

    def _count_again(self) -> list[str]:
        """Run the count step on all nodes. Returns names similar to the selected one, in case it is misspelt."""
        answers = {node.name: self._step(node, "count") for node in self.nodes}
        self.confirmed.update(name for name, answer in answers.items() if answer.epoch)

        similar = dict.fromkeys(name for answer in answers.values() for name in answer.similar)
        return list(similar)[:SIMILAR_SHOWN_MAX]

    def _forget(self) -> bool:
        """Make all nodes drop the keys of the label, unless a node has a problem. Returns True on success."""
        for node in self.nodes:
            if not self._has_problem():
                self._step(node, "forget")
        return not self._has_problem()

    def _has_problem(self) -> bool:
        return any(node.problem for node in self.nodes)

    def _round(self, step: str) -> list[NodePurge]:
        """Count or delete on each node. Returns the nodes that had matches."""
        selections = list(self._selections())
        busy = []
        for node in self.nodes:
            chunks_before = node.chunks
            node.unattributed = 0
            for fields in selections:
                self._repeat_while_busy(node, step, fields)

            if node.chunks > chunks_before:
                busy.append(node)
        return busy

    def _repeat_while_busy(self, node: NodePurge, step: str, fields: dict[str, Any]) -> None:
        while True:
            answer = self._step(node, step, **fields)
            node.chunks += answer.chunks
            node.bytes += answer.size_bytes
            node.shared += answer.shared
            if not answer.is_busy:
                node.unattributed += answer.unattributed
                return

    def _selections(self) -> Iterator[dict[str, Any]]:
        """The fields of the queries that together select all matching chunks."""
        if self.query.by == "model":
            yield {"served": self._served_models()}
        elif self.query.by == "label":
            labelled = self._keys(self.query.value)
            unknown = [key for key in self._keys("") if key not in labelled]
            for value, keys in ((self.query.value, list(labelled)), ("", unknown)):
                for start in range(0, len(keys), CHAIN_CHUNKS_MAX):
                    yield {"value": value, "keys": pack_keys(keys[start : start + CHAIN_CHUNKS_MAX])}
        else:
            yield {}

    def _served_models(self) -> list[tuple[str, str, str]]:
        """The served name, model and revision of all models. Raises `CallerError` if no node knows the purged one."""
        answers = [self._step(node, "find") for node in self.nodes]
        served = sorted({model for answer in answers for model in answer.served})
        names = sorted({name for name, _, _ in served}.union(*(answer.models for answer in answers)))

        if self.query.value not in names and not self._has_problem():
            known = ", ".join(map(repr, names[:NAMES_SHOWN_MAX])) or "none"
            raise CallerError(f"no node knows the model {self.query.value!r}; they know {known}")
        return served

    def _keys(self, label: str) -> dict[bytes, None]:
        """Collect the chunk keys with this label from all nodes.

        Each node is asked twice, because a chunk may move to a node that was already asked, and be evicted from its
        source. The order in which the nodes list the keys is preserved, so that their disks erase adjacent ranges.
        """
        keys: dict[bytes, None] = {}
        for node in self.nodes * 2:
            offset = 0
            while page := unpack_keys(self._step(node, "find", value=label, offset=offset).keys):
                keys.update(dict.fromkeys(page))
                offset += len(page)
        return keys

    def _erase(self, ends_s: float) -> None:
        """Start the erasure on all nodes, then wait for each."""
        started = [(node, self._step(node, "erase")) for node in self.nodes]
        for node, answer in started:
            while answer.is_busy and time.monotonic() < ends_s:
                time.sleep(POLL_S)
                answer = self._step(node, "wait")
            if answer.is_busy:
                node.problem = "its disks are still being erased: repeat the purge, with a longer --timeout"
            elif answer.epoch:
                self.confirmed.add(node.name)

    def _step(self, node: NodePurge, step: str, **fields: Any) -> PurgeAnswer:
        """Send one step to a node, and note its problems. A node with an unavailable disk still takes part."""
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
    agents = (member for member in members if member["role"] == "agent")
    return {agent["name"]: agent for agent in agents if agent["state"] in ("alive", "suspect")}


def _declare_gone(
    gone: Collection[str], known: dict[str, KnownAgent], live: Collection[str], gaps: Collection[ViewGap]
) -> None:
    """Mark the nodes of ``--gone`` in `known`. Raises `CallerError` for one that is alive or unknown."""
    awaited = {name for gap in gaps for name in gap.absent or ()}
    for name in gone:
        if name in live:
            raise CallerError(f"--gone {name}: that node is alive")
        if name not in known and name not in awaited:
            raise CallerError(f"--gone {name}: no node knows it")

        agent = known.get(name) or KnownAgent(name, epoch=0, has_disks=False)
        known[name] = msgspec.structs.replace(agent, is_gone=True)


def _gap_problem(gap: ViewGap) -> str:
    if not gap.absent:
        return gap.reason
    flags = " ".join(f"--gone {name}" for name in gap.absent[:NAMES_SHOWN_MAX])
    return f"{gap.reason}, and repeat the purge; if they are gone for good, add {flags}"


def _entry_problem(view: dict[str, Any], *, knows_agents: bool) -> str | None:
    """Why the membership view of the queried controller or router cannot be trusted; None if it can."""
    if view.get("view_gap"):
        return str(view["view_gap"])
    if view.get("joining"):
        return NOT_JOINED
    return None if knows_agents else "it knows no agent"


def _has_roster(member: dict[str, Any]) -> bool:
    return LABELS_FEATURE in member["meta"].get(FEATURES, "").split(",")


def _absence(agent: KnownAgent, state: str | None) -> str:
    """The error message for an offline agent. `state`: its membership state on the queried node; None if unknown."""
    what = "come back with its disks" if agent.has_disks else "still run behind a network fault"
    wiped = " and its disks are wiped" if agent.has_disks else ""
    status = f"has {state}" if state else "is away"
    return (
        f"it {status}, and may {what}: repeat the purge when it is back, or with "
        f"--gone {agent.name} if it is gone for good{wiped}"
    )
