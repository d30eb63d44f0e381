"""An H100 and a B200 with equal flags share plain caches, and never load each other's packed ones."""

import pytest

from tests.cuda.hosts import B200, H100, prompt

PROMPT = prompt(0, 1100)
NVFP4 = ("llama", "--kv-cache-dtype", "nvfp4")
FLASHINFER = ("llama", "--attention-backend", "FLASHINFER")
CASES = {
    "DeepSeek V3.2": (("deepseek_v32",), B200, False),
    "DeepSeek V4": (("deepseek_v4", "--kv-cache-dtype", "fp8"), B200, False),
    "NVFP4": (NVFP4, B200, False),
    "NVFP4 in another order": (NVFP4, H100 | {"VLLM_KV_CACHE_LAYOUT": "LBHNC"}, False),
    "DeepSeek V3.2 on equal GPUs": (("deepseek_v32",), H100, True),
    "bfloat16": (FLASHINFER, B200, True),
    "fp8": ((*FLASHINFER, "--kv-cache-dtype", "fp8"), B200, True),
}
"""The model and its flags, the second engine's GPU, and whether that engine shares with an H100."""


@pytest.mark.parametrize("case", CASES)
def test_second_gpu_loads_only_blocks_in_its_own_format(hosts, case):
    model, gpu, is_shared = CASES[case]
    first = hosts.hollow(hosts.agent("a"), *model, **H100)
    second = hosts.hollow(hosts.agent("b"), *model, **gpu)
    hosts.wait_ready()

    first.answer(PROMPT)
    from_peer = second.answer(PROMPT).cached
    second.reset()
    after_own_save = second.answer(PROMPT).cached  # a save skips the layers that the mesh seems to have

    [counts] = second.probe("counts")
    assert counts["compared"] > counts["wrong"] == 0
    assert from_peer == (after_own_save if is_shared else 0)
    assert after_own_save >= 1024
