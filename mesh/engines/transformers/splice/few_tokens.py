"""A faster forward pass over a few tokens on a CPU.

In float32, `torch.nn.functional.linear` multiplies with MKL. For 8 to 64 tokens, oneDNN takes 8 to 33 % less time
(Intel Xeon). For 4 tokens and for 128 it is not always faster. The operator is the one that `torch.compile` uses.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

import torch
from torch.overrides import TorchFunctionMode

FEW_TOKENS: Final = range(8, 65)


def few_tokens(count: int, dtype: torch.dtype, device: torch.device) -> AbstractContextManager[Any]:
    """A context manager for a no-grad forward pass over `count` tokens. It runs this thread's linear layers with oneDNN
    if that is faster, and otherwise does nothing."""
    has_mkl: bool = torch.backends.mkl.is_available()  # type: ignore[no-untyped-call]
    has_both = has_mkl and torch.backends.mkldnn.enabled and hasattr(torch.ops.mkldnn, "_linear_pointwise")
    is_faster = count in FEW_TOKENS and dtype == torch.float32 and device.type == "cpu"
    return _OneDnn() if has_both and is_faster else nullcontext()


class _OneDnn(TorchFunctionMode):
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is torch.nn.functional.linear and len(args) == 3 and _is_plain(*args[:2]):
            return torch.ops.mkldnn._linear_pointwise(*args, "none", [], "")  # noqa: SLF001 - looked for above
        return func(*args, **(kwargs or {}))


def _is_plain(rows: torch.Tensor, weight: torch.Tensor) -> bool:
    """Whether this is an ordinary float32 CPU matmul over a few tokens. That excludes quantized weights (Tensor
    subclasses with their own kernels) and autocast (16-bit `rows`)."""
    is_float32 = type(weight) is torch.nn.Parameter and weight.dtype == rows.dtype == torch.float32 and weight.is_cpu
    return is_float32 and rows.shape[:-1].numel() in FEW_TOKENS
