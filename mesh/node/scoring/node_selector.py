"""Computes the cost of a prompt on each engine, and chooses among the scores (`score`).

Each chunk has the cost of its fastest source: the node's memory, its disk, or the peers that hold it, together. A node
fetches or reads only chunks that it could not prefill sooner (`kvmesh.cost.price`). So a popular prefix spreads as
soon as waiting for its holder takes longer than copying it to another node, long before the holder is full. The other
node is then a holder, too. No I/O, no clock; the random source is an argument.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from random import Random
from typing import Final

from kvmesh.cost.price import fetch_s, saved_s
from kvmesh.discovery.journal.index import Run
from kvmesh.node.scoring.parameters import DEFAULT, RoutingParameters
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.node.scoring.score import Candidate, Cost, LoadPlan, Situation, cost_of
from kvmesh.protocol.responses.agent_stats import OWN_DISK

SOURCES_MAX: Final = 4
"""How many holders of the longest prefix are compared by their bandwidth."""
QUEUE_IGNORED: Final = 0
"""An engine with a queue also takes a load that is slower than its prefill. The router plans none: such a load relieves
the queue, but does not shorten this request's TTFT."""

_NO_LOAD: Final = LoadPlan()
type Sources = dict[int, list[tuple[str, float]]]
"""Maps a prefix length in chunks (ascending) to the nodes that hold that prefix, each with its tier's bandwidth."""


class NodeSelector:
    """Estimates and compares the cost of a prompt on the engines of one namespace."""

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
        """The cost of `prompt` on each candidate, in the order of `candidates`.

        `runs`: the prefix of the prompt that each node holds and that peers can fetch (`holders_of`).
        `in_gpu`: like `runs`, but including chunks in GPU caches, which only the node's own engines can use.
        """
        held = {run.node: run for run in (*runs, *in_gpu)}
        sources = self.sources(runs, candidates)
        situation = self._situation(prompt, candidates, max(sources), is_memory_short=is_memory_short)

        costs = []
        for engine in candidates:
            run = held.get(engine.node)
            disk_end = memory_end = 0
            if run is not None:
                disk_end = run.run_chunks
                memory_end = disk_end - run.disk_chunks

            assumed = max(engine.assumed_chunks - disk_end, 0)
            have = engine.assumed_chunks if assumed else memory_end

            plan = _NO_LOAD
            if have < max(situation.cached_chunks, disk_end):
                reachable = sources if engine.has_agent else {}
                plan = self.plan(prompt, engine, have, disk_end, reachable)
            costs.append(cost_of(prompt, engine, have, assumed, plan, situation, self._parameters))
        return costs

    def _situation(
        self, prompt: ChunkedPrompt, candidates: Sequence[Candidate], cached_chunks: int, *, is_memory_short: bool
    ) -> Situation:
        """Detect a burst of prompts with a new prefix, whose chunks the cluster index shows only after their
        prefill."""
        expected = min(max((engine.assumed_chunks for engine in candidates), default=0), len(prompt.keys))
        is_burst = expected - cached_chunks > self._parameters.burst_share * len(prompt.keys)
        burst_chunks = expected if is_burst else 0
        fewest_requests = min((engine.open_requests for engine in candidates), default=0)
        return Situation(cached_chunks, burst_chunks, fewest_requests, is_memory_short)

    def choose(self, costs: Sequence[Cost]) -> Cost:
        """The cost with the lowest score. Ties are broken at random."""
        return self._random.choice(self.ties(costs))

    def ties(self, costs: Sequence[Cost]) -> list[Cost]:
        """The costs that tie for the lowest score, within a tolerance.

        Engines that would fetch much of the prompt lose a tie, so that a negligible gain does not move a conversation.
        """
        limit_s = self.tie_limit_s(costs)
        fetch_share = self._parameters.tie_fetch_share
        equal = [cost for cost in costs if cost.score.total_s <= limit_s]
        staying = [cost for cost in equal if cost.fetch_chunks <= fetch_share * cost.chunks]
        return staying or [min(equal, key=lambda cost: cost.score.total_s)]

    def tie_limit_s(self, costs: Sequence[Cost]) -> float:
        """The highest score that counts as equal to the lowest."""
        lowest_s = min(cost.score.total_s for cost in costs)
        return lowest_s + max(self._parameters.tie_s, self._parameters.tie_share * lowest_s)

    def sources(self, runs: Sequence[Run], candidates: Sequence[Candidate] = ()) -> Sources:
        """The holders of the longest prefix in memory and, if it is longer, of the longest prefix including disks.

        `candidates` supplies the measured disk bandwidth of each node.
        """
        in_memory = max((run.run_chunks - run.disk_chunks for run in runs), default=0)
        sources = {in_memory: [(run.node, inf) for run in runs if run.run_chunks - run.disk_chunks == in_memory]}

        longest = max((run.run_chunks for run in runs), default=0)
        if longest > in_memory:
            default_rate = self._parameters.disk_bytes_per_s
            disk_rates = {engine.node: engine.paths.get(OWN_DISK, default_rate) for engine in candidates}
            nodes = [run.node for run in runs if run.run_chunks == longest]
            sources[longest] = [(node, disk_rates.get(node, default_rate)) for node in nodes]

        for end, holders in sources.items():
            if len(holders) > SOURCES_MAX:
                sources[end] = self._random.sample(holders, SOURCES_MAX)
        return sources

    def plan(self, prompt: ChunkedPrompt, engine: Candidate, have: int, disk_end: int, sources: Sources) -> LoadPlan:
        """Plan the disk reads and peer fetches that save the most time compared with prefilling.

        The engine's node has the first `have` chunks in memory, and the following ones up to `disk_end` on disk.
        """
        if disk_end <= have and len(sources) == 1:
            return _fetch_plan(prompt, engine, have, sources, self._parameters)

        disk_rate = engine.paths.get(OWN_DISK, self._parameters.disk_bytes_per_s)
        link_rate = engine.assumed_bytes_per_s(self._parameters)
        best = _NO_LOAD
        best_saved_s = 0.0
        read, reading_s, fetched, fetching_s, is_measured = _NO_LOAD

        for end in sorted((disk_end, *sources)):
            chunks = end - have - read - fetched
            if chunks <= 0:
                continue

            size_bytes = chunks * prompt.chunk_bytes
            if not (read or fetched):
                size_bytes += prompt.window_bytes

            rate, is_rate_measured = _fetch_rate(sources, end, engine, link_rate)
            if end <= disk_end and disk_rate >= rate:
                read += chunks
                reading_s += size_bytes / disk_rate
            else:
                rtt_s = 0.0 if fetched else self._parameters.rtt_s
                fetched += chunks
                fetching_s += fetch_s(size_bytes, rate, rtt_s)
                is_measured = is_measured and is_rate_measured

            computing_s = engine.prefill_s(have * prompt.chunk_tokens, end * prompt.chunk_tokens)
            gain_s = saved_s(computing_s, reading_s + fetching_s, waiting_requests=QUEUE_IGNORED)
            if gain_s > best_saved_s:
                best = LoadPlan(read, reading_s, fetched, fetching_s, is_measured)
                best_saved_s = gain_s
        return best


