"""Answers the route query and ``/select``: which node has the lowest TTFT for a prompt.

The caller sends the request itself, so this process sees no response. It compares hosts, each as the mean of its
engines, by the same rule as a router (`prompt_router`). The response lists the values that were assumed rather than
measured. Runs on the event loop.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import msgspec

from kvmesh.base.bounded import BoundedDict
from kvmesh.discovery.driver import Discovery
from kvmesh.node.scoring.account import EngineAccount, SentRequest
from kvmesh.node.scoring.history import EngineId
from kvmesh.node.scoring.loads import AgentEndpoints, AgentLoads
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt import ChunkedPrompt, InferenceRequest, description_of, prompt_of, with_set
from kvmesh.node.scoring.prompt_router import Option, PromptRouter, assumed_load
from kvmesh.node.scoring.score import Cost
from kvmesh.node.zones import Zones
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.queries.calls import Call
from kvmesh.protocol.queries.member_meta import cache_bytes_of
from kvmesh.protocol.queries.views import RouteQuery

ACCOUNTS_MAX: Final = 1024
"""The maximum number of per-node `EngineAccount` objects. The least recently used one is dropped first."""
NO_NAMESPACE: Final = "no kvmesh connector on this node reports the model; lowest expected TTFT"
NOBODY: Final[dict[str, Any]] = {"node": None, "reason": "no candidate agent responds", "candidates": []}


def prompt_maker(request: InferenceRequest, length: int) -> Callable[[NodeLoad], ChunkedPrompt]:
    """A function that gives the prompt of a request in the namespace of an engine. It hashes once per namespace."""
    prompts: dict[str, ChunkedPrompt] = {}

    def prompt_for(load: NodeLoad) -> ChunkedPrompt:
        description = description_of(request.model, load.serves)
        if description not in prompts:
            prompts[description] = prompt_of(request, description, length, load.sets)
        return prompts[description]

    return prompt_for


class RouteQueryHandler:
    """Answers `RouteQuery`, and polls the agents for the load reports that it needs."""

    def __init__(self, discovery: Discovery, own_load: Callable[[], NodeLoad], call: Call) -> None:
        self.routes = PromptRouter(discovery.map, zones=Zones(discovery))
        self._accounts = BoundedDict[str, EngineAccount](ACCOUNTS_MAX)
        """The prompts that all clients of this process have sent, by node."""
        self._discovery = discovery
        self._loads = AgentLoads(call, discovery.identity.name, own_load, self._shares_kernel)

    def _shares_kernel(self, name: str) -> bool:
        boot_ids = {member.name: member.meta.get("boot") for member in self._discovery.members()}
        return boot_ids.get(name) == boot_ids.get(self._discovery.identity.name)

    async def agents(self) -> dict[str, AgentEndpoints]:
        """The agents that respond, by name, without cache nodes."""
        addresses = self.engine_nodes()
        loads = await self._loads.of(addresses)
        return {name: AgentEndpoints(addresses[name], load.engines, load.serves) for name, load in loads.items()}

    async def loads(self, nodes: Collection[str] = ()) -> dict[str, NodeLoad]:
        """The loads of the agents that respond: all, or those in `nodes`."""
        addresses = self.engine_nodes().items()
        return await self._loads.of({name: address for name, address in addresses if not nodes or name in nodes})

    def engine_nodes(self) -> dict[str, str]:
        """The addresses of the live agents, without cache nodes, by name."""
        caches = {member.name for member in self._discovery.members() if cache_bytes_of(member.meta)}
        return {name: address for name, address in self._discovery.agents().items() if name not in caches}

    async def answer(self, query: RouteQuery) -> dict[str, Any]:
        """The JSON response to a route query: the selected node first, then the others in order of cost."""
        prompt = ChunkedPrompt(unpack_keys(query.keys), query.tokens, query.chunk_tokens, query.chunk_bytes)
        reported = await self.loads(query.nodes)
        if not reported:
            return NOBODY

        loads = _with_live_engines(reported)
        if not loads:
            return NOBODY | {"reason": "all engines are down: see `kvmesh nodes`"}

        loads = {name: loads[name] for name in _decoding(loads, loads)}
        prompt = self._with_set_bytes(prompt, loads)
        chosen, best, document = self._choose(lambda _: prompt, loads, loads)
        if query.will_send:
            _count_as_sent(chosen, best)
        return document

    async def select(
        self,
        request: InferenceRequest,
        length: int,
        reserved: Mapping[str, float],
        running: Mapping[str, int],
        *,
        will_send: bool,
    ) -> tuple[ChunkedPrompt, dict[str, Any]]:
        """Select a node for a request. Returns the prompt in that node's namespace, and the JSON response.

        `reserved`: the tokens that the caller has reserved on each node. Only these nodes are compared.
        `running`: the number of requests that the caller has running on each node.
        """
        loads = await self.loads(reserved)
        if not loads:
            return ChunkedPrompt((), length), NOBODY

        assumed = assumed_load(list(loads.values()))
        booked = {
            node: _with_bookings(loads.get(node, assumed), reserved[node], running.get(node, 0))
            for node in _decoding(reserved, loads)
        }
        chosen, best, document = self._choose(prompt_maker(request, length), booked, loads)
        if request.tokens is None:
            document["reason"] = "no token ids to look up; lowest expected TTFT"
        elif not description_of(request.model, booked[best.node].serves):
            document["reason"] = NO_NAMESPACE

        if will_send and loads.get(best.node, assumed).queue_tokens is None:
            chosen.account.add_cached(chosen.prompt.for_account())  # its load is already counted in `reserved`
        elif will_send:
            _count_as_sent(chosen, best)
        return chosen.prompt, document

    def _with_set_bytes(self, prompt: ChunkedPrompt, loads: Mapping[str, NodeLoad]) -> ChunkedPrompt:
        """`prompt` with the chunk size of its whole namespace set, if the cluster index shows its namespace."""
        if not prompt.keys:
            return prompt
        held = next(iter(self._discovery.map.holders(prompt.keys[0]).values()), None)
        if not held:
            return prompt

        for load in loads.values():
            for description in load.serves.values():
                if sized := with_set(prompt, held.namespace_id, description, load.sets):
                    return sized
        return prompt

    def _choose(
        self,
        prompt_for: Callable[[NodeLoad], ChunkedPrompt],
        loads: Mapping[str, NodeLoad],
        reported: Mapping[str, NodeLoad],
    ) -> tuple[Option, Cost, dict[str, Any]]:
        """Select a node. Returns the node, its cost and the JSON response.

        `reported`: the loads as the agents reported them, without the caller's reservations.
        """
        now = time.monotonic()
        options = [
            Option(EngineId(node, "", 0), load, self._account_of(node, now), prompt_for(load))
            for node, load in loads.items()
        ]
        choice = self.routes.weigh(options, now)

        best = choice.best
        costs = sorted(choice.costs, key=lambda cost: (cost is not best, cost.score.total_s))
        document = {
            "node": best.node,
            "reason": reason(best),
            "candidates": [_candidate(cost, reported.get(cost.node, NodeLoad())) for cost in costs],
        }
        return options[choice.index], best, document

    def _account_of(self, node: str, now: float) -> EngineAccount:
        account = self._accounts.get(node) or EngineAccount()
        self._accounts.put(node, account)
        account.end_overdue(now)
        return account


def _count_as_sent(chosen: Option, cost: Cost) -> None:
    """Count the prompt as load on the chosen node until its prefill is due to end."""
    request = SentRequest(chosen.prompt.for_account(), cost.prefill_s, is_stream=False)
    chosen.account.add(request, time.monotonic())


def _with_live_engines(loads: Mapping[str, NodeLoad]) -> dict[str, NodeLoad]:
    """The nodes whose engines are not all down; if there are none, the nodes whose engines have no URL."""
    live = {name: load for name, load in loads.items() if not load.is_down}
    if live:
        return live

    # A client without a URL may be a script that calls `tell_load` for its engine, and then disconnects.
    return {name: load for name, load in loads.items() if not any(engine.url for engine in load.statuses)}


def _decoding(nodes: Collection[str], loads: Mapping[str, NodeLoad]) -> Collection[str]:
    """`nodes` without the prefill-only ones; all of `nodes` if that would leave none."""
    return [node for node in nodes if node not in loads or not loads[node].only_prefills] or nodes


def _with_bookings(load: NodeLoad, reserved_tokens: float, running: int) -> NodeLoad:
    """`load` merged with the caller's reservations, which are the fallback for engines that report no load."""
    if load.queue_tokens is None:
        return msgspec.structs.replace(
            load, queue_tokens=reserved_tokens, open_requests=running, reported_at=time.monotonic()
        )
    return msgspec.structs.replace(load, open_requests=max(load.open_requests, running))


