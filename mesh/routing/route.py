"""Answers *route*: which node gives a prompt's first token soonest.

The map has the holders of the prompt's first chunks, the agents report the load and the rate of their engines
(`loads.py`), and `node_selector.py` selects. Values that were not measured are assumed, and the answer names them. An
engine works without its agent: then the prompts that were sent to it stand in for the map and for its reports. Runs on
the loop.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import takewhile
from math import inf
from random import Random
from statistics import fmean
from types import MappingProxyType
from typing import Any, Final

from kvmesh.discovery import ClusterMap, Discovery
from kvmesh.protocol import queries
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.routing.account import EngineAccount
from kvmesh.routing.home import Home
from kvmesh.routing.loads import AgentEndpoints, AgentLoads, NodeLoad, common_slowdown
from kvmesh.routing.node_selector import SENT_KEYS_MAX, Candidate, Cost, NodeSelector
from kvmesh.routing.prompt import ChunkedPrompt, InferenceRequest, description_of, prompt_of, with_set

PREFILL_TOKENS_PER_S_ASSUMED: Final = 12_000.0
"""If no engine has reported a rate: that of Llama 3.3 70B on two H100, as in `kvmesh replay`."""
RATE_NOISE_SHARE: Final = 0.25
"""Equal engines measure rates this far apart, since their prompts and batches differ."""
MAP_DELAY_S: Final = 1.0
"""From the end of a prefill until its chunks are in the map: a step of a busy engine, the save and the journal."""

NOTHING: Final[Mapping[str, int]] = MappingProxyType({})
NOBODY: Final[dict[str, Any]] = {"node": None, "reason": "no candidate agent responds", "candidates": []}


class AssumedLoad(NodeLoad):
    """The load of a node whose agent does not answer."""


class PromptRouter:
    """Compares nodes for prompts, by the map and by the loads of their engines. It remembers what was sent where."""

    def __init__(self, cluster: ClusterMap) -> None:
        self._map = cluster
        self._selector = NodeSelector(Random())  # noqa: S311 - it breaks ties
        self._cached: OrderedDict[tuple[str, bytes], None] = OrderedDict()
        """Node and key of the chunks that were sent last. The node's engine probably has them in its prefix cache."""
        self._busy_until: dict[str, float] = {}
        """By node: when the prompts that were sent there should be prefilled."""

    def weigh(
        self,
        prompts: Sequence[tuple[ChunkedPrompt, Mapping[str, NodeLoad]]],
        reserved: Mapping[str, float] = NOTHING,
        running: Mapping[str, int] = NOTHING,
        *,
        accounts: Mapping[str, EngineAccount] | None = None,
        will_send: bool = True,
        max_wait_s: float = inf,
        home: Home | None = None,
    ) -> tuple[ChunkedPrompt, Cost, list[Cost]]:
        """The prompt in the namespace of the selected node, its cost there, and its costs on all nodes.

        `prompts`: one prompt in several namespaces, each with the nodes whose engines use that. `reserved`: tokens by
        node, for engines that do not report their queue. `running`: open requests by node. `accounts`: replace both,
        for a caller that sees the responses. `will_send`: the prompt adds to the node's load until the next report. A
        node whose queue takes longer than `max_wait_s` is selected only if all do, and gets no prompt. `home`: where
        the prompt's conversation is.
        """
        now = time.monotonic()
        all_loads = {name: load for _, loads in prompts for name, load in loads.items()}
        slowdown = common_slowdown(all_loads.values())
        rates = _prefill_rates(all_loads, slowdown)
        slots = {name: load.report.slots for name, load in all_loads.items() if load.report.slots}
        fewest_slots = min(slots.values(), default=1)
        costs: list[Cost] = []
        for prompt, loads in prompts:
            runs, in_gpu = self._map.runs(prompt.keys), [*self._map.runs(prompt.keys, in_gpu=True)]
            candidates = []
            is_fetchable = any(not isinstance(load, AssumedLoad) for load in loads.values())
            real = max((run.run_chunks for run in runs), default=0) if is_fetchable else 0
            for name, load in loads.items():
                rate, has_agent = rates[name], not isinstance(load, AssumedLoad)
                if accounts is not None:
                    accounts[name].correct(load, rate, slowdown)
                    one = accounts[name].candidate(name, prompt, now)
                else:
                    queue = _queue_tokens(load, reserved.get(name, 0.0), slowdown)
                    if not has_agent:
                        queue = min(queue, max(self._busy_until.get(name, now) - now, 0.0) * rate)
                    one = Candidate(name, queue, rate, load.paths, running.get(name, 0), slowdown=slowdown)
                one.open_requests *= fewest_slots / slots.get(name, fewest_slots)  # a larger server takes more
                one.has_agent = has_agent and not load.is_draining
                if not one.has_agent and (assumed := self._sent_chunks(name, prompt)) > real:
                    one.assumed_chunks = assumed
                if home is not None and name == home.engine.node:
                    one.assumed_chunks = max(one.assumed_chunks, home.assumed_chunks(prompt, real, one.has_agent))
                candidates.append(one)
            costs += self._selector.costs(prompt, candidates, runs, now, in_gpu=in_gpu)

        in_time = [cost for cost in costs if cost.queue_s <= max_wait_s] or costs
        if home is None or home.engine.node not in rates:
            best = self._selector.choose(in_time)
        else:
            best = self._selector.choose(in_time, home.engine.node, home.slack_tokens / rates[home.engine.node])

        prompt, load = next((prompt, loads[best.node]) for prompt, loads in prompts if best.node in loads)
        if will_send and best.queue_s <= max_wait_s:
            self.sent(prompt, best, load)
        return prompt, best, costs

    def sent(self, prompt: ChunkedPrompt, cost: Cost, load: NodeLoad) -> None:
        """The prompt goes to the node of `cost`, which has this load. See `will_send` of `weigh`."""
        now = time.monotonic()
        self._selector.sent(prompt.keys, cost, now + MAP_DELAY_S)
        load.sent_tokens += cost.prefill_work
        self._remember(prompt.keys, cost, now)

    def cached_tokens(self, prompt: ChunkedPrompt) -> int:
        """The longest prefix of a prompt that an agent has."""
        return max((run.run_chunks for run in self._map.runs(prompt.keys)), default=0) * prompt.chunk_tokens

    def uncached_tokens(self, prompt: ChunkedPrompt, cost: Cost) -> int:
        """The tokens of a prompt that no agent has, nor the engines of the node of `cost`."""
        return prompt.tokens - max(cost.held_chunks * prompt.chunk_tokens, self.cached_tokens(prompt))

    def _remember(self, keys: Sequence[bytes], cost: Cost, now: float) -> None:
        """For all nodes, since an agent may fail at any time."""
        self._busy_until = {node: until for node, until in self._busy_until.items() if until > now}
        self._busy_until[cost.node] = self._busy_until.get(cost.node, now) + cost.prefill_s
        for key in keys:
            self._cached[cost.node, key] = None
            self._cached.move_to_end((cost.node, key))
        while len(self._cached) > SENT_KEYS_MAX:
            self._cached.popitem(last=False)

    def _sent_chunks(self, node: str, prompt: ChunkedPrompt) -> int:
        return sum(1 for _ in takewhile(lambda key: (node, key) in self._cached, prompt.keys))


