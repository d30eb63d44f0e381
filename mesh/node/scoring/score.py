"""The routing rule: scores one engine for one prompt. The lowest score wins.

    expected TTFT = queue + fetch + prefill + GPU copy
    score         = queue + transfer + prefill + GPU copy + decode, each with its weight (`parameters`)

The score includes the delay caused to other requests. docs/routing-concepts.md has the formula and an example.
Pure functions.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from kvmesh.cost.price import prefill_s, prefill_work
from kvmesh.node.scoring.parameters import RoutingParameters
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.protocol.engine_report import EngineReport

STEPS_IN_FLIGHT: Final = 1.5
"""When a request arrives, one step is half done on average, and the next is already scheduled."""


class PrefillAhead(NamedTuple):
    """An unfinished prefill that is ahead of the new prompt on an engine."""

    left_s: float
    token_s: float
    """The prefill time of one of its tokens."""


class Interleaving(NamedTuple):
    """How long a prompt waits on an engine that prefills several prompts in each step.

    By default vLLM gives a step's tokens to the oldest prefill, so a new prompt waits for all of the queue. With
    ``--long-prefill-token-threshold``, a prefill gets only a *slice* of each step
    (``vllm/v1/core/sched/scheduler.py``). A short turn then waits for a few steps of a long prefill, not for its end.
    Pure functions.
    """

    in_flight_s: float
    step_s: float
    """The time that the other prefills add to each engine step of the new prompt's prefill."""
    slice_tokens: int

    def wait_s(self, tokens: float) -> float:
        """The delay for a prompt with `tokens` uncached tokens."""
        return self.in_flight_s + math.ceil(tokens / self.slice_tokens) * self.step_s


def interleaving_of(report: EngineReport, ahead: Sequence[PrefillAhead], open_requests: float) -> Interleaving | None:
    """The delay that the prefills `ahead` cause for a new prompt that shares engine steps with them.

    None if the prompt has to queue behind them: the engine does not slice prefills, or their slices already use up the
    token budget of a step.
    """
    slice_tokens = report.prefill_slice_tokens
    if not slice_tokens or (len(ahead) + 1) * slice_tokens > report.step_tokens:
        return None

    def others_s(tokens: float) -> float:
        return sum(min(prefill.left_s, tokens * prefill.token_s) for prefill in ahead)

    tokens_in_flight = report.step_tokens if open_requests <= 1 else slice_tokens  # a lone request gets whole steps
    return Interleaving(others_s(STEPS_IN_FLIGHT * tokens_in_flight), others_s(slice_tokens), slice_tokens)


class Candidate(msgspec.Struct, gc=False):
    """An engine that could take the prompt.

    The caller fills in a default for any rate that was not measured, but `paths` may be incomplete.
    """

    node: str
    queue_tokens: float
    prefill_tokens_per_s: float
    """This rate and `queue_tokens` refer to tokens at the start of a prompt."""
    paths: Mapping[str, float]
    """The bandwidth that the engine's node has measured, in bytes/s: by peer name, and for its disks (`OWN_DISK`)."""
    open_requests: float = 0
    """The number of requests that are waiting, prefilling or decoding on the engine."""
    has_agent: bool = True
    """Without an agent the engine fetches nothing."""
    assumed_chunks: int = 0
    """The prefix that the engine probably has or is about to prefill, whether or not the cluster index shows that."""
    gpu_chunks: int | None = None
    """The number of leading chunks that are probably still in the engine's GPU cache. None: unknown."""
    slowdown: float = 0.0
    """See `PrefillCost`."""
    link_bytes_per_s: float = 0.0
    """The estimated bandwidth from a peer that was not measured, based on other peers; 0 if there is no estimate."""
    interleaving: Interleaving | None = None
    """Set if the engine interleaves prefills, so that a new prompt need not wait for all of `queue_tokens`."""
    crowding: float = 0.0
    """The tokens of the engine's other `ActiveSessions`, divided by those that its KV cache holds."""
    total_bytes_per_s: float = 0.0
    """See `NodeLoad`."""

    def fetch_bytes_per_s(self, rates: Sequence[float]) -> float:
        """The bandwidth from holders with these measured `rates` at once. They add up to at most the node's total."""
        return max(min(sum(rates), self.total_bytes_per_s), *rates)

    def assumed_bytes_per_s(self, parameters: RoutingParameters) -> float:
        """The bandwidth to assume from a peer that was not measured.

        Measurements of other peers can raise the default but not lower it, since one stalled peer can skew them.
        """
        return max(self.link_bytes_per_s, parameters.link_bytes_per_s)

    def prefill_s(self, first: float, end: float) -> float:
        """The time to prefill the tokens from position `first` up to `end`."""
        return prefill_s(prefill_work(first, end, self.slowdown), self.prefill_tokens_per_s)


class LoadPlan(NamedTuple):
    """The chunks that a node would load beyond those in its memory."""

    read_chunks: int = 0
    """The chunks to read from its own disk."""
    read_s: float = 0.0
    fetch_chunks: int = 0
    fetch_s: float = 0.0
    is_path_measured: bool = True


class Situation(NamedTuple):
    """The inputs that are the same for all engines of one decision."""

    cached_chunks: int
    """The longest prefix that the cluster index shows, on any node."""
    burst_chunks: int
    """The length in chunks of a prefix that some engine is still prefilling, if that is most of the prompt; else 0."""
    fewest_requests: float
    is_memory_short: bool


