"""Leads a purge on the node that a client has asked, which goes on if the client leaves. Runs on the event loop.

Each step runs on all nodes at once, and ends on all before the next begins:

    census    list the disks and memories that any live node knows of
    find      resolve the selection: a label or salt to chunk keys, a served name to its models
    list      tell each agent those keys, since its copies may lack the label
    census    give each node the tombstone
    wait      until each agent has erased its matches, and for a while until its engines have followed
    census    again, for the nodes that have joined meanwhile
    count     what each agent has deleted, and what it could not attribute or reach
    forget    drop a label's keys. If a disk was absent, the agents keep them for the next purge of that label
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.errors import CallerError
from kvmesh.base.tasks import spawn
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.membership import Member
from kvmesh.node.purges.census import NAMES_SHOWN_MAX, Census, census_of, live_members
from kvmesh.node.purges.log import tombstone_of
from kvmesh.node.purges.replication import LogReplication
from kvmesh.protocol.blobs import pack_keys, unpack_keys
from kvmesh.protocol.queries.calls import Call, ask_peer
from kvmesh.protocol.queries.purge_log import Custody, LogEntry, PurgeLogQuery, Tombstone, TombstonesQuery, new_id
from kvmesh.protocol.queries.purges import (
    PURGE_STEP_S,
    CensusAnswer,
    CensusQuery,
    PurgeQuery,
    PurgeStepAnswer,
    PurgeStepQuery,
    Step,
)
from kvmesh.protocol.queries.table import Access, QueryTable
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

PROGRESS_S: Final = 1.0
"""A client hears this often that its purge is still running."""
JOBS_MAX: Final = 256
POLL_S: Final = 0.02
ENGINES_WAIT_S: Final = 10.0
"""How long a purge waits for engines, once their agent is done."""
SIMILAR_SHOWN_MAX: Final = 3
SILENT: Final = "it does not respond at its mesh port, and follows the purge as soon as it does"
STILL_ERASING: Final = "it is still erasing them, and goes on with that: a longer --timeout waits for it"
OTHER_PROTOCOL: Final = "it speaks another mesh protocol, and follows the purge once it is upgraded"

type AgentStep = Callable[[PurgeStepQuery], Awaitable[PurgeStepAnswer]]
"""Runs a step on the agent in this process."""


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
    is_agent: bool = True
    """A router or a controller is listed only if it may know of agents that the purge has missed."""
    engines: list[str] = field(default_factory=list)
    """Its engines that may still have matches in their own caches."""


class Purges:
    """The part that every node has in purges. Only an agent has `steps`."""

    def __init__(self, discovery: Discovery, call: Call, replication: LogReplication, steps: AgentStep | None) -> None:
        self.discovery = discovery
        self.replication = replication
        self._call = call
        self._steps = steps
        self._jobs: BoundedDict[str, asyncio.Task[dict[str, Any]]] = BoundedDict(JOBS_MAX)
        self._tasks: set[asyncio.Task[dict[str, Any]]] = set()

    def add_queries(self, table: QueryTable) -> None:
        """Have `table` answer the queries of purges."""
        table.add(PurgeQuery, Access.MEMBER, self.lead)
        table.add(CensusQuery, Access.MEMBER, self.answer)
        table.add(PurgeStepQuery, Access.MEMBER, self.answer)
        table.add(PurgeLogQuery, Access.MEMBER, self.replication.answer)
        table.add(TombstonesQuery, Access.MEMBER, self._tombstones)

    def _tombstones(self, query: TombstonesQuery) -> object:
        return self.replication.tombstones_for_engine(query.epoch, query.version)

    async def lead(self, query: PurgeQuery) -> dict[str, Any]:
        """Start a purge, or go on waiting for it. Returns its result or an `error`; empty while it is running."""
        job = self._jobs.get(query.job)
        if job is None and query.is_running:
            return {"error": "the node has restarted during the purge: repeat it"}
        if job is None:
            job = spawn(_Purge(self, query).run(), self._tasks)
            self._jobs.put(query.job, job)

        await asyncio.wait([job], timeout=PROGRESS_S)
        if not job.done():
            return {}
        self._jobs.pop(query.job, None)
        return job.result()

    async def close(self) -> None:
        """End the purges that this node leads."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def answer(self, query: CensusQuery | PurgeStepQuery) -> CensusAnswer | PurgeStepAnswer | None:
        """Execute a step. None if it is for a node whose address this one has taken over."""
        if query.node != self.discovery.identity.name:
            return None
        if isinstance(query, PurgeStepQuery):
            if query.step == "wait":  # the agent may have restarted
                self.replication.log.learn([query.tombstone])
            return None if self._steps is None else await self._steps(query)

        answer = census_of(query, self.discovery, self.replication.log)
        answer.is_recorded = query.syncs and await self.replication.flush()
        return answer

    async def ask[T](self, member: Member, query: CensusQuery | PurgeStepQuery, answer: type[T]) -> T | None:
        """Run a step on a node. None if it does not respond."""
        if member.name != self.discovery.identity.name:
            return await ask_peer(self._call, member.address, query, answer, PURGE_STEP_S)

        await asyncio.sleep(0)  # as a call to a peer would, so that engines are served between pages
        own = await self.answer(query)
        return own if isinstance(own, answer) else None


