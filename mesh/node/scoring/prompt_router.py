"""Compares engines for a prompt. The proxy, the endpoint picker, `route`, ``/select`` and `replay` all use this.

The cluster index shows which nodes hold the prompt's prefix. Agents report the load and throughput of their engines
(`loads`), and `account` adds the requests sent since the last report. `score` implements the routing rule. Defaults
stand in for values that were not measured. No I/O, no clock; the random source is an argument.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import inf
from random import Random
from statistics import fmean
from typing import NamedTuple

from kvmesh.discovery.journal.index import Run
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.node.scoring.account import EngineAccount
from kvmesh.node.scoring.history import EngineId
from kvmesh.node.scoring.holders import holders_of
from kvmesh.node.scoring.home import Home, rendezvous_rank
from kvmesh.node.scoring.node_load import NodeLoad, common_link_bytes_per_s, common_slowdown
from kvmesh.node.scoring.node_selector import NodeSelector
from kvmesh.node.scoring.parameters import DEFAULT, RoutingParameters
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.node.scoring.score import Candidate, Cost
from kvmesh.node.zones import Zones


class AssumedLoad(NodeLoad):
    """A placeholder load for a node whose agent does not respond. Its engines keep serving without the agent."""


class Option(NamedTuple):
    """An engine that could take a request."""

    engine: EngineId
    load: NodeLoad
    account: EngineAccount
    prompt: ChunkedPrompt
    """The prompt in this engine's namespace. Engines of one namespace share the same object."""
    runs: Sequence[Run] | None = None
    """`PromptRouter.runs` of the prompt, if the caller has them already."""


class Choice(NamedTuple):
    """The result of a comparison."""

    index: int  # type: ignore[assignment]  # it hides `tuple.index`
    """The index of the best option."""
    costs: list[Cost]
    """The costs of all options, in their order."""

    @property
    def best(self) -> Cost:
        """The cost of the best option."""
        return self.costs[self.index]


