"""Chooses the engine that prefills a prompt for a decode engine. No I/O."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from kvmesh.keys.namespace import Namespace
from kvmesh.node.scoring.account import SentRequest
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.node.scoring.score import Cost
from kvmesh.node.zones import are_apart
from kvmesh.protocol.handover import CHAINS_MAX, PREFILL_WAIT_S_MAX, Handover, new_handover_id
from kvmesh.router.candidates import Candidates
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import EnginePool

WAIT_S_MIN: Final = 10.0
USUAL_WAIT_S_MAX: Final = 60.0
WAIT_FACTOR: Final = 3.0
"""The decode engine's timeout for the next chunk, as a multiple of the prefill engine's expected TTFT. The margin is
wide because that TTFT is a rough estimate."""
QUEUE_S_MAX: Final = USUAL_WAIT_S_MAX / 2
"""The longest acceptable queueing delay at a prefill engine. A longer delay is accepted only if prefilling on the
decode engine would take even longer."""


class Prefill(NamedTuple):
    """The engine that prefills a request, and the handover that is expected of it."""

    engine: Engine
    expected: Handover
    prompt: ChunkedPrompt
    cost: Cost
    cached_tokens: int
    """The prompt tokens that were cached before the request, according to the cluster index."""

    def for_request(self) -> Prefill:
        """A copy to keep while the response lasts, without the prompt's tokens."""
        return self._replace(prompt=self.prompt.for_account())

    @property
    def work(self) -> SentRequest:
        """The load that the request adds to the prefill engine."""
        return SentRequest(self.prompt, self.cost.prefill_s, is_stream=False)


class NoPrefill(NamedTuple):
    """Why a request is not disaggregated; empty if the engines' roles do not call for it."""

    why: str
    queue_s: float = 0.0
    """If the prefill engines were rejected as too busy: the shortest queueing delay among them."""


class PrefillChooser:
    """Chooses prefill engines, skipping those whose queue takes longer than `max_wait_s`."""

    def __init__(self, engines: EnginePool, routes: PromptRouter, max_wait_s: float) -> None:
        self._engines = engines
        self._routes = routes
        self._max_wait_s = max_wait_s

    def choose(
        self,
        model: str,
        prompt_for: Callable[[NodeLoad], ChunkedPrompt],
        decoder: Engine,
        excluded: Collection[Engine],
        own_prefill_s: float,
    ) -> Prefill | NoPrefill:
        """Choose the prefill engine for `decoder`, whose own prefill would take `own_prefill_s`.

        One in another zone is chosen only if none in the decoder's is available and has a short enough queue.
        """
        if decoder.shares_nothing:
            return NoPrefill("the engine's connector shares nothing")

        pool = self._engines
        engines = pool.prefillers(model, decoder, excluded)
        if not engines:
            is_expected = decoder.role == "decode" or (decoder.role == "both" and pool.has_prefiller(model))
            why = "no prefill engine is available" if is_expected else ""
            return NoPrefill(why)

        load = pool.load_of(decoder)
        if load is None or load.is_draining:
            return NoPrefill("the decode engine's agent is draining or does not respond")
        space = prompt_for(load).space
        if space is None:
            return NoPrefill("its chunk keys are unknown")

        engines = [
            engine for engine in engines if _is_compatible(space, prompt_for(pool.load_of(engine) or NodeLoad()).space)
        ]
        if not engines:
            return NoPrefill("the prefill engines have other weights or settings, or have not reported them")

        queue_s_max = min(max(QUEUE_S_MAX, own_prefill_s), PREFILL_WAIT_S_MAX / 2, self._max_wait_s)
        zone = self._routes.zone_of(decoder.node)
        near = [engine for engine in engines if not are_apart(zone, self._routes.zone_of(engine.node))]
        if 0 < len(near) < len(engines):
            prefill = self._best_of(near, model, prompt_for, queue_s_max)
            if isinstance(prefill, Prefill):
                return prefill
        return self._best_of(engines, model, prompt_for, queue_s_max)

    def _best_of(
        self, engines: list[Engine], model: str, prompt_for: Callable[[NodeLoad], ChunkedPrompt], queue_s_max: float
    ) -> Prefill | NoPrefill:
        compared, options = Candidates(self._engines, self._routes, model, engines).options(prompt_for)
        choice = self._routes.weigh(options, time.monotonic(), max_wait_s=queue_s_max)

        prompt = options[choice.index].prompt
        best = choice.best
        if best.queue_s > queue_s_max or prompt.space is None:
            why = f"the prefill engines have queues of over {queue_s_max:.3g} s"
            return NoPrefill(why, min(cost.queue_s for cost in choice.costs))

        wait_s = round(min(_wait_s(best), PREFILL_WAIT_S_MAX), 1)
        expected = Handover(min(prompt.space.shard[1], CHAINS_MAX), node=best.node, wait_s=wait_s, id=new_handover_id())
        return Prefill(compared[choice.index], expected, prompt, best, self._routes.cached_tokens(prompt, best.node))


def _wait_s(cost: Cost) -> float:
    """The decode engine's timeout for the next chunk. Even a long prefill saves chunks at every step, so only queueing
    delay can push the timeout above `USUAL_WAIT_S_MAX`."""
    usual_s = min(max(WAIT_FACTOR * cost.total_s, WAIT_S_MIN), USUAL_WAIT_S_MAX)
    return max(usual_s, WAIT_FACTOR * cost.queue_s)


def _is_compatible(ours: Namespace, theirs: Namespace | None) -> bool:
    """Whether two namespaces differ at most in the tensor-parallel size."""
    names = ("model", "revision", "dtype", "layers", "layout", "chunk_tokens", "tenant", "lookahead_tokens")
    return theirs is not None and all(getattr(ours, name) == getattr(theirs, name) for name in names)