def _fetch_rate(sources: Sources, end: int, engine: Candidate, link_rate: float) -> tuple[float, bool]:
    """The bandwidth from the peers that hold the first `end` chunks, and whether it was measured."""
    holders = sources.get(end) or next((longer for stop, longer in sources.items() if stop > end), [])
    measured = [min(engine.paths[name], rate_max) for name, rate_max in holders if name in engine.paths]
    if measured:
        return engine.fetch_bytes_per_s(measured), True

    assumed = [min(link_rate, rate_max) for _, rate_max in holders]
    return max(assumed, default=0.0), False


def _fetch_plan(
    prompt: ChunkedPrompt, engine: Candidate, have: int, sources: Sources, assumed: RoutingParameters
) -> LoadPlan:
    """Fast path of `NodeSelector.plan` for when no disk holds further chunks. It runs per node for every request."""
    ((end, holders),) = sources.items()
    chunks = end - have
    if chunks <= 0 or not holders:
        return _NO_LOAD

    measured = [engine.paths[name] for name, _ in holders if name in engine.paths]
    rate = engine.fetch_bytes_per_s(measured) if measured else 0.0

    expected_rate = rate or engine.assumed_bytes_per_s(assumed)
    fetching_s = fetch_s(chunks * prompt.chunk_bytes + prompt.window_bytes, expected_rate, assumed.rtt_s)
    computing_s = engine.prefill_s(have * prompt.chunk_tokens, end * prompt.chunk_tokens)
    if saved_s(computing_s, fetching_s, waiting_requests=QUEUE_IGNORED) <= 0:
        return _NO_LOAD
    return LoadPlan(0, 0.0, chunks, fetching_s, rate > 0)
