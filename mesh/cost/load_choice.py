"""How much of a prompt an engine loads. The connectors decide with these functions, and `explain` predicts with them.

The caller supplies the lookups: a connector sends them to its agent, and `explain` makes them inside the agent. No I/O.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvmesh.cost.load_policy import LoadPolicy
from kvmesh.cost.price import chunks_worth_loading, prefix_costs_s
from kvmesh.keys.namespace_set import AttentionWindow
from kvmesh.protocol.reasons import Reason

PAGES_PER_CALL: Final = 128
"""The pages that SGLang loads with one call (``STORAGE_BATCH_SIZE``). Each call has a deadline of its own."""
_STOP_S: Final = 1.0
"""The default of SGLang's ``prefetch_timeout_base``, after which it stops waiting."""
_STOP_S_PER_TOKEN: Final = 0.25 / 1024
"""The default of SGLang's ``prefetch_timeout_per_ki_token``, for one token."""

type ChainLookup = Callable[[int, int, float, float | None], tuple[int, Sequence[float]]]
"""Takes the index of a chain, how many of its chunks are wanted, a deadline and a prefill throughput. Returns the
length of the prefix that a get would return, and each chunk's fetch time."""


class LoadChoice(NamedTuple):
    """The prefix that vLLM's connector offers to load."""

    chunks: int
    attention_chunks: int
    """The hit of the full-attention layers alone, before their shards are priced together."""
    reason: Reason | None
    """The miss reason of the next chunk. None if the lookup of the first chain shows it."""


def choose_load(
    policy: LoadPolicy, windows: Sequence[AttentionWindow], lookup: ChainLookup, chunks: int, chunk_tokens: int
) -> LoadChoice:
    """vLLM: the prefix of `chunks` chunks whose load saves the most time. It needs a chain for each of `windows`."""
    deadline_s = policy.load_deadline_s(chunks * chunk_tokens)
    agent_rate = policy.rate_for_agent(chunks * chunk_tokens)

    times: list[tuple[AttentionWindow, Sequence[float]]] = []
    offered: list[int] = []
    for index, window in enumerate(windows):
        found, fetch_s = lookup(index, chunks, deadline_s, agent_rate)
        times.append((window, fetch_s))
        if window.reach is None:
            chunks = min(chunks, found)
        offered.append(chunks)
        if not chunks:
            break

    costs_s = prefix_costs_s(times, chunks, chunk_tokens)
    chosen = policy.chunks_to_load(costs_s, chunk_tokens, deadline_s)

    reason = None
    if min(costs_s[chosen:], default=math.inf) < math.inf:
        reason = Reason.DEADLINE if policy.break_even is None else Reason.SLOWER_THAN_COMPUTING
    elif offered and chosen < offered[0]:
        reason = Reason.ABSENT
    return LoadChoice(chosen, chunks, reason)


def call_deadline_s(tokens: int, fixed_s: float | None) -> float:
    """SGLang: the deadline of one call that loads `tokens` tokens. `fixed_s`: the user's setting."""
    return _STOP_S + _STOP_S_PER_TOKEN * tokens if fixed_s is None else fixed_s


def count_pages(lookup: Callable[[slice, float], int], pages: int, page_tokens: int, fixed_s: float | None) -> int:
    """SGLang: how many leading pages its calls would return. `lookup` counts those of one call, within a deadline."""
    for first in range(0, pages, PAGES_PER_CALL):
        wanted = min(PAGES_PER_CALL, pages - first)
        found = lookup(slice(first, first + wanted), call_deadline_s(wanted * page_tokens, fixed_s))
        if found < wanted:
            return first + found
    return pages


def lengths_worth_loading(policy: LoadPolicy, costs_s: Sequence[float], page_tokens: int) -> list[int]:
    """SGLang: the prefix lengths that all pools can serve, up to the one that saves the most time.

    `costs_s`: see `chunks_worth_loading`.
    """
    prefill = policy.break_even
    best = len(costs_s) if prefill is None else chunks_worth_loading(costs_s, page_tokens, prefill, math.inf)
    return [length for length, cost_s in enumerate(costs_s[:best], 1) if cost_s < math.inf]
