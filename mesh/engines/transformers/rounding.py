"""Decides how much of a prompt to compute so that a 16-bit model rounds as it would without the mesh.

In float32, a sum in another order changes the seventh digit, and the output stays the same. In bfloat16 it may change
the second digit. Then the output diverges at some token: it is as good, but not equal. So the order must be that of
a run without the mesh.

PyTorch's attention on the CPU processes tokens in blocks (`_block_tokens`). For a block of 1, 2 or 3 tokens, the matrix
products take another code path and round differently. Only the block of the last token matters, because its logits
choose the next token. If that block is small without the mesh, it must have the same size with it. If it is not small,
it must not become small. Besides, with few tokens the threads divide the products of all layers differently.

So up to 11 tokens more are computed than necessary. Sometimes it is up to a block: for 3 in 64 prompts of 192 tokens or
more, and for 3 in 256 from 768 tokens on. Where the rule holds, the logits were equal to the last bit on an AMD EPYC
(AVX2) with 1, 2, 4 and 8 threads. Other CPUs and GPUs have other rules. There this one costs little and
guarantees nothing.
"""

from __future__ import annotations

_SMALL = (1, 2, 3)
"""The sizes of blocks that are computed in another way."""
_TOKENS_MIN = 12
"""With fewer tokens, two threads gave other sums than one."""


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
    """The size of a block if `tokens` tokens are computed, by PyTorch's FlashAttentionKernel.cpp."""
    if tokens >= 768:
        return 256
    if tokens >= 192:
        return 64
    return 32