class Score(msgspec.Struct, frozen=True, gc=False):
    """The weighted terms, in seconds."""

    queue_s: float
    transfer_s: float
    prefill_s: float
    gpu_copy_s: float
    decode_s: float
    total_s: float


class Cost(msgspec.Struct, frozen=True, gc=False, eq=False):
    """The expected times of a prompt on one engine, and its score."""

    node: str
    queue_s: float
    fetch_s: float
    prefill_s: float
    score: Score
    chunks: int
    """All chunks of the prompt."""
    held_chunks: int
    """The chunks that the node has, or will have when it prefills the prompt."""
    fetch_chunks: int
    is_path_measured: bool
    assumed_chunks: int
    """The part of `held_chunks` that the cluster index does not show."""
    gpu_copy_s: float

    @property
    def total_s(self) -> float:
        """The expected TTFT without the GPU copy, which only a router that has seen the engine's requests knows."""
        return self.queue_s + self.fetch_s + self.prefill_s

    @property
    def ttft_s(self) -> float:
        """The expected TTFT."""
        return self.total_s + self.gpu_copy_s


def cost_of(
    prompt: ChunkedPrompt,
    engine: Candidate,
    held_chunks: int,
    assumed_chunks: int,
    plan: LoadPlan,
    situation: Situation,
    weights: RoutingParameters,
) -> Cost:
    """The expected times and the score of `prompt` on `engine`.

    `held_chunks`: the number of leading chunks in the memory of the engine's node.
    `assumed_chunks`: how many of those are assumed, but not shown by the cluster index.
    `plan`: the further chunks that the node would read from disk or fetch.
    """
    held_chunks += plan.read_chunks
    hit_chunks = held_chunks + plan.fetch_chunks
    hit_tokens = min(hit_chunks * prompt.chunk_tokens, prompt.tokens - 1)
    computing_s = engine.prefill_s(hit_tokens, prompt.tokens)
    gpu_chunks = hit_chunks if engine.gpu_chunks is None else min(engine.gpu_chunks, hit_chunks)
    gpu_copy_s = _gpu_copy_s(prompt, hit_chunks - gpu_chunks, weights)
    later_copy_s = _gpu_copy_s(prompt, engine.crowding * prompt.tokens / prompt.chunk_tokens, weights)

    queue_s = engine.queue_tokens / engine.prefill_tokens_per_s
    if engine.interleaving is not None:
        queue_s = min(queue_s, engine.interleaving.wait_s(prompt.tokens - hit_tokens))

    queue_weight = weights.moving_queue_weight if plan.fetch_chunks else 1
    fetch_weight = weights.scarce_fetch_weight if situation.is_memory_short else 1
    terms = (
        queue_s * queue_weight,
        plan.read_s + plan.fetch_s * fetch_weight,
        _prefill_term(prompt, engine, held_chunks, computing_s, situation, weights),
        gpu_copy_s * weights.gpu_copy_weight + later_copy_s * weights.crowding_weight,
        _decode_term(prompt, engine, held_chunks, situation, weights),
    )
    return Cost(
        engine.node,
        queue_s,
        plan.read_s + plan.fetch_s,
        computing_s,
        Score(*terms, sum(terms)),
        len(prompt.keys),
        held_chunks,
        plan.fetch_chunks,
        plan.is_path_measured,
        assumed_chunks,
        gpu_copy_s,
    )


def _prefill_term(
    prompt: ChunkedPrompt,
    engine: Candidate,
    held_chunks: int,
    computing_s: float,
    situation: Situation,
    weights: RoutingParameters,
) -> float:
    """The weighted prefill time.

    An engine without an agent cannot fetch, so it must prefill the chunks that peers hold. That time has the weight 1,
    like a fetch; otherwise the engine would never get a request.
    """
    if engine.has_agent or held_chunks >= situation.cached_chunks:
        return weights.prefill_weight * computing_s

    copying_s = engine.prefill_s(held_chunks * prompt.chunk_tokens, situation.cached_chunks * prompt.chunk_tokens)
    copying_s = min(copying_s, computing_s)
    return copying_s + weights.prefill_weight * (computing_s - copying_s)


def _gpu_copy_s(prompt: ChunkedPrompt, chunks: float, weights: RoutingParameters) -> float:
    """The time to copy so many chunks from host memory to the GPUs. Shards copy in parallel."""
    shards = prompt.space.shard[1] if prompt.space else 1
    return chunks * prompt.chunk_bytes / shards / weights.bus_bytes_per_s


def _decode_term(
    prompt: ChunkedPrompt, engine: Candidate, held_chunks: int, situation: Situation, weights: RoutingParameters
) -> float:
    """The penalty for the engine's open requests.

    During a burst of prompts that share a new prefix, the engine that is prefilling the prefix is scored as if it had
    the fewest open requests. Any other engine would repeat that prefill, and is charged for it once per open request
    that it would stall.
    """
    requests = engine.open_requests
    tokens = weights.decode_tokens
    if held_chunks >= situation.burst_chunks > 0:
        requests = situation.fewest_requests
    elif situation.burst_chunks:
        tokens += (situation.burst_chunks - max(situation.cached_chunks, held_chunks)) * prompt.chunk_tokens
    return requests * tokens / engine.prefill_tokens_per_s