def _prefill_rates(loads: Mapping[str, NodeLoad], slowdown: float) -> dict[str, float]:
    """The prefill throughput to expect of each at the start of a prompt, so that an engine with long prompts does not
    look slow. One that is poorly measured or old moves towards the best one. So an engine that looked slow, and was
    thus avoided, gets a prompt again, which measures it. One that is close to the best counts as equal, so that no
    session moves for noise."""
    known = {
        name: (cost.tokens_per_s, load.report.rate_weight)
        for name, load in loads.items()
        if (cost := load.prefill_cost(slowdown))
    }
    mean = fmean([rate for rate, _ in known.values()] or [PREFILL_TOKENS_PER_S_ASSUMED])
    best = max((rate for rate, _ in known.values()), default=mean)
    rates = {name: weight * rate + (1 - weight) * best for name, (rate, weight) in known.items()}
    return {name: best if (rate := rates.get(name, mean)) >= (1 - RATE_NOISE_SHARE) * best else rate for name in loads}


def loads_of(nodes: Collection[str], reported: Mapping[str, NodeLoad]) -> dict[str, NodeLoad]:
    """The loads of `nodes`. One that has reported none is assumed to serve what the others do."""
    like = next((reported[node] for node in nodes if node in reported and reported[node].serves), NodeLoad())
    return {node: reported.get(node) or AssumedLoad(serves=like.serves, sets=like.sets) for node in nodes}


def prompt_maker(request: InferenceRequest, length: int) -> Callable[[NodeLoad], ChunkedPrompt]:
    """A function that gives the prompt of a request in the namespace of an engine. It hashes once for each."""
    made: dict[str, ChunkedPrompt] = {}

    def prompt_for(load: NodeLoad) -> ChunkedPrompt:
        if (description := description_of(request.model, load.serves)) not in made:
            made[description] = prompt_of(request, description, length, load.sets)
        return made[description]

    return prompt_for


def prompts_of(
    prompt_for: Callable[[NodeLoad], ChunkedPrompt], loads: Mapping[str, NodeLoad]
) -> list[tuple[ChunkedPrompt, dict[str, NodeLoad]]]:
    """The prompt in each namespace that engines use for its model, with the nodes of these engines."""
    groups: dict[int, tuple[ChunkedPrompt, dict[str, NodeLoad]]] = {}
    for node, load in loads.items():
        prompt = prompt_for(load)
        groups.setdefault(id(prompt), (prompt, {}))[1][node] = load
    return list(groups.values())


