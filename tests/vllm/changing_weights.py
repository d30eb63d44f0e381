"""vLLM servers whose weights and LoRA adapters change. Each has a twin without kvmesh and without any prefix cache,
which gets the same calls and requests, and so has the right answers."""

import json
import random
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from safetensors.torch import save

from tests.support.waiting import wait_until
from tests.vllm import hybrid_models
from tests.vllm.servers import Server

BASE = "base"
FLAGS = (
    "--skip-tokenizer-init", "--served-model-name", BASE, "--max-num-seqs", "4", "--max-model-len", "1024",
    "--num-gpu-blocks-override", "24", "--worker-extension-cls", "tests.vllm.trainer.Trainer",
    "--enable-lora", "--max-lora-rank", "8", "--max-loras", "1", "--max-cpu-loras", "2",
)  # fmt: skip
"""With more than two adapters in use, vLLM evicts one, and reads its files again in a later step."""
HIT_TOKENS = 512


def prompt(seed):
    return random.Random(seed).choices(range(3, 1000), k=600)


def save_model(folder, seed):
    torch.manual_seed(seed)
    return hybrid_models.save(hybrid_models.llama(), folder, torch.float32)


def save_adapter(folder, seed, *, in_place=False):
    """Write a random adapter for `hybrid_models.llama`: by default as rsync does, or else as cp does."""
    generator = torch.Generator().manual_seed(seed)
    weights = {}
    for layer in range(2):
        for name, size in (("q_proj", 256), ("v_proj", 128)):
            place = f"base_model.model.model.layers.{layer}.self_attn.{name}"
            weights[f"{place}.lora_A.weight"] = torch.randn(8, 256, generator=generator) / 10
            weights[f"{place}.lora_B.weight"] = torch.randn(size, 8, generator=generator) / 10

    folder.mkdir(exist_ok=True)
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 16, "target_modules": ["q_proj", "v_proj"]}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    written = folder / ("adapter_model.safetensors" if in_place else "new")
    written.write_bytes(save(weights))
    written.replace(folder / "adapter_model.safetensors")
    return folder


@dataclass
class Twins:
    engine: Server
    plain: Server
    folder: Path

    def post(self, path, document=None):
        for server in (self.engine, self.plain):
            server.post(path, document).close()

    def call(self, method, *arguments):
        self.post("/collective_rpc", {"method": method, "args": [*map(str, arguments)]})

    def reset(self):
        for server in (self.engine, self.plain):
            assert json.load(server.post("/reset_prefix_cache"))["success"]

    def follow_links(self):
        for server in (self.engine, self.plain):
            server.post("/collective_rpc", {"method": "follow", "args": [str(self.folder / server.name)]}).close()

    def write_without_a_call(self, model):
        for server in (self.engine, self.plain):
            link = self.folder / server.name
            link.symlink_to(model)
            wait_until(lambda link=link: not link.is_symlink(), 30, "the weights are written")

    def load(self, name, folder, **more):
        self.post("/v1/load_lora_adapter", {"lora_name": name, "lora_path": str(folder), **more})

    def unload(self, name):
        self.post("/v1/unload_lora_adapter", {"lora_name": name})

    def ask(self, tokens, model=BASE, meanwhile=None):
        """Check the engine's answer, and return its cached tokens. `meanwhile` is called while the request waits."""
        if meanwhile is not None:
            self.post("/pause?mode=keep&clear_cache=false")
        fields = {"model": model, "logprobs": 0, "return_tokens_as_token_ids": True}
        waiting = [server.begin(tokens, 8, **fields) for server in (self.engine, self.plain)]
        if meanwhile is not None:
            self.post("/reset_mm_cache")  # it reaches the engine core after the request
            meanwhile()
            self.post("/resume")

        answer, right = (read() for read in waiting)
        assert len(right.tokens) == len(right.logprobs) == 8
        assert answer.tokens == right.tokens, f"{self.engine.name} had {answer.cached} cached tokens"
        assert answer.logprobs == pytest.approx(right.logprobs, abs=1e-3)
        wait_until(self.engine.idle, 60, "all is saved")
        return answer.cached
