"""Chooses among the engines of one host. They share an agent, so the cluster index cannot tell them apart.

A prompt goes to the engine whose GPU cache has most of it by its account, unless that engine is much busier than
another. No I/O.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable
from math import inf
from typing import Final, NamedTuple

from kvmesh.router.engine import Engine
from kvmesh.router.pool import EnginePool
from kvmesh.routing.loads import NO_LOAD, NodeLoad
from kvmesh.routing.node_selector import DECODE_TOKENS
from kvmesh.routing.prompt import ChunkedPrompt
from kvmesh.routing.route import PREFILL_TOKENS_PER_S_ASSUMED

BUSIER_TOKENS: Final = 8 * DECODE_TOKENS
RELOAD_SHARE: Final = 0.25
"""An engine is much busier if its backlog exceeds another's by `BUSIER_TOKENS`, and by this share of the prefix.
Loading a prefix from the host's memory takes less than that share of its prefill."""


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
        self, engines: Iterable[Engine], prompt_for: Callable[[NodeLoad], ChunkedPrompt], max_wait_s: float = inf
    ) -> dict[str, Engine]:
        """The best of `engines` on each node. `prompt_for` gives the prompt in the namespace of an engine."""
        on_node: dict[str, list[Engine]] = {}
        for engine in engines:
            on_node.setdefault(engine.node, []).append(engine)
        return {
            node: own[0] if len(own) == 1 else _best([self._option(one, prompt_for, max_wait_s) for one in own])
            for node, own in on_node.items()
        }

    def _option(self, engine: Engine, prompt_for: Callable[[NodeLoad], ChunkedPrompt], max_wait_s: float) -> _Option:
        load = self._pool.load_of(engine) or NO_LOAD
        prompt, rate = prompt_for(load), load.prefill_tokens_per_s or PREFILL_TOKENS_PER_S_ASSUMED
        engine.account.correct(load, rate)
        wait_s = engine.account.wait_s(time.monotonic(), prompt)
        chunks = engine.account.gpu.cached_chunks(prompt.keys)
        return _Option(
            engine,
            backlog_tokens=wait_s * rate + engine.account.requests * DECODE_TOKENS,
            cached_tokens=chunks * prompt.chunk_tokens,
            is_over_limit=wait_s > max_wait_s,
        )


def _best(options: list[_Option]) -> Engine:
    options = [one for one in options if not one.is_over_limit] or options
    random.shuffle(options)  # otherwise the first of several idle engines would get every conversation
    idlest = min(options, key=lambda one: one.backlog_tokens)

    def is_much_busier(one: _Option) -> bool:
        lead = one.cached_tokens - idlest.cached_tokens  # a short system prompt must not draw all to one engine
        allowed = max(min(BUSIER_TOKENS, lead / RELOAD_SHARE), RELOAD_SHARE * lead)
        return one.backlog_tokens - idlest.backlog_tokens > allowed

    near = [one for one in options if not is_much_busier(one)]
    return max(near, key=lambda one: (one.cached_tokens, -one.backlog_tokens)).engine
