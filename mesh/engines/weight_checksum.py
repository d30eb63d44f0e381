"""A checksum of the weights in an engine's memory, to notice that they have changed.

It reads each tensor twice on its own device, and copies only sums to the host. So it is fast enough to follow each call
that may have changed the weights. But it depends on the parallelism and on the kernels' formats, and it is no
cryptographic hash. So it is compared only with an earlier one of the same worker, and never names weights.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

import torch
import xxhash
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

ROW_WORDS: Final = 1024
WORD_BYTES: Final = 8
_KV_SCALES: Final = ("k_scale", "v_scale")
"""The only buffers that come from a checkpoint and change the KV cache. Others may change in any forward pass."""


def weights_of(model: torch.nn.Module) -> Iterator[torch.Tensor]:
    """The tensors of a model that a trainer or a reload may change."""
    for parameter in model.parameters():
        yield from _plain_tensors(parameter)
    for name, buffer in model.named_buffers():
        if name.endswith(_KV_SCALES):
            yield buffer


def checksum_of(tensors: Iterable[torch.Tensor]) -> bytes:
    """16 bytes that depend on the content and order of `tensors`. Their memory must be mapped: not in sleep mode."""
    digest = xxhash.xxh3_128()
    for tensor in tensors:
        digest.update(str(tuple(tensor.shape)).encode())
        if tensor.numel() and not tensor.is_meta:
            digest.update(_sums(_bytes_of(tensor)).cpu().numpy().tobytes())
    return digest.digest()


def _plain_tensors(tensor: Any) -> Iterator[torch.Tensor]:
    """Some parameters keep their bytes in inner tensors: torchao's, and vLLM's `SharedWeightParameter`."""
    if is_traceable_wrapper_subclass(tensor):
        for name in tensor.__tensor_flatten__()[0]:
            yield from _plain_tensors(getattr(tensor, name))
    elif hasattr(tensor, "partitions"):
        for partition in tensor.partitions.values():
            yield from _plain_tensors(partition)
    else:
        yield tensor


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """A tensor's bytes in the order of its memory, so that a transposed one is not copied."""
    order = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    return tensor.data.permute(order).contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def _sums(data: torch.Tensor) -> torch.Tensor:
    """Take the bytes as a matrix of words. Returns the sums of its rows and columns, and the bytes around it.

    One sum of all words would miss weights that change places, and changes that cancel out.
    """
    start = -int(data.storage_offset()) % WORD_BYTES
    row_bytes = ROW_WORDS * WORD_BYTES
    end = start + (len(data) - start) // row_bytes * row_bytes
    if end <= start:
        return data

    words = data[start:end].view(torch.int64).view(-1, ROW_WORDS)
    sums = torch.cat([words.sum(0), words.sum(1)])
    return torch.cat([data[:start], sums.view(torch.uint8), data[end:]])
