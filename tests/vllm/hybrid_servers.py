"""The kinds of hybrid model that tests serve, and two servers whose outputs are compared with a reference server's."""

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


@dataclass(frozen=True)
class Case:
    """A kind of model, and what an engine needs for it."""

    make: Callable[[], Any]
    dtype: torch.dtype
    chunk_tokens: int
    tolerance: float
    """The largest accepted difference between log probabilities."""
    flags: Sequence[str] = field(default=())
    states: int = 0
    """The number of recurrent states that a hit loads."""


CASES = {
    "gemma3": Case(hybrid_models.gemma3, torch.float32, 256, 1e-4),
    "gpt_oss": Case(hybrid_models.gpt_oss, torch.float32, 64, 1e-4, ("--block-size", "32")),
    "llama4": Case(hybrid_models.llama4, torch.float32, 256, 1e-4),
    "qwen3_next": Case(hybrid_models.qwen3_next, torch.bfloat16, 384, 1e-4, states=3),
}


@dataclass
class Hybrids:
    """Servers `a` and `b` with an agent each, and a reference server without kvmesh."""

    case: Case
    proxied: ProxiedAgents
    start: Callable[..., Server]
    """Starts another server, by default with `flags`."""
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
        """Assert that two responses are equal, except for rounding."""
        assert answer.tokens == right.tokens
        assert answer.logprobs == pytest.approx(right.logprobs, abs=self.case.tolerance)

    def right(self, prompt: list[int], max_tokens: int) -> Answer:
        """The response of vLLM without kvmesh."""
        return answer_of(self.plain, prompt, max_tokens)

    def uses_agent(self, server: Server) -> bool:
        """Whether a server saves a new prompt's KV cache to its agent, and loads it again."""
        prompt = random.choices(range(1000), k=self.case.chunk_tokens + 1)
        answer_of(server, prompt, 1)
        self.empty(server)
        return answer_of(server, prompt, 1).cached > 0

    def empty(self, server: Server) -> None:
        """Wait for the server's saves, then clear vLLM's own prefix cache, so that later hits come from agents."""
        wait_until(server.idle, 60, f"{server.name} has saved all")
        assert json.load(server.post("/reset_prefix_cache")) == {"success": True}
        for node in self.proxied.nodes.values():
            node.wait_quiet(30)


def answer_of(server: Server | Reference, prompt: list[int], max_tokens: int = 24) -> Answer:
    """A server's response, with log probabilities."""
    return server.ask(prompt, max_tokens, logprobs=1, return_tokens_as_token_ids=True)