class PromptRouter:
    """Chooses engines. It has no state of its own: the caller adds the request to the account of the chosen engine."""

    def __init__(
        self,
        cluster: ClusterMap,
        parameters: RoutingParameters = DEFAULT,
        random: Random | None = None,
        zones: Zones | None = None,
    ) -> None:
        self.parameters = parameters
        self.random = random or Random()  # noqa: S311 - only used to break ties
        self.selector = NodeSelector(self.random, parameters)
        self._map = cluster
        self._zones = zones

    def weigh(
        self,
        options: Sequence[Option],
        now: float,
        *,
        max_wait_s: float = inf,
        home: Home | None = None,
        conversation: bytes = b"",
    ) -> Choice:
        """Choose the best option.

        `max_wait_s`: an engine with a longer queueing time is chosen only if all engines exceed it.
        `home`: the engine that has the earlier turns of the prompt's conversation. It wins ties.
        `conversation`: the conversation's hash, so that all routers break ties between engines of one host alike.
        """
        candidates = self._candidates(options, now)
        costs = self._all_costs(options, candidates, home)

        in_time = [cost for cost in costs if cost.queue_s <= max_wait_s] or costs
        at_home = _index_of_home(options, home)
        if home is not None and at_home is not None and costs[at_home] in in_time:
            is_guessed_history = home.is_guess and home.served_tokens > 0
            if is_guessed_history and costs[at_home].fetch_chunks:  # the index shows it on another node
                return self.weigh(options, now, max_wait_s=max_wait_s, conversation=conversation)

            slack_s = self._slack_tokens(home, costs[at_home], in_time) / candidates[at_home].prefill_tokens_per_s
            if costs[at_home].score.total_s <= self.selector.tie_limit_s(in_time) + slack_s:
                return Choice(at_home, costs)

        best = self.selector.choose(in_time)
        if not conversation:
            return Choice(costs.index(best), costs)

        on_node = [costs.index(cost) for cost in self.selector.ties(in_time) if cost.node == best.node]
        preferred = max(on_node, key=lambda index: rendezvous_rank(conversation, options[index].engine))
        return Choice(preferred, costs)

    def zone_of(self, node: str) -> str:
        """See `Zones.of`."""
        return "" if self._zones is None else self._zones.of(node)

    def runs(self, prompt: ChunkedPrompt, zone: str = "", *, in_gpu: bool = False) -> Sequence[Run]:
        """The nodes from which those of `zone` can read chunks of a prompt: see `holders_of`."""
        counts = partial(self._zones.may_fetch, zone) if zone and self._zones else None
        return holders_of(self._map, prompt.keys, in_gpu=in_gpu, counts=counts)

    def cached_tokens(self, prompt: ChunkedPrompt, node: str) -> int:
        """The longest prefix of a prompt that `node` has or can fetch."""
        return max((run.run_chunks for run in self.runs(prompt, self.zone_of(node))), default=0) * prompt.chunk_tokens

    def uncached_tokens(self, option: Option, cost: Cost) -> int:
        """The number of prompt tokens that neither an agent nor the engine has cached.

        Chunks that the engine has yet to prefill for another request count as uncached.
        """
        prompt = option.prompt
        held_chunks = cost.held_chunks
        if 0 < held_chunks <= len(prompt.keys) and option.account.awaits(bytes(prompt.keys[held_chunks - 1])):
            held_chunks -= cost.assumed_chunks
        return prompt.tokens - max(held_chunks * prompt.chunk_tokens, self.cached_tokens(prompt, cost.node))

    def _slack_tokens(self, home: Home, at_home: Cost, costs: Sequence[Cost]) -> float:
        """By how much another engine must be better for a conversation to leave its home."""
        best = min(costs, key=lambda cost: cost.score.total_s)
        if best.fetch_chunks > at_home.fetch_chunks:
            return max(home.slack_tokens, self.parameters.move_gain_tokens_min)
        return home.slack_tokens

    def _candidates(self, options: Sequence[Option], now: float) -> list[Candidate]:
        loads = [option.load for option in options]
        slowdown = common_slowdown(loads)
        common_link = common_link_bytes_per_s(loads)
        fewest_slots = min((load.report.slots for load in loads if load.report.slots), default=1)

        candidates = []
        for (engine, load, account, prompt, _), rate in zip(options, self._prefill_rates(loads, slowdown), strict=True):
            account.correct(load, rate, slowdown)
            candidate = account.candidate(engine.node, prompt, now)
            candidate.open_requests *= fewest_slots / (load.report.slots or fewest_slots)  # normalize by batch slots
            candidate.has_agent = not isinstance(load, AssumedLoad) and not load.is_draining
            candidate.link_bytes_per_s = load.link_bytes_per_s or common_link  # else a new node would stay idle
            candidates.append(candidate)
        return candidates

    def _all_costs(self, options: Sequence[Option], candidates: Sequence[Candidate], home: Home | None) -> list[Cost]:
        """The cost of each option. Keys differ by namespace and holders by zone, so engines are costed in groups."""
        is_memory_short = fmean(option.load.evicted_share for option in options) > self.parameters.evicted_share_max

        groups: dict[tuple[int, str], list[int]] = {}
        for index, option in enumerate(options):
            groups.setdefault((id(option.prompt), self.zone_of(option.engine.node)), []).append(index)

        by_index: dict[int, Cost] = {}
        for (_, zone), indexes in groups.items():
            group = [(options[index], candidates[index]) for index in indexes]
            costs = self._costs(group, zone, home, is_memory_short=is_memory_short)
            by_index.update(zip(indexes, costs, strict=True))
        return [by_index[index] for index in range(len(options))]

    def _costs(
        self, group: Sequence[tuple[Option, Candidate]], zone: str, home: Home | None, *, is_memory_short: bool
    ) -> list[Cost]:
        """The costs on the engines of one namespace and zone."""
        first, _ = group[0]
        prompt = first.prompt
        runs = self.runs(prompt) if first.runs is None else first.runs
        is_fetchable = any(not isinstance(option.load, AssumedLoad) for option, _ in group)
        real_chunks = max((run.run_chunks for run in runs), default=0) if is_fetchable else 0

        for option, candidate in group:
            if not candidate.has_agent and candidate.assumed_chunks <= real_chunks:
                candidate.assumed_chunks = 0  # the engine may have died with its agent: prefer a confirmed copy
            if home is not None and option.engine == home.engine:
                at_home = home.assumed_chunks(prompt, real_chunks, candidate.has_agent)
                candidate.assumed_chunks = max(candidate.assumed_chunks, at_home)
                if candidate.gpu_chunks is not None and (home.is_guess or home.unkeyed_chunks(prompt)):
                    candidate.gpu_chunks = max(candidate.gpu_chunks, home.served_tokens // prompt.chunk_tokens)

        if zone:
            runs = self.runs(prompt, zone)
        in_gpu = self.runs(prompt, zone, in_gpu=True)
        candidates = [candidate for _, candidate in group]
        return self.selector.costs(prompt, candidates, runs, in_gpu=in_gpu, is_memory_short=is_memory_short)

    def _prefill_rates(self, loads: Sequence[NodeLoad], slowdown: float) -> list[float]:
        """The expected prefill throughput of each engine at the start of a prompt, so that an engine with long prompts
        does not look slow.

        A stale or poorly sampled rate is blended towards the best engine's rate. An engine that was avoided because it
        looked slow thus gets a prompt again, and is measured anew. A rate close to the best is treated as equal to it.
        """
        costs = [load.prefill_cost(slowdown) for load in loads]
        known = [cost.tokens_per_s for cost in costs if cost is not None] or [self.parameters.prefill_tokens_per_s]
        mean = fmean(known)
        best = max(known)
        equal_rate_min = (1 - self.parameters.rate_noise_share) * best

        rates = []
        for load, cost in zip(loads, costs, strict=True):
            weight = load.report.rate_weight
            rate = mean if cost is None else weight * cost.tokens_per_s + (1 - weight) * best
            if rate >= equal_rate_min:
                rate = best
            rates.append(rate)
        return rates


def _index_of_home(options: Sequence[Option], home: Home | None) -> int | None:
    if home is None:
        return None
    return next((index for index, option in enumerate(options) if option.engine == home.engine), None)


def assumed_load(reported: Sequence[NodeLoad]) -> AssumedLoad:
    """A placeholder load for an engine without a report. It is assumed to serve the same models as the others."""
    like = next((load for load in reported if load.serves), NodeLoad())
    return AssumedLoad(serves=like.serves, sets=like.sets)
