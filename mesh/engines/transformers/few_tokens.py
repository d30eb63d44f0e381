"""A faster forward pass over a few tokens on a CPU.

`torch.nn.functional.linear` gives MKL the weights as the second factor. For 16 to 32 tokens, the same product with the
weights first takes a third less time (float32, Intel Xeon). For one token and for 500 it gains nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

import torch
from torch.overrides import TorchFunctionMode

FEW_TOKENS: Final = range(8, 65)


def few_tokens(count: int, dtype: torch.dtype, device: torch.device) -> AbstractContextManager[Any]:
    """The context for a pass over `count` tokens. It changes this thread's linear layers, where that is faster."""
    has_mkl: bool = torch.backends.mkl.is_available()  # type: ignore[no-untyped-call]
    is_faster = has_mkl and count in FEW_TOKENS and dtype == torch.float32 and device.type == "cpu"
    return _WeightsFirst() if is_faster else nullcontext()


class _WeightsFirst(TorchFunctionMode):
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        # Quantized weights are subclasses of Tensor, with products of their own.
        if func is not torch.nn.functional.linear or len(args) != 3 or type(args[1]) is not torch.nn.Parameter:
            return func(*args, **(kwargs or {}))
        rows, weight, bias = args
        product = torch.mm(weight, rows.reshape(-1, rows.shape[-1]).T).T.contiguous()
        product = product.view(*rows.shape[:-1], len(weight))
        return product if bias is None else product.add_(bias)
