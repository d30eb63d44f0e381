"""Chooses among the engines of one host. They share an agent, so the cluster index cannot tell them apart.

A prompt goes to the engine whose GPU cache has most of it by its account, unless that engine is much busier than
another. Among equal engines a conversation prefers its home, then the same one in all routers. No I/O.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable
from math import inf
from typing import Final, NamedTuple

from kvmesh.fetch.price import PrefillCost
from kvmesh.router.engine import Engine
from kvmesh.router.pool import EnginePool
from kvmesh.routing.home import Home, rendezvous_rank
from kvmesh.routing.loads import NO_LOAD, NodeLoad
from kvmesh.routing.node_selector import DECODE_TOKENS
from kvmesh.routing.prompt import ChunkedPrompt
from kvmesh.routing.route import PREFILL_TOKENS_PER_S_ASSUMED

BUSIER_TOKENS: Final = 8 * DECODE_TOKENS
RELOAD_SHARE: Final = 0.25
"""An engine is much busier if its backlog exceeds another's by `BUSIER_TOKENS`, and by this share of the prefix.
Loading a prefix from the host's memory takes less than that share of its prefill."""
GUESS_LEAD_TOKENS: Final = int(RELOAD_SHARE * BUSIER_TOKENS)
"""A guessed home counts as if it had so many more cached tokens, which keeps a first turn there unless it is much
busier."""


class _Option(NamedTuple):
    engine: Engine
    backlog_tokens: float
    cached_tokens: int
    is_over_limit: bool


class EngineAffinity:
    """Compares the engines of `pool`."""

    def __init__(self, pool: EnginePool) -> None:
        self._pool = pool

    def by_node(
        self,
        engines: Iterable[Engine],
        prompt_for: Callable[[NodeLoad], ChunkedPrompt],
        max_wait_s: float = inf,
        home: Home | None = None,
        conversation: bytes = b"",
    ) -> dict[str, Engine]:
        """The best of `engines` on each node. `prompt_for` gives the prompt in the namespace of an engine."""
        on_node: dict[str, list[Engine]] = {}
        for engine in engines:
            on_node.setdefault(engine.node, []).append(engine)

        best = {}
        for node, own in on_node.items():
            if len(own) > 1:
                _sort_by_preference(own, home, conversation)
                own = [_best([self._option(engine, prompt_for, max_wait_s, home) for engine in own])]
            best[node] = own[0]
        return best

    def _option(
        self, engine: Engine, prompt_for: Callable[[NodeLoad], ChunkedPrompt], max_wait_s: float, home: Home | None
    ) -> _Option:
        load = self._pool.load_of(engine) or NO_LOAD
        prompt = prompt_for(load)
        rate, slowdown = load.prefill_cost() or PrefillCost(PREFILL_TOKENS_PER_S_ASSUMED)
        engine.account.correct(load, rate, slowdown)
        wait_s = engine.account.wait_s(time.monotonic(), prompt)

        cached_tokens = engine.account.gpu.cached_chunks(prompt.keys) * prompt.chunk_tokens
        if home is not None and engine.id == home.engine and (home.is_guess or home.unkeyed_chunks(prompt)):
            cached_tokens = _tokens_at(home, cached_tokens)

        return _Option(
            engine,
            backlog_tokens=wait_s * rate + engine.account.requests * DECODE_TOKENS,
            cached_tokens=cached_tokens,
            is_over_limit=wait_s > max_wait_s,
        )


def by_open_requests(engines: Iterable[Engine], home: Home | None) -> Engine:
    """The choice without load reports: the home unless it is much busier, else the engine with the fewest requests."""
    options = []
    for engine in engines:
        cached_tokens = _tokens_at(home, 0) if home is not None and engine.id == home.engine else 0
        options.append(_Option(engine, engine.running_requests * DECODE_TOKENS, cached_tokens, is_over_limit=False))

    random.shuffle(options)
    return _best(options)


def _tokens_at(home: Home, known_tokens: int) -> int:
    return max(known_tokens, home.served_tokens) + (GUESS_LEAD_TOKENS if home.is_guess else 0)


def _sort_by_preference(engines: list[Engine], home: Home | None, conversation: bytes) -> None:
    """In a fixed order, the first of several idle engines would get every conversation."""
    if conversation:
        engines.sort(key=lambda engine: rendezvous_rank(conversation, engine.id), reverse=True)
    else:
        random.shuffle(engines)
    if home is not None:
        engines.sort(key=lambda engine: engine.id != home.engine)


def _best(options: list[_Option]) -> Engine:
    """Of equal options, the first."""
    options = [one for one in options if not one.is_over_limit] or options
    idlest = min(options, key=lambda one: one.backlog_tokens)

    def is_much_busier(one: _Option) -> bool:
        lead = one.cached_tokens - idlest.cached_tokens  # a short system prompt must not draw all to one engine
        allowed = max(min(BUSIER_TOKENS, lead / RELOAD_SHARE), RELOAD_SHARE * lead)
        return one.backlog_tokens - idlest.backlog_tokens > allowed

    near = [one for one in options if not is_much_busier(one)]
    return max(near, key=lambda one: (one.cached_tokens, -one.backlog_tokens)).engine