class _Purge:
    """One purge."""

    def __init__(self, node: Purges, query: PurgeQuery) -> None:
        self._node = node
        self._query = query
        self._log = node.replication.log
        self._census = Census(self._log)
        self._ends_s = time.monotonic() + query.timeout_s
        self._results: dict[str, NodePurge] = {}
        self._responding: dict[str, Member] = {}

    async def run(self) -> dict[str, Any]:
        query = self._query
        try:
            await self._take_census()
            self._census.check_gone(query.gone, self._agent_names())
            counted = await self._resolve()
        except CallerError as error:
            return {"error": str(error)}

        absent = self._census.absent(self._agent_names())
        departed = sorted({custody.agent for custody in absent if custody.is_ephemeral} - set(query.gone))
        gone = {*query.gone, *(departed if query.gone_ephemeral else ())}
        if not query.is_dry_run:
            await self._apply(counted, self._census.declarations(gone, self._agent_names()))

        answers = await self._step("count", counted)
        for name, answer in answers.items():
            node = self._results[name]
            node.chunks = answer.chunks
            node.bytes = answer.size_bytes
            node.shared = answer.shared
            node.unattributed = answer.unattributed

        if query.by in ("label", "all") and not (query.is_dry_run or any(node.problem for node in self._nodes(gone))):
            await asyncio.gather(*(self._forget(agent, counted) for agent in self._agents()))
        return self._document(self._nodes(gone), departed, answers.values())

    async def _resolve(self) -> Tombstone:
        """The tombstone, for which each agent has the keys that any of them knows to match."""
        query = self._query
        tombstone = tombstone_of(new_id(self._census.newest), query.by, query.value, unattributed=query.unattributed)
        keys: dict[bytes, None] = {}
        if query.by == "model":
            tombstone = await self._with_served_models(tombstone)
        elif query.by in ("label", "salt"):
            for _ in range(2):  # a chunk may move to an agent that was asked already, and be evicted from its source
                await asyncio.gather(*(self._find_keys(agent, tombstone, keys) for agent in self._agents()))

        listed = list(keys)
        for start in range(0, len(listed) or 1, CHAIN_CHUNKS_MAX):
            await self._step("list", tombstone, keys=pack_keys(listed[start : start + CHAIN_CHUNKS_MAX]))
        return tombstone

    async def _with_served_models(self, tombstone: Tombstone) -> Tombstone:
        """Raises `CallerError` if no agent knows the name, and none is absent."""
        answers = (await self._step("find", tombstone)).values()
        served = sorted({model for answer in answers for model in answer.served})
        names = sorted({name for name, _, _ in served}.union(*(answer.models for answer in answers)))

        may_be_known = any(node.problem for node in self._nodes(())) or any(answer.other_flag for answer in answers)
        if tombstone.value not in names and not may_be_known:
            known = ", ".join(map(repr, names[:NAMES_SHOWN_MAX])) or "none"
            raise CallerError(f"no node knows the model {tombstone.value!r}; they know {known}")
        return replace(tombstone, served=tuple(served))

    async def _find_keys(self, agent: Member, tombstone: Tombstone, keys: dict[bytes, None]) -> None:
        offset = 0
        while offset % CHAIN_CHUNKS_MAX == 0:
            answer = await self._ask(agent, "find", tombstone, offset=offset)
            if answer is None or not answer.keys:
                return
            page = unpack_keys(answer.keys)
            keys.update(dict.fromkeys(page))
            offset += len(page)

    async def _apply(self, counted: Tombstone, declarations: list[Custody]) -> None:
        """Record the purge, and wait for the agents."""
        served = tuple(model for model in counted.served if counted.unattributed or model[0] == counted.value)
        tombstone = replace(counted, served=served)
        self._node.replication.publish([tombstone, *declarations])

        waited: set[str] = set()
        await self._take_census([tombstone, *declarations])
        while agents := [agent for agent in self._agents() if agent.name not in waited]:
            await asyncio.gather(*(self._wait(agent, tombstone) for agent in agents))
            waited.update(agent.name for agent in agents)
            await self._take_census([tombstone], syncs=True)
        if not waited:
            await self._take_census(syncs=True)

    async def _wait(self, agent: Member, tombstone: Tombstone) -> None:
        node = self._results[agent.name]
        began_s = busy_at_s = time.monotonic()
        while answer := await self._ask(agent, "wait", tombstone):
            now = time.monotonic()
            busy_at_s = now if answer.is_busy else busy_at_s
            waits_for_engine = any(engine.follows for engine in answer.engines) and now < busy_at_s + ENGINES_WAIT_S
            if now < self._ends_s and (answer.is_busy or waits_for_engine):
                await asyncio.sleep(min(max(POLL_S, (now - began_s) / 20), PROGRESS_S))
                continue

            node.engines = [f"{engine.name} {engine.reason}" for engine in answer.engines]
            if answer.is_busy:
                node.problem = STILL_ERASING
            return

    async def _forget(self, agent: Member, tombstone: Tombstone) -> None:
        while (answer := await self._ask(agent, "forget", tombstone)) and answer.is_busy and not answer.away:
            if time.monotonic() >= self._ends_s:
                self._results[agent.name].problem = STILL_ERASING
                return

    # --- asking the nodes ------------------------------------------------------------------------------------------
    def _agents(self) -> list[Member]:
        return [member for member in self._responding.values() if member.role == "agent"]

    def _agent_names(self) -> set[str]:
        """The live agents, whether they respond or not."""
        return {name for name, node in self._results.items() if node.is_agent}

    async def _take_census(self, entries: Collection[LogEntry] = (), *, syncs: bool = False) -> None:
        """Ask all live nodes, those that have joined since the last time included."""
        for name, member in live_members(self._node.discovery).items():
            if name not in self._results:
                problem = None if member.has_own_protocol else OTHER_PROTOCOL
                self._results[name] = NodePurge(name, problem=problem, is_agent=member.role == "agent")
                if problem is None:
                    self._responding[name] = member

        async def ask(member: Member) -> None:
            query = CensusQuery(member.name, list(self._results), self._log.digest, list(entries), syncs)
            if answer := await self._reply(member, query, CensusAnswer):
                self._census.add(member, answer)

        await asyncio.gather(*map(ask, list(self._responding.values())))

    async def _step(self, step: Step, tombstone: Tombstone, keys: bytes = b"") -> dict[str, PurgeStepAnswer]:
        """Run a step on all agents. Returns the answers of those that have responded."""
        agents = self._agents()
        answers = await asyncio.gather(*(self._ask(agent, step, tombstone, keys=keys) for agent in agents))
        return {agent.name: answer for agent, answer in zip(agents, answers, strict=True) if answer is not None}

    async def _ask(
        self, agent: Member, step: Step, tombstone: Tombstone, *, keys: bytes = b"", offset: int = 0
    ) -> PurgeStepAnswer | None:
        query = PurgeStepQuery(agent.name, step, tombstone, self._query.value, self._query.is_dry_run, keys, offset)
        answer = await self._reply(agent, query, PurgeStepAnswer)
        if answer is not None and answer.away:
            paths = ", ".join(sorted(set(answer.away)))
            self._results[agent.name].problem = f"{paths} cannot be reached: see `kvmesh doctor` there"
        return answer

    async def _reply[T](self, member: Member, query: CensusQuery | PurgeStepQuery, shape: type[T]) -> T | None:
        answer = await self._node.ask(member, query, shape) if member.name in self._responding else None
        if answer is None:
            self._responding.pop(member.name, None)
            self._results[member.name].problem = SILENT
        return answer

    # --- the result ------------------------------------------------------------------------------------------------
    def _nodes(self, gone: Collection[str]) -> list[NodePurge]:
        """The agents, present or absent, and the other nodes that have a problem."""
        doubts = self._census.doubts(gone)
        results = [
            dataclasses.replace(node, problem=node.problem or doubts.get(name)) for name, node in self._results.items()
        ]
        nodes = {node.name: node for node in results if node.is_agent or node.problem}
        for custody in self._census.absent(self._agent_names()):
            if custody.agent not in gone:
                nodes[custody.agent] = NodePurge(custody.agent, problem=self._absence(custody))

        if not nodes:
            return [NodePurge(self._node.discovery.identity.name, problem="it knows no agent", is_agent=False)]
        return [nodes[name] for name in sorted(nodes)]

    def _absence(self, custody: Custody) -> str:
        member = self._node.discovery.member(custody.agent)
        status = f"it has {member.state}" if member and member.state in ("failed", "left") else "it is away"
        if custody.slot:
            return (
                f"{status}, and its slot is idle. The next agent that takes the slot erases them; or remove "
                f"{custody.slot}, and pass --gone {custody.agent}"
            )
        return f"{status}, and erases them when it returns. If it is gone for good, pass --gone {custody.agent}"

    def _document(
        self, nodes: list[NodePurge], departed: list[str], answers: Iterable[PurgeStepAnswer]
    ) -> dict[str, Any]:
        confirmed = [node.name for node in nodes if not (node.problem or node.unattributed or node.engines)]
        has_matches = any(node.chunks > node.shared for node in nodes)
        hints = [] if has_matches else list(answers)
        return {
            "complete": len(confirmed) == len(nodes),
            "confirmed": confirmed,
            "recorded": sorted(self._census.recorded),
            "similar": list(dict.fromkeys(name for answer in hints for name in answer.similar))[:SIMILAR_SHOWN_MAX],
            "other_flag": max((answer.other_flag for answer in hints), default="") or None,
            "departed": departed,
            "chunks": sum(node.chunks for node in nodes),
            "bytes": sum(node.bytes for node in nodes),
            "nodes": msgspec.to_builtins(nodes),
        }
