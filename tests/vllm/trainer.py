"""A worker extension for vLLM that changes weights as RL libraries do. vLLM passes all arguments as strings."""

import os
import threading
import time
from pathlib import Path

import torch
from safetensors.torch import load_file

EMBEDDINGS = "model.embed_tokens.weight"


def _write_embeddings(model, folder):
    """Only the embeddings: on a CPU, vLLM packs the matrices where they cannot be written to."""
    with torch.inference_mode():
        weight = model.model.embed_tokens.weight
        new = load_file(Path(folder) / "model.safetensors")[EMBEDDINGS]
        weight[: len(new)] = new


class Trainer:
    def write_embeddings(self, folder):
        _write_embeddings(self.get_model(), folder)

    def follow(self, link):
        """From now on, write the embeddings of the folder that `link` points to, and remove it. The engine gets no
        call for that, as if a trainer wrote through RDMA or CUDA IPC."""

        def run():
            while True:
                if os.path.islink(link):
                    _write_embeddings(self.get_model(), link)
                    os.unlink(link)
                time.sleep(0.02)

        threading.Thread(target=run, daemon=True).start()

    def scale_active_adapters(self, factor):
        with torch.inference_mode():
            for layer in self.model_runner.lora_manager._adapter_manager.modules.values():
                for tensor in layer.lora_b_stacked:
                    tensor.mul_(float(factor))

    def count_parameters(self):
        return len(list(self.get_model().parameters()))
