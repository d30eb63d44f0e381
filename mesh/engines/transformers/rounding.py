"""Chooses how many tokens to prefill after a cache hit, so that a 16-bit model's logits match those of a full prefill.

In float32, a different summation order changes the seventh significant digit, and the output stays the same. In
bfloat16 it may change the second digit, and the output then diverges at some token: it is equally good, but not
identical. So the summation order must match that of a run without the mesh.

PyTorch's attention on the CPU processes tokens in blocks (`_block_tokens`). For a block of 1, 2 or 3 tokens, the matrix
products take another code path and round differently. Only the block of the last token matters, because its logits
choose the next token. If that block is small without the mesh, it must have the same size with it. If it is not small,
it must not become small. Also, with few tokens every layer's matrix products are split differently among the threads.

This usually recomputes at most 11 cached tokens. It recomputes up to a whole block for 3 in 64 prompts of 192 tokens or
more, and for 3 in 256 prompts of 768 tokens or more. With this rule, the logits were bit-identical on an AMD EPYC
(AVX2) with 1, 2, 4 and 8 threads. Other CPUs and GPUs round differently: on those, the rule costs little but
guarantees nothing.
"""

from __future__ import annotations

_SMALL = (1, 2, 3)
"""The attention block sizes, in tokens, that take a different code path and so round differently."""
_TOKENS_MIN = 12
"""The fewest tokens to prefill. With fewer, the measured results differed between one thread and two."""


def tokens_to_compute(missing: int, prompt: int) -> int:
    """How many tokens to prefill at the end of a prompt of `prompt` tokens, of which the last `missing` are
    uncached."""
    last = prompt % _block_tokens(prompt)
    for tokens in range(max(missing, _TOKENS_MIN), prompt):
        size = tokens % _block_tokens(tokens)
        if size == last or (last not in _SMALL and size not in _SMALL):
            return tokens
    return prompt


def _block_tokens(tokens: int) -> int:
    """The query block size that PyTorch's CPU attention uses for `tokens` tokens (see its FlashAttentionKernel.cpp)."""
    if tokens >= 768:
        return 256
    if tokens >= 192:
        return 64
    return 32
