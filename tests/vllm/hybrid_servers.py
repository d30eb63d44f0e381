"""Test configurations of hybrid models, and helpers to compare vLLM's outputs with and without kvmesh."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import pytest
import torch

from tests.support.proxied_agents import ProxiedAgents
from tests.support.waiting import wait_until
from tests.vllm import hybrid_models
from tests.vllm.reference import Reference
from tests.vllm.servers import Answer, Server

FLAGS = ("--skip-tokenizer-init", "--max-num-batched-tokens", "512", "--max-num-seqs", "4", "--max-model-len", "4096")
"""With these flags, a prompt is prefilled in several steps."""
BFLOAT16_STATES = ("--mamba-ssm-cache-dtype", "bfloat16")
"""On a CPU with AVX-512 BF16, vLLM would otherwise keep recurrent states in float32, and choose longer blocks."""


@dataclass(frozen=True)
class Case:
    """A model architecture under test, with its dtype, chunk size and vLLM flags."""

    make: Callable[[], Any]
    dtype: torch.dtype
    chunk_tokens: int
    tolerance: float
    """The largest accepted absolute difference from the reference server's log probabilities."""
    flags: Sequence[str] = field(default=())
    states: int = 0
    """The number of recurrent (linear attention) states that a cache hit loads; 0 for a model without such layers."""


CASES = {
    "gemma3": Case(hybrid_models.gemma3, torch.float32, 256, 1e-4),
    "gpt_oss": Case(hybrid_models.gpt_oss, torch.float32, 64, 1e-4, ("--block-size", "32")),
    "llama4": Case(hybrid_models.llama4, torch.float32, 256, 1e-4),
    "qwen3_next": Case(hybrid_models.qwen3_next, torch.bfloat16, 384, 1e-4, BFLOAT16_STATES, states=3),
}


@dataclass
class Hybrids:
    """The vLLM servers of one hybrid model: `a` and `b` with a kvmesh agent each, and the reference `plain` without."""

    case: Case
    proxied: ProxiedAgents
    start: Callable[..., Server]
    """A function that starts another vLLM server for the same model, by default with the flags in `flags`."""
    flags: Sequence[str]
    a: Server
    b: Server
    plain: Reference

    def ask(self, server: Server, prompt: list[int], max_tokens: int = 24, right: Answer | None = None) -> Answer:
        """Send a prompt, and check the response against `right`, by default the reference server's response."""
        answer = answer_of(server, prompt, max_tokens)
        self.check(answer, right or self.right(prompt, max_tokens))
        assert len(answer.logprobs) == max_tokens
        return answer

    def check(self, answer: Answer, right: Answer) -> None:
        """Assert that two responses have the same tokens, and log probabilities within the model's tolerance."""
        assert answer.tokens == right.tokens
        assert answer.logprobs == pytest.approx(right.logprobs, abs=self.case.tolerance)

    def right(self, prompt: list[int], max_tokens: int) -> Answer:
        """The expected response to `prompt`, from the reference vLLM server without kvmesh."""
        return answer_of(self.plain, prompt, max_tokens)

    def uses_agent(self, server: Server) -> bool:
        """Whether a server saves a new prompt's KV cache to its agent, and loads it again."""
        prompt = random.choices(range(1000), k=self.case.chunk_tokens + 1)
        answer_of(server, prompt, 1)
        self.empty(server)
        return answer_of(server, prompt, 1).cached > 0

    def empty(self, server: Server) -> None:
        """Wait for pending KV cache saves, then reset vLLM's own prefix cache, so that later hits come from kvmesh."""
        wait_until(server.idle, 60, f"{server.name} has saved all")
        assert json.load(server.post("/reset_prefix_cache")) == {"success": True}
        for node in self.proxied.nodes.values():
            node.wait_quiet(30)


def answer_of(server: Server | Reference, prompt: list[int], max_tokens: int = 24) -> Answer:
    """A server's response, with log probabilities."""
    return server.ask(prompt, max_tokens, logprobs=1, return_tokens_as_token_ids=True)