class RouteQueryHandler:
    """Answers `RouteQuery`, and collects the loads for that."""

    def __init__(self, discovery: Discovery, own_load: Callable[[], NodeLoad], call: queries.Call) -> None:
        self.routes = PromptRouter(discovery.map)
        """It remembers the prompts of all clients of this process."""
        self._discovery = discovery
        self._loads = AgentLoads(call, discovery.identity.name, own_load)

    async def agents(self) -> dict[str, AgentEndpoints]:
        """The agents that answer, by name, without cache nodes."""
        addresses = self.engine_nodes()
        loads = await self._loads.of(addresses)
        return {name: AgentEndpoints(addresses[name], load.engines, load.serves) for name, load in loads.items()}

    async def loads(self, nodes: Collection[str] = ()) -> dict[str, NodeLoad]:
        """The loads of the agents that answer: all, or those in `nodes`."""
        addresses = self.engine_nodes().items()
        return await self._loads.of({name: address for name, address in addresses if not nodes or name in nodes})

    def engine_nodes(self) -> dict[str, str]:
        """The addresses of the live agents, without cache nodes, by name."""
        caches = {one.name for one in self._discovery.members() if queries.cache_bytes_of(one.meta)}
        return {name: address for name, address in self._discovery.agents().items() if name not in caches}

    async def answer(self, query: queries.RouteQuery) -> dict[str, Any]:
        """The document of *route*: the selected node first, then the others by their cost."""
        keys = unpack_keys(query.keys)
        prompt = ChunkedPrompt(keys, query.tokens, query.chunk_tokens, query.chunk_bytes)
        reported = await self.loads(query.nodes)
        loads = {name: load for name, load in reported.items() if not load.is_down}
        # A client without a URL may be a script that calls `tell_load` for its engine, and then disconnects.
        loads = loads or {name: load for name, load in reported.items() if not any(one.url for one in load.statuses)}
        if reported and not loads:
            return NOBODY | {"reason": "all engines are down: see `kvmesh nodes`"}
        loads = {name: loads[name] for name in _decoding(loads, loads)}
        if keys and (held := next(iter(self._discovery.map.holders(keys[0]).values()), None)):
            base = self._discovery.map.base_of(held.namespace_id)
            whole = (with_set(prompt, base, one, load.sets) for load in loads.values() for one in load.serves.values())
            prompt = next(filter(None, whole), prompt)
        running = {name: load.open_requests for name, load in loads.items()}
        return self._document([(prompt, loads)], NOTHING, running, will_send=query.will_send)[1] if loads else NOBODY

    async def select(
        self,
        request: InferenceRequest,
        length: int,
        reserved: Mapping[str, float],
        running: Mapping[str, int],
        *,
        will_send: bool,
    ) -> tuple[ChunkedPrompt, dict[str, Any]]:
        """The prompt of a request in the namespace of the selected node, and the document. Only the nodes in `reserved`
        are compared."""
        loads = await self.loads(reserved)
        if not loads:
            return ChunkedPrompt((), length), NOBODY
        prompts = prompts_of(prompt_maker(request, length), loads_of(_decoding(reserved, loads), loads))
        return self._document(prompts, reserved, running, will_send=will_send)

    def _document(
        self,
        prompts: Sequence[tuple[ChunkedPrompt, Mapping[str, NodeLoad]]],
        reserved: Mapping[str, float],
        running: Mapping[str, int],
        *,
        will_send: bool,
    ) -> tuple[ChunkedPrompt, dict[str, Any]]:
        loads = {name: load for _, group in prompts for name, load in group.items()}
        prompt, best, costs = self.routes.weigh(prompts, reserved, running, will_send=will_send)
        costs.sort(key=lambda cost: (cost is not best, cost.weight_s))
        return prompt, {
            "node": best.node,
            "reason": reason(best),
            "candidates": [_candidate(cost, loads[cost.node]) for cost in costs],
        }


def _decoding(nodes: Collection[str], loads: Mapping[str, NodeLoad]) -> Collection[str]:
    """`nodes` without those that only prefill, if any are left."""
    return [node for node in nodes if node not in loads or not loads[node].only_prefills] or nodes


def _queue_tokens(load: NodeLoad, reserved: float, slowdown: float) -> float:
    """The tokens that a node's engines have yet to compute. Those that were just sent are also in `reserved`."""
    if load.queue_tokens is None:
        return max(load.sent_tokens, reserved)
    return load.queue_work(slowdown) + load.sent_tokens / load.ranks


def reason(cost: Cost, chunks: int = 0) -> str:
    """Why a node was chosen, for people. `chunks`: those of the prompt, if `cost` knows only a prefix."""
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
        "held_chunks": cost.held_chunks,
        "fetch_chunks": cost.fetch_chunks,
        "assumed": [name for name, known in measured.items() if not known],
    }
