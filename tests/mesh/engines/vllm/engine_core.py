"""The part of vLLM's engine core through which weights change (``vllm/v1/engine/core.py``), with one worker.

A connector finds an instance on the call stack, and wraps its methods.
"""

from types import SimpleNamespace as Fields

import torch


class Executor:
    """``vllm/v1/executor/abstract.py``"""

    def __init__(self):
        self.sleeping_tags = set()
        self.model = torch.nn.Linear(1, 1, bias=False).requires_grad_(False)
        self.model.weight.zero_()
        self.calls = 0
        self.worker = Fields(
            get_model=self._get_model, get_draft_model=lambda: None, model_runner=Fields(eplb_state=None)
        )

    def collective_rpc(self, method, args=()):
        self.calls += 1
        return [method(self.worker, *args)]

    def _get_model(self):
        if "weights" in self.sleeping_tags:
            raise SystemExit("an illegal memory access: the weights' memory is unmapped")
        return self.model


class EngineCore:
    def __init__(self):
        self.model_executor = Executor()

    def write_weights(self, weights):
        """Change the weights to a number, without a call that the connector could see."""
        self.model_executor.model.weight.fill_(weights)

    def collective_rpc(self, method, weights=None):
        if weights is not None:
            self.write_weights(weights)

    def set_weight_version(self, weight_version):
        self.weight_version = weight_version

    def reset_prefix_cache(self, *arguments, **keywords):
        return True

    def reset_encoder_cache(self):
        pass

    def reset_mm_cache(self):
        pass

    def resume_scheduler(self):
        pass
