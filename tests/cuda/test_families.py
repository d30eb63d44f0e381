"""vLLM's own CUDA classes of large models, as hollow models: turns hit, and every byte that they read is right."""

import functools
import json
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from tests.cuda.hosts import B200, H100, prompt, run_python

FP8 = ("--kv-cache-dtype", "fp8")


class Case(NamedTuple):
    model_type: str
    flags: tuple = ()
    gpu: dict = H100


WRITTEN_BY_HAND = {
    "Llama 3.1 8B": Case("llama"),
    "DeepSeek V3.2": Case("deepseek_v32", (*FP8, "-tp", "2")),
    "DeepSeek V4 Pro": Case("deepseek_v4", FP8),
    "Gemma 3 27B": Case("gemma3_text"),
    "gpt-oss 120B": Case("gpt_oss"),
    "Qwen3.5 27B": Case("qwen3_5_text"),
    "Kimi Linear 48B": Case("kimi_linear"),
}
"""The models whose layer formats the tests without CUDA have, by their names in `real_sizes.MODELS`."""
CASES = WRITTEN_BY_HAND | {
    "DeepSeek V3": Case("deepseek_v3"),
    "GLM-5 on B200": Case("glm_moe_dsa", gpu=B200),
    "Qwen3.5 in fp8 on B200": Case("qwen3_5_text", FP8, B200),
    "Gemma 4": Case("gemma4_text"),
    "qwen4_exp": Case("qwen4_exp_text"),
}


@functools.cache
def written_formats():
    return json.loads(run_python("-m", "tests.cuda.layer_formats", is_emulated=False).splitlines()[-1])


@pytest.mark.parametrize("name", CASES)
def test_concurrent_conversations_hit_after_vllms_cache_is_reset(hosts, name):
    case = CASES[name]
    engine = hosts.hollow(hosts.agent("a", memory="1GiB"), case.model_type, *case.flags, **case.gpu)
    hosts.wait_ready()

    chats = [prompt(seed, length) for seed, length in enumerate((2049, 4100, 5000))]
    for turn in range(3):
        with ThreadPoolExecutor(len(chats)) as threads:
            answers = list(threads.map(lambda tokens: engine.ask(tokens, 4), chats))
        assert [answer.cached > 0 for answer in answers] == [turn > 0] * len(chats)

        for chat, answer in zip(chats, answers, strict=True):
            chat += answer.tokens + prompt(9 + turn, 700)
        engine.reset()

    for counts in engine.probe("counts"):
        assert counts["compared"] > counts["wrong"] == 0
        assert counts["pinned up"] > counts["pageable up"]
    if name in WRITTEN_BY_HAND:
        assert engine.probe("layer_formats")[0] == written_formats()[name]
