"""The names of models and LoRA adapters that a router knows, also of engines that are gone. Runs on the event loop."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable
from typing import Final

from kvmesh.base.bounded import BoundedDict
from kvmesh.node.scoring.node_load import SERVED_KEPT_S, NodeLoad
from kvmesh.router.engines.engine import Engine

FORMER_NAMES_MAX: Final = 1024
ADAPTERS_MAX: Final = 16_384


class KnownModels:
    """`engines`: a live view of the pool. `loads`: returns the agents' last reports."""

    def __init__(self, engines: Collection[Engine], loads: Callable[[], Iterable[NodeLoad]]) -> None:
        self._engines = engines
        self._loads = loads
        self._lost = BoundedDict[str, float](FORMER_NAMES_MAX)
        """The models of engines that have left the pool, each with the time until which it counts as unavailable."""
        self._unloaded = BoundedDict[str, None](FORMER_NAMES_MAX)
        self._bases = BoundedDict[str, Collection[str]](ADAPTERS_MAX)

    def note_list(self, engine: Engine) -> None:
        """Remember the base model of each LoRA adapter that an engine lists."""
        for name in engine.models:
            if name in engine.base_models:
                self._bases.pop(name, None)
            else:
                self._bases.put(name, engine.base_models)

    def bases_of(self, name: str) -> Collection[str]:
        """The names of an adapter's base model. Empty unless an engine has listed `name` as an adapter."""
        return self._bases.get(name, ())

    def lose(self, names: Iterable[str], now: float) -> None:
        """Remember the models of an engine that leaves the pool."""
        for name in names:
            self._lost.put(name, now + SERVED_KEPT_S)

    def unload(self, names: Iterable[str]) -> None:
        """Remember the names that a running engine has stopped listing."""
        for name in names:
            self._lost.pop(name, None)
            self._unloaded.put(name, None)

    def unavailable(self) -> set[str]:
        """The models that this router or an agent has seen, and that no live engine serves."""
        now = time.monotonic()
        known = {name for name, until in self._lost.items() if until > now}
        known.update(name for engine in self._engines for name in engine.models)
        known.update(name for load in self._loads() for name in load.base_models)  # it reports unloaded adapters too

        live = [engine for engine in self._engines if engine.is_up and engine.state.name != "leaving"]
        return {name for name in known if not any(engine.may_have(name) for engine in live)}

    def is_known(self, name: str) -> bool:
        """Whether some engine serves this name, or has served it."""
        if any(name in engine.models for engine in self._engines) or name in self._lost or name in self._unloaded:
            return True
        return any(name in load.serves or name in load.base_models for load in self._loads())

    def has_several(self) -> bool:
        """Whether engines differ in their base models. The names of one engine are aliases of one model."""
        listed = [engine.base_models for engine in self._engines if engine.base_models]
        return bool(listed) and not set.intersection(*map(set, listed))

    def is_alias(self, name: str) -> bool:
        """Whether a request's model can only mean the one base model. SGLang serves it under any name, but takes
        ``MODEL:ADAPTER`` for a LoRA adapter (``sglang/srt/entrypoints/openai/serving_base.py``)."""
        if not name or ":" in name or self.is_known(name):
            return False

        listed = [engine.base_models for engine in self._engines if engine.is_up]
        return bool(listed) and all(names and names == listed[0] for names in listed)
