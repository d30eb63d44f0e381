"""Prices a prompt on each engine, and chooses among the scores (`score`).

Each chunk has the price of its fastest source: the node's memory, its disk, a peer's memory or a peer's disk. A node
fetches or reads only chunks that it could not compute sooner (`kvmesh.fetch.price`). So a popular prefix spreads as
soon as waiting for its holder takes longer than copying it to another node, long before the holder is full. The other
node is then a holder, too. No I/O, no clock; the random source is an argument.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from random import Random
from typing import Final

from kvmesh.discovery import Run
from kvmesh.disk import OWN_DISK
from kvmesh.fetch.price import PRICE_SHARE, fetch_s
from kvmesh.routing.parameters import DEFAULT, RoutingParameters
from kvmesh.routing.prompt import ChunkedPrompt
from kvmesh.routing.score import Candidate, Cost, LoadPlan, Situation, cost_of

SOURCES_MAX: Final = 4
"""Holders of the longest run whose paths are compared."""

_NO_LOAD: Final = LoadPlan()
Sources = dict[int, list[tuple[str, float]]]
"""By the end of a prefix, the shorter first: the nodes that hold it, each with the rate of its tier there."""


class NodeSelector:
    """For the engines of one namespace."""

    def __init__(self, random: Random, parameters: RoutingParameters = DEFAULT) -> None:
        self._random = random
        self._parameters = parameters

    def costs(
        self,
        prompt: ChunkedPrompt,
        candidates: Sequence[Candidate],
        runs: Sequence[Run],
        *,
        in_gpu: Sequence[Run] = (),
        is_memory_short: bool = False,
    ) -> list[Cost]:
        """The cost of `prompt` on each candidate, in their order. `runs`: the nodes from which others can read its
        chunks (`holders_of`). `in_gpu`: the same, with chunks that only the engines of a node can use."""
        held = {run.node: run for run in (*runs, *in_gpu)}
        sources = self.sources(runs, candidates)
        situation = self._situation(prompt, candidates, max(sources), is_memory_short=is_memory_short)

        costs = []
        for engine in candidates:
            run = held.get(engine.node)
            disk_end = 0 if run is None else run.run_chunks
            in_memory = 0 if run is None else disk_end - run.disk_chunks

            assumed = max(engine.assumed_chunks - disk_end, 0)
            have = engine.assumed_chunks if assumed else in_memory

            plan = _NO_LOAD
            if have < max(situation.cached_chunks, disk_end):
                plan = self.plan(prompt, engine, have, disk_end, sources if engine.has_agent else {})
            costs.append(cost_of(prompt, engine, have, assumed, plan, situation, self._parameters))
        return costs

    def _situation(
        self, prompt: ChunkedPrompt, candidates: Sequence[Candidate], cached_chunks: int, *, is_memory_short: bool
    ) -> Situation:
        """The cluster index shows a chunk only when it is computed, but prompts with a new prefix come in bursts."""
        expected = min(max((engine.assumed_chunks for engine in candidates), default=0), len(prompt.keys))
        is_burst = expected - cached_chunks > self._parameters.burst_share * len(prompt.keys)
        fewest_requests = min((engine.open_requests for engine in candidates), default=0)
        return Situation(cached_chunks, expected if is_burst else 0, fewest_requests, is_memory_short)

    def choose(self, costs: Sequence[Cost]) -> Cost:
        """The lowest score, or a random one of those that are as low."""
        return self._random.choice(self.ties(costs))

    def ties(self, costs: Sequence[Cost]) -> list[Cost]:
        """The costs that count as the lowest. A conversation does not move for so small a gain."""
        limit_s, fetch_share = self.tie_limit_s(costs), self._parameters.tie_fetch_share
        equal = [cost for cost in costs if cost.score.total_s <= limit_s]
        staying = [cost for cost in equal if cost.fetch_chunks <= fetch_share * cost.chunks]
        return staying or [min(equal, key=lambda cost: cost.score.total_s)]

    def tie_limit_s(self, costs: Sequence[Cost]) -> float:
        """The highest score that counts as equal to the lowest."""
        lowest_s = min(cost.score.total_s for cost in costs)
        return lowest_s + max(self._parameters.tie_s, self._parameters.tie_share * lowest_s)

    def sources(self, runs: Sequence[Run], candidates: Sequence[Candidate] = ()) -> Sources:
        """The holders of the longest prefix in memory, and of the longest with disks. `candidates` have disk rates."""
        in_memory = max((run.run_chunks - run.disk_chunks for run in runs), default=0)
        longest = max((run.run_chunks for run in runs), default=0)
        found = {in_memory: [(run.node, inf) for run in runs if run.run_chunks - run.disk_chunks == in_memory]}
        if longest > in_memory:
            rates = {
                engine.node: engine.paths.get(OWN_DISK, self._parameters.disk_bytes_per_s) for engine in candidates
            }
            names = [run.node for run in runs if run.run_chunks == longest]
            found[longest] = [(name, rates.get(name, self._parameters.disk_bytes_per_s)) for name in names]
        return {
            end: self._random.sample(some, SOURCES_MAX) if len(some) > SOURCES_MAX else some
            for end, some in found.items()
        }

    def plan(self, prompt: ChunkedPrompt, engine: Candidate, have: int, disk_end: int, sources: Sources) -> LoadPlan:
        """What saves most time for a node that has `have` chunks in memory, and those up to `disk_end` on disk."""
        if disk_end <= have and len(sources) == 1:
            return _fetch_plan(prompt, engine, have, sources, self._parameters)
        best, best_saved_s, paths = _NO_LOAD, 0.0, engine.paths
        read, reading_s, fetched, fetching_s, measured = best
        disk_rate = paths.get(OWN_DISK, self._parameters.disk_bytes_per_s)
        link_rate = engine.assumed_bytes_per_s(self._parameters)
        for end in sorted((disk_end, *sources)):
            if (chunks := end - have - read - fetched) <= 0:
                continue
            holders = sources.get(end) or next((some for stop, some in sources.items() if stop > end), [])
            rates = [min(paths[name], rate_max) for name, rate_max in holders if name in paths]
            rate = max(rates or [min(link_rate, rate_max) for _, rate_max in holders] or [0.0])
            size_bytes = chunks * prompt.chunk_bytes + (0 if read or fetched else prompt.window_bytes)
            if end <= disk_end and disk_rate >= rate:
                read, reading_s = read + chunks, reading_s + size_bytes / disk_rate
            else:
                fetching_s += fetch_s(size_bytes, rate, 0.0 if fetched else self._parameters.rtt_s)
                fetched, measured = fetched + chunks, measured and bool(rates)
            computing_s = engine.prefill_s(have * prompt.chunk_tokens, end * prompt.chunk_tokens)
            if (saved_s := PRICE_SHARE * computing_s - reading_s - fetching_s) > best_saved_s:
                best, best_saved_s = LoadPlan(read, reading_s, fetched, fetching_s, measured), saved_s
        return best


def _fetch_plan(
    prompt: ChunkedPrompt, engine: Candidate, have: int, sources: Sources, assumed: RoutingParameters
) -> LoadPlan:
    """`NodeSelector.plan` where no disk has anything to add. A router does this for each node and request."""
    ((end, holders),) = sources.items()
    rate, chunks = 0.0, end - have
    for name, _ in holders:
        if (measured := engine.paths.get(name, 0.0)) > rate:
            rate = measured
    if chunks <= 0 or not holders:
        return _NO_LOAD

    expected_rate = rate or engine.assumed_bytes_per_s(assumed)
    fetching_s = fetch_s(chunks * prompt.chunk_bytes + prompt.window_bytes, expected_rate, assumed.rtt_s)
    if PRICE_SHARE * engine.prefill_s(have * prompt.chunk_tokens, end * prompt.chunk_tokens) <= fetching_s:
        return _NO_LOAD
    return LoadPlan(0, 0.0, chunks, fetching_s, rate > 0)
