"""Predicts how much of a prompt vLLM or SGLang would load at this node.

The decision is the connectors' own (`kvmesh.cost.load_choice`), on the terms that the engine has reported, for all of
its shards and kinds of layers. The engine's own prefix cache and a prompt's tail are left out. Runs on the event loop.
"""

from __future__ import annotations

import functools
import itertools
import math
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from kvmesh.cost.estimates import FetchRequest
from kvmesh.cost.load_choice import call_deadline_s, choose_load, count_pages, lengths_worth_loading
from kvmesh.cost.load_policy import LoadPolicy
from kvmesh.cost.price import fetch_s, prefix_costs_s
from kvmesh.discovery.journal.index import Run
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import AttentionWindow
from kvmesh.node.scoring import parameters
from kvmesh.protocol.reasons import Reason
from kvmesh.transport.interface import Slice


class Chain(NamedTuple):
    """The chunks of a prompt in one of the namespaces that a load reads."""

    space: Namespace
    keys: Sequence[bytes]
    window: AttentionWindow = AttentionWindow()
    part: Slice | None = None
    node: str = ""
    """The agent that loads it, if that is another host's."""
    locations: Sequence[Run] = ()
    """The holders of `located_keys` according to a controller, if this node's index is full."""
    located_keys: Sequence[bytes] = ()


class ChainEstimate(NamedTuple):
    """The result of a lookup: see `Fetcher.estimate` and `Fetcher.fetch_times`."""

    chunks: int
    missing: Sequence[int]
    fetch_s: Sequence[float]


type Estimator = Callable[[Chain, slice, FetchRequest], ChainEstimate]


class Prediction(NamedTuple):
    """The expected result of a get or a load."""

    chunks: int
    reason: Reason | None
    """The miss reason of the next chunk."""
    missing: set[int]
    """The chunks of which something is not in this node's memory."""
    fetches: dict[int, tuple[float, bool]]
    """For the chunks that can be fetched: the seconds that each adds, and whether its bandwidth was measured."""
    deadline_s: float


class LoadPredictor:
    """Predicts one load of `chains`. `workers`: how many processes fetch at once."""

    def __init__(self, chains: Sequence[Chain], workers: int, policy: LoadPolicy, estimator: Estimator) -> None:
        self._chains = chains
        self._workers = workers
        self._policy = policy
        self._estimator = estimator
        self._length = len(chains[0].keys)
        self._chunk_tokens = chains[0].space.chunk_tokens
        self._deadline_s = policy.load_deadline_s(self._length * self._chunk_tokens)

        self._estimates = [self._estimate(chain, self._length, self._deadline_s, None) for chain in chains]
        self._costs_s = self._prefix_costs_s([estimate.fetch_s for estimate in self._estimates])

    def for_vllm(self) -> Prediction:
        """The load of vLLM's connector."""

        def lookup(index: int, chunks: int, deadline_s: float, rate: float | None) -> tuple[int, Sequence[float]]:
            estimate = self._estimate(self._chains[index], chunks, deadline_s, rate)
            return estimate.chunks, estimate.fetch_s

        windows = [chain.window for chain in self._chains]
        offered = choose_load(self._policy, windows, lookup, self._length, self._chunk_tokens).chunks
        arrived = self._arrived(offered)
        is_priced = arrived == offered and self._policy.break_even is not None
        refusal = Reason.SLOWER_THAN_COMPUTING if is_priced else Reason.DEADLINE
        return self._prediction(arrived, refusal, self._deadline_s)

    def for_sglang(self) -> Prediction:
        """The load of SGLang's storage backend."""

        def lookup(chain: Chain, pages: slice, deadline_s: float) -> int:
            return self._estimator(chain, pages, FetchRequest.of(chain.space, time.monotonic() + deadline_s)).chunks

        fixed_s = self._policy.fixed_deadline_s
        available = self._length
        for chain in self._chains:
            if chain.window.reach is None:
                available = count_pages(functools.partial(lookup, chain), available, self._chunk_tokens, fixed_s)

        pages = max(lengths_worth_loading(self._policy, self._costs_s[:available], self._chunk_tokens), default=0)
        is_priced = pages < available and self._policy.break_even is not None
        refusal = Reason.SLOWER_THAN_COMPUTING if is_priced else Reason.DEADLINE
        return self._prediction(pages, refusal, call_deadline_s(self._length * self._chunk_tokens, fixed_s))

    def limiting_chain(self, prediction: Prediction) -> Chain:
        """The chain whose absent chunk ends the hit; else the first."""
        if prediction.reason is Reason.ABSENT:
            for chain, estimate in zip(self._chains, self._estimates, strict=True):
                if estimate.fetch_s[prediction.chunks] == math.inf:
                    return chain
        return self._chains[0]

    def _arrived(self, offered: int) -> int:
        """How many chunks of a load arrive before vLLM's workers abort it."""
        pace = self._policy.load_pace(offered * self._chunk_tokens)

        for count in range(offered, 0, -1):
            due_s = self._deadline_s if pace is None else pace.due_s((count - 1) / offered, count / offered)
            if self._costs_s[count - 1] <= due_s:
                return count
        return 0

    def _prefix_costs_s(self, times: Sequence[Sequence[float]]) -> list[float]:
        windows = [chain.window for chain in self._chains]
        return prefix_costs_s(list(zip(windows, times, strict=True)), self._length, self._chunk_tokens)

    def _estimate(self, chain: Chain, chunks: int, deadline_s: float, rate: float | None) -> ChainEstimate:
        request = FetchRequest.of(chain.space, time.monotonic() + deadline_s, rate, chain.part)
        return self._estimator(chain, slice(chunks), replace(request, shards=self._workers))

    def _prediction(self, chunks: int, refusal: Reason, deadline_s: float) -> Prediction:
        """`refusal`: the miss reason if the cluster has a longer prefix than `chunks`."""
        cached = max((count for count, cost_s in enumerate(self._costs_s, 1) if cost_s < math.inf), default=0)
        reason = None
        if chunks < self._length:
            reason = refusal if chunks < cached else Reason.ABSENT

        fetches: dict[int, tuple[float, bool]] = {}
        for chain, estimate in zip(self._chains, self._estimates, strict=True):
            size_bytes = chain.space.chunk_bytes if chain.part is None else chain.part.bytes
            assumed_s = fetch_s(size_bytes, parameters.DEFAULT.link_bytes_per_s, 0.0)
            needed = itertools.chain(*(chain.window.needed_chunks(end, self._chunk_tokens) for end in (chunks, cached)))
            for index in set(needed).intersection(estimate.missing):
                before_s, is_measured = fetches.get(index, (0.0, True))
                measured_s = estimate.fetch_s[index]
                fetches[index] = before_s + (measured_s or assumed_s), is_measured and measured_s > 0
        return Prediction(chunks, reason, set(fetches), fetches, deadline_s)
