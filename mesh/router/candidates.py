"""Turns the engines that are eligible for a request into the options that `PromptRouter` scores. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property

from kvmesh.discovery.journal.index import Run
from kvmesh.node.scoring.account import EngineAccount
from kvmesh.node.scoring.history import EngineId
from kvmesh.node.scoring.home import Home, home_of
from kvmesh.node.scoring.node_load import NO_LOAD, NodeLoad
from kvmesh.node.scoring.parameters import RoutingParameters
from kvmesh.node.scoring.prompt import ChunkedPrompt, InferenceRequest, description_of
from kvmesh.node.scoring.prompt_router import Option, PromptRouter, assumed_load
from kvmesh.node.scoring.shortlist import Shortlist
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import EnginePool

type PromptFor = Callable[[NodeLoad], ChunkedPrompt]
"""Gives a request's prompt in the namespace of an engine."""


def backlog_tokens(load: NodeLoad, account: EngineAccount, parameters: RoutingParameters) -> float:
    """A cheap measure of an engine's load, to find the idlest engines of a large fleet."""
    requests = max(load.open_requests, len(account.open) / load.ranks)
    return (load.queue_tokens or 0.0) + requests * parameters.decode_tokens


class Candidates:
    """The candidate engines for one model. In a large fleet, this object is cached until the engines' states or load
    reports change."""

    def __init__(self, pool: EnginePool, routes: PromptRouter, model: str, engines: list[Engine]) -> None:
        self.engines = engines
        self._pool = pool
        self._routes = routes
        self._model = model
        self._is_large = len(engines) > routes.parameters.compared_engines_max

    def home_of(self, request: InferenceRequest) -> Home | None:
        """The engine that the request's conversation has session affinity to, if any."""
        return None if request.history is None else home_of(request.history, self._by_id, self._unreporting)

    def options(self, prompt_for: PromptFor, home: Home | None = None) -> tuple[Sequence[Engine], list[Option]]:
        """The engines to score (a shortlist in a large fleet), and an `Option` with the scoring inputs for each."""
        engines = self.engines
        runs: dict[int, Sequence[Run]] = {}
        if self._is_large:
            engines, runs = self._shortlisted(prompt_for, home)

        options = []
        for engine in engines:
            load = self._load_of(engine)
            prompt = prompt_for(load)
            options.append(Option(engine.id, load, engine.account, prompt, runs.get(id(prompt))))
        return engines, options

    def taken(self, engine: Engine) -> None:
        """Record that the request goes to `engine`."""
        if self._is_large:
            for shortlist in self._shortlists:
                shortlist.taken(engine)

    def _shortlisted(self, prompt_for: PromptFor, home: Home | None) -> tuple[list[Engine], dict[int, Sequence[Run]]]:
        """The shortlisted engines, and the nodes that hold the prompt in each namespace. The latter are keyed by the
        `id()` of that namespace's `ChunkedPrompt`."""
        engines = [] if home is None else [self._by_id[home.engine]]
        runs = {}
        for shortlist in self._shortlists:
            prompt = prompt_for(self._load_of(shortlist.engines[0]))
            runs[id(prompt)] = self._routes.runs(prompt)
            engines += shortlist.for_prompt(prompt.keys, runs[id(prompt)])
        return list(dict.fromkeys(engines)), runs

    def _load_of(self, engine: Engine) -> NodeLoad:
        return self._pool.load_of(engine) or self._assumed_load

    def _backlog_tokens(self, engine: Engine) -> float:
        return backlog_tokens(self._load_of(engine), engine.account, self._routes.parameters)

    @cached_property
    def _assumed_load(self) -> NodeLoad:
        return assumed_load([self._pool.load_of(engine) or NO_LOAD for engine in self.engines])

    @cached_property
    def _by_id(self) -> dict[EngineId, Engine]:
        return {engine.id: engine for engine in self.engines}

    @cached_property
    def _unreporting(self) -> list[EngineId]:
        return [engine.id for engine in self.engines if not engine.reports_keys]

    @cached_property
    def _shortlists(self) -> list[Shortlist[Engine]]:
        by_namespace: dict[str, list[Engine]] = {}
        for engine in self.engines:
            by_namespace.setdefault(description_of(self._model, self._load_of(engine).serves), []).append(engine)

        return [
            Shortlist(engines, lambda engine: engine.node, self._backlog_tokens, self._routes)
            for engines in by_namespace.values()
        ]
