"""Deployments behind Dynamo's KV router (`engine.dynamo_proxy`), which follows the engines' KV events.

The router minimizes ``scale * (queued blocks + prompt blocks - credit * cached blocks) + blocks being decoded``.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.serving.offloading import OffloadingDeployment
from benchmarks.serving.processes import RunError, free_port
from benchmarks.serving.rivals import LMCacheDeployment
from benchmarks.serving.systems import (
    ENGINE_MODULES,
    LONG_BLOCK_TOKENS,
    WARM_UP_TIMEOUT_S,
    Deployment,
    Prompt,
    complete,
    fetch,
)

HOST_HIT_WEIGHT = 0.97
"""The share of a block's prefill that a hit in host memory saves on the simulated hosts. Dynamo's default is 0.75."""
PROCESS = "router-dynamo"
LOST_EVENTS = b"batches lost"
"""Dynamo logs this at a gap in an engine's events."""


class Weights(NamedTuple):
    """The weights of Dynamo's formula. The defaults are Dynamo's."""

    prefill_scale: int = 1
    gpu_credit: int = 1
    """The credit for blocks on the GPU. Dynamo allows at most 1 for those in host memory."""


WEIGHTS = {
    "offload-dynamo1": Weights(prefill_scale=16),
    "offload-dynamo4": Weights(prefill_scale=16, gpu_credit=4),
    "lmcache-dynamo1": Weights(),
    "lmcache-dynamo4": Weights(prefill_scale=4, gpu_credit=4),
}
"""Higher weights move fewer conversations. A move costs a prefill with offloading, but only a fetch with LMCache."""


class BehindDynamo(Deployment):
    """A mixin for a deployment whose connector reports its blocks in vLLM's KV events."""

    def prepare(self, system: str) -> list[str]:
        """The caches are emptied after the router has subscribed, so it knows the parent of each later block."""
        self._start_dynamo(WEIGHTS[system])
        self._on_each_engine(lambda url, _: self._wait_until_subscribed(url))
        self._log_bytes_before = self._log.stat().st_size

        super().prepare(system)
        return [self._dynamo]

    def fill(self) -> dict[str, list[Prompt]]:
        """Also check that the router knows of a prompt whose end has left a GPU, and is in its host's memory."""
        filler = super().fill()
        for url, prompts in filler.items():
            known = (self._known_blocks(url, prompt) for prompt in prompts)
            if not any(blocks["device_blocks"] and blocks["host_pinned_extension_blocks"] for blocks in known):
                raise RunError(f"Dynamo's router knows no block in the host memory of {url}")
        return filler

    def verify_run(self) -> None:
        if LOST_EVENTS in self._log.read_bytes()[self._log_bytes_before :]:
            raise RunError(f"Dynamo's router has missed KV events: see {self._log}")

    @property
    def _log(self) -> Path:
        return self.processes.logs / f"{PROCESS}.log"

    def _start_dynamo(self, weights: Weights) -> None:
        self.processes.stop(PROCESS)
        hub = self._hosts.hub
        port = free_port()
        self._dynamo = f"http://{hub}:{port}"

        command: list[Any] = [self._installation.python, "-P", ENGINE_MODULES / "dynamo_proxy.py", hub, port]
        command += [self._model, LONG_BLOCK_TOKENS if self._profile.has_long_prompts else self.block_tokens()]
        command += [f"{self.url_of(node)}={self._events_endpoint(node)}" for node in self._nodes]
        settings = {
            "DYN_ROUTER_PREFILL_LOAD_SCALE": str(weights.prefill_scale),
            "DYN_ROUTER_KV_OVERLAP_SCORE_CREDIT": str(weights.gpu_credit),
            "DYN_ROUTER_HOST_CACHE_HIT_WEIGHT": str(HOST_HIT_WEIGHT),
        }
        self.processes.start(PROCESS, command, PYTHONPATH=str(self._installation.rivals), DYN_LOG="warn", **settings)

    def _wait_until_subscribed(self, url: str) -> None:
        def hears() -> bool:
            complete(url, prompt := self._new_prompt())
            return self._known_blocks(url, prompt)["device_blocks"] > 0

        self.processes.wait_until(hears, "Dynamo's router gets an engine's KV events", WARM_UP_TIMEOUT_S)

    def _known_blocks(self, url: str, prompt: Prompt) -> dict[str, int]:
        workers = json.loads(fetch(f"{self._dynamo}/overlap", prompt)[0])["workers"]
        return next(dict(worker) for worker in workers if worker["worker_id"] == self.engines.index(url))

    def _events_endpoint(self, node: int) -> str:
        return f"ipc://{self._scratch}/events{node}"

    def _engine_flags(self, node: int) -> list[Any]:
        events = {"enable_kv_cache_events": True, "endpoint": self._events_endpoint(node)}
        return [*super()._engine_flags(node), "--kv-events-config", json.dumps(events)]


class OffloadingBehindDynamo(BehindDynamo, OffloadingDeployment):
    """vLLM's own offloading behind Dynamo's router."""


class LMCacheBehindDynamo(BehindDynamo, LMCacheDeployment):
    """LMCache behind Dynamo's router, which needs chunks that have the size and the hashes of vLLM's blocks."""

    launcher = "announced_chunks.py"
    key_flags = (f"--chunk-size={LONG_BLOCK_TOKENS}", "--hash-algorithm=sha256")
