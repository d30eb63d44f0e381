"""What the KV connector's scheduler side knows of the weights that its engine computes with: the model's and adapters'.

Runs in the scheduler's thread.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvmesh.engines.notices import Notices
from kvmesh.engines.vllm import internals
from kvmesh.engines.vllm.messages import AdapterLoads
from kvmesh.engines.vllm.scheduler.adapters import LoadedAdapters
from kvmesh.engines.vllm.weight_updates import WeightUpdates
from kvmesh.engines.vllm.weight_watch import WeightWatch


class EngineWeights:
    """Follows the weights of the engine core `engine`, which may be None. `config`: its `VllmConfig`."""

    def __init__(
        self,
        engine: Any,
        config: Any,
        *,
        run: str,
        is_cache_empty: Callable[[], bool],
        on_new_name: Callable[[], None],
        on_new_adapters: Callable[[set[int]], None],
        on_error: Callable[[Exception], None],
        notices: Notices,
    ) -> None:
        """`on_new_name`: `updates.name` has changed. `on_new_adapters` gets the ids of adapters whose weights have.
        `on_error`: an internal error has left the weights unknown."""
        self._has_adapters = getattr(config, "lora_config", None) is not None
        self._on_new_name = on_new_name
        self._on_new_adapters = on_new_adapters
        self._on_error = on_error

        self.watch = WeightWatch(engine, config)
        self.updates = WeightUpdates(run, self.watch.checksum, is_cache_empty, notices)
        self.adapters = LoadedAdapters(notices)
        self._are_adapters_in_doubt = False

        if engine is not None:
            internals.call_after(engine, "set_weight_version", self._on_version)
        if engine is not None and self._has_adapters:
            internals.call_after(engine, "add_lora", self._on_add_lora)

    def settle(self) -> None:
        """Look at the weights if they may have changed. Call this before any load or forward pass, when the engine is
        awake."""
        if self.watch.is_in_doubt:
            self.watch.is_in_doubt = False
            self._guarded(self._check_model)
            self._guarded(lambda: self._check_adapters(verifies=True))
        elif self._are_adapters_in_doubt:
            self._guarded(lambda: self._check_adapters(verifies=False))

    def separate(self, request: Any) -> None:
        """See `LoadedAdapters.separate`."""
        self._guarded(lambda: self.adapters.separate(request))

    def adapters_loaded(self, loads: AdapterLoads) -> None:
        """The workers have loaded adapters in a step."""
        changed = self.adapters.note_loads(loads)
        if changed:
            self._are_adapters_in_doubt = True
            self._on_new_adapters(changed)

    def _on_version(self, weight_version: Any) -> None:
        self._guarded(lambda: self.updates.version_set(str(weight_version)))
        self.watch.doubt()

    def _on_add_lora(self, lora_request: Any) -> None:
        self._guarded(lambda: self._check_adapters(verifies=False))

    def _check_model(self) -> None:
        if self.updates.check():
            self._on_new_name()

    def _check_adapters(self, *, verifies: bool) -> None:
        self._are_adapters_in_doubt = False
        if not self._has_adapters:
            return

        changed = self.adapters.note_present(self.watch.adapters(verifies=verifies))
        if changed:
            self._on_new_adapters(changed)

    def _guarded(self, step: Callable[[], None]) -> None:
        try:
            step()
        except Exception as error:  # noqa: BLE001 - the engine must go on, and share nothing
            self._on_error(error)
