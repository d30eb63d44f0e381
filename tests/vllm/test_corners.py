"""Edge cases on a vLLM server with few KV blocks: preemption, rejected draft tokens, LoRA adapters, cache resets."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator

import pytest

from tests.support.waiting import wait_until
from tests.vllm.adapters import make_adapter
from tests.vllm.conftest import Engines, ask_all
from tests.vllm.servers import Server

DRAFTS = {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_max": 3, "prompt_lookup_min": 2}
FLAGS = (
    "--block-size", "32", "--num-gpu-blocks-override", "48", "--max-model-len", "1024", "--max-num-seqs", "4",
    "--enable-lora", "--max-lora-rank", "8", "--speculative-config", json.dumps(DRAFTS),
)  # fmt: skip


@pytest.fixture(scope="module")
def small(engines: Engines, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    agent = engines.proxied.nodes["b"].process.socket
    adapter = make_adapter(tmp_path_factory.mktemp("adapter"))
    server = engines.servers.start("small", agent, flags=[*FLAGS, "--lora-modules", f"tuned={adapter}"])
    yield server
    server.stop()


def forget(server: Server, query: str = "") -> None:
    """Once all is saved, empty vLLM's own prefix cache: later hits then come from the agent."""
    wait_until(server.idle, 60, "all is saved")
    assert json.load(server.post(f"/reset_prefix_cache{query}")) == {"success": True}


def test_preempted_requests_resume_correctly(
    engines: Engines, small: Server, prompts: Callable[[int], list[int]]
) -> None:
    # Each prompt repeats its own tokens, so that n-gram speculation finds drafts.
    asked = [(prompts(50 + n) * 10)[: 440 + 17 * n] for n in range(6)]
    right = [answer.tokens for answer in ask_all(engines.plain, asked, 90)]
    assert [answer.tokens for answer in ask_all(small, asked, 90)] == right
    assert small.metric("vllm:num_preemptions_total") > 0
    assert small.metric("vllm:spec_decode_num_draft_tokens_total") > 0
    forget(small)
    # The KV cache of the prompts and their responses must come from the agent.
    again = small.ask(asked[0] + right[0], max_tokens=16)
    assert again.cached == 512
    assert again.tokens == engines.plain.ask(asked[0] + right[0], max_tokens=16).tokens


def test_lora_adapter_has_separate_chunks(small: Server, prompts: Callable[[int], list[int]]) -> None:
    prompt = prompts(600)
    plain, tuned = small.ask(prompt), small.ask(prompt, model="tuned")
    forget(small)
    assert plain.tokens != tuned.tokens
    assert (plain.cached, tuned.cached) == (0, 0)
    again, tuned_again = small.ask(prompt), small.ask(prompt, model="tuned")
    assert (again.cached, tuned_again.cached) == (512, 512)
    assert (again.tokens, tuned_again.tokens) == (plain.tokens, tuned.tokens)


def test_external_cache_reset_keeps_the_chunks_of_unchanged_weights(small: Server, prompts) -> None:
    prompt = prompts(300)
    small.ask(prompt, max_tokens=1)
    forget(small)
    assert small.ask(prompt, max_tokens=1).cached == 256
    forget(small, "?reset_external=true")
    assert small.ask(prompt, max_tokens=1).cached == 256


def test_prefix_cache_reset_succeeds_during_a_save(small: Server, prompts: Callable[[int], list[int]]) -> None:
    """The reset comes right after a response, while that request's KV cache is being saved."""
    for query in ("", "?reset_running_requests=true", "?reset_external=true"):
        small.ask(prompts(900), max_tokens=1)
        assert json.load(small.post(f"/reset_prefix_cache{query}")) == {"success": True}