def reason(cost: Cost, chunks: int = 0) -> str:
    """Why a node was chosen, as text. `chunks`: the number of chunks in the prompt, if `cost` knows only a prefix."""
    chunks = max(chunks, cost.chunks)
    if cost.fetch_chunks or cost.held_chunks:
        assumed = f", {cost.assumed_chunks} assumed from earlier requests" if cost.assumed_chunks else ""
        fetched = f", {cost.fetch_chunks} to fetch from peers" if cost.fetch_chunks else ""
        return f"{cost.held_chunks - cost.assumed_chunks} of {chunks} chunks cached{assumed}{fetched}"

    if not chunks:
        return "no full chunk to look up; lowest expected TTFT"
    return "no useful cache hit; lowest expected TTFT"


def _candidate(cost: Cost, load: NodeLoad) -> dict[str, Any]:
    measured = {
        "queue": load.queue_tokens is not None,
        "fetch": cost.is_path_measured or not cost.fetch_chunks,
        "prefill": load.prefill_tokens_per_s is not None,
    }
    return {
        "node": cost.node,
        "queue_s": cost.queue_s,
        "fetch_s": cost.fetch_s,
        "prefill_s": cost.prefill_s,
        "total_s": cost.total_s,
        "score": msgspec.structs.asdict(cost.score),
        "held_chunks": cost.held_chunks,
        "fetch_chunks": cost.fetch_chunks,
        "assumed": [name for name, known in measured.items() if not known],
    }
