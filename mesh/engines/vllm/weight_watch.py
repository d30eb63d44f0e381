"""Notices that a running engine's weights may have changed, and looks at them in its workers.

vLLM tells a connector of no update. But however a trainer writes the weights, it calls the engine core: to run code in
the workers, to reset a cache, or to resume. Each such call only raises a doubt. The connector settles it before the
engine's next step, by a checksum. So a call that has changed nothing ends no sharing, and the hundreds of calls of one
update cost one look.

Runs in the scheduler's thread, as the engine core's utility calls do.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Final

from kvmesh.engines.vllm import internals
from kvmesh.engines.vllm.messages import AdapterLoads, WeightChecksum
from kvmesh.engines.vllm.worker import adapters, weights

ENGINE_CALLS: Final = ("reset_prefix_cache", "reset_encoder_cache", "reset_mm_cache", "resume_scheduler")
"""The engine core's methods that may follow an update. A sleep, a wake-up and a pause call some of them."""
UPDATE_CALLS: Final = ("update_weights", "reload_weights")
"""The workers' own methods that may replace just a few experts. If other data-parallel ranks have some, these count as
a change, whatever this rank's checksum is."""
POLLED_WORKER_CALL: Final = "has_incomplete_weight_update"
"""It changes nothing, and from vLLM 0.36 on each readiness probe calls it."""


class WeightWatch:
    """Watches the engine core `engine`. If that is None, the weights are unknown. `config`: its `VllmConfig`."""

    def __init__(self, engine: Any, config: Any) -> None:
        self.is_in_doubt = False
        """The weights may have changed since this was last cleared."""
        self._engine: Callable[[], Any] = (lambda: None) if engine is None else weakref.ref(engine)
        # The ranks of a dense model run as engines without data parallelism (``vllm/config/parallel.py``).
        self._has_all_experts = config.parallel_config.data_parallel_size == 1
        self._unseen_updates = 0

        if engine is not None:
            internals.call_after(engine, "collective_rpc", self._on_worker_call)
            for name in ENGINE_CALLS:
                internals.call_after(engine, name, self.doubt)

    def doubt(self, *_arguments: Any, **_keywords: Any) -> None:
        """The weights may have changed."""
        self.is_in_doubt = True

    def checksum(self) -> WeightChecksum | None:
        """The checksum of all workers' weights. None while these are asleep: their memory is unmapped then."""
        try:
            executor = self._engine().model_executor
            if "weights" in executor.sleeping_tags:
                return None
            unseen = WeightChecksum(self._unseen_updates.to_bytes(8))
            return WeightChecksum.of_workers([*executor.collective_rpc(weights.checksum), unseen])
        except Exception as error:  # noqa: BLE001 - another release or executor may fail in any way
            return WeightChecksum.unknown(f"{type(error).__name__}: {error}")

    def adapters(self, *, verifies: bool) -> AdapterLoads | None:
        """The LoRA adapters that the workers have; None if one cannot tell. See `AdapterWatch.present`."""
        engine = self._engine()
        if engine is None:
            return None

        by_worker = engine.model_executor.collective_rpc(adapters.present_adapters, args=(verifies,))
        return None if None in by_worker else set().union(*by_worker)

    def _on_worker_call(self, method: Any, *_arguments: Any, **_keywords: Any) -> None:
        if method != POLLED_WORKER_CALL:
            self.doubt()
        if method in UPDATE_CALLS and not self._has_all_experts:
            self._unseen_updates += 1
