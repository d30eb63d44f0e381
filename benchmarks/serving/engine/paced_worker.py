"""A vLLM worker whose model takes a GPU's time and no CPU: ``--worker-cls paced_worker.PacedWorker``.

A step sleeps for ``PACE_STEP_S`` plus its tokens at ``PACE_TOKENS_PER_S``. The API server, the scheduler, the paged
cache, the connectors and the bytes that they move are real. The cache's content is meaningless: this measures time.

A module for vLLM's interpreter.
"""

from __future__ import annotations

import os
import time
from typing import Any

import torch
from vllm.v1.worker.cpu_worker import CPUWorker

TOKEN = 1000
"""The one that is always sampled. The logits end with it, so that sampling takes no CPU either."""


class PacedWorker(CPUWorker):  # type: ignore[misc]
    """Replaces the forward pass of the model that it loads."""

    def load_model(self, *args: Any, **kwargs: Any) -> None:
        """Called by vLLM."""
        super().load_model(*args, **kwargs)
        step_s, tokens_per_s = float(os.environ["PACE_STEP_S"]), float(os.environ["PACE_TOKENS_PER_S"])
        model, config = self.model_runner.get_model(), self.vllm_config.model_config
        hidden = torch.zeros(1, config.get_hidden_size(), dtype=config.dtype)
        logits = torch.zeros(1, TOKEN + 1)
        logits[0, TOKEN] = 1

        def forward(input_ids: Any, positions: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
            tokens = positions.shape[-1]
            time.sleep(step_s + tokens / tokens_per_s)
            return hidden.expand(tokens, -1)

        model.forward = forward
        model.compute_logits = lambda states: logits.repeat(len(states), 1)
