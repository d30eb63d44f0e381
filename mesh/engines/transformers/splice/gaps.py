"""Computes the tokens that a spliced KV cache lacks, all in one forward pass.

Every forward pass reads all weights, however few tokens it has. Filling the gaps before generate() would cost two
passes, since generate() computes the prompt's last token itself. So a hook makes generate()'s own first pass compute
the tokens of all gaps. Runs in the caller's thread.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, NamedTuple

import torch

from kvmesh.engines.transformers.compat import GenerationMixin, cache_in_place
from kvmesh.engines.transformers.prefill import forward_pass
from kvmesh.engines.transformers.splice.few_tokens import few_tokens


class Gaps(NamedTuple):
    """A prompt's partly filled KV cache: `state` is ``[layers, 2, kv_heads, tokens, head_dim]``, and `columns` are the
    token positions still to be computed. They always include the last position."""

    state: torch.Tensor
    columns: torch.Tensor
    tokens: torch.Tensor
    """The token ids at `columns`."""


def fill(model: Any, gaps: Gaps) -> None:
    """Compute the gaps, in place in `gaps.state`."""
    inputs = _inputs(gaps)
    with _fast(gaps):
        forward_pass(model, _cache(model, gaps), inputs.pop("input_ids"), **inputs)


@contextmanager
def filled_by_generate(model: Any, gaps: Gaps) -> Iterator[Any]:
    """The cache for one call of `model.generate`, whose first pass computes the gaps. Other calls are not changed."""
    cache = _cache(model, gaps)
    waiting = [_inputs(gaps)]
    first_pass = ExitStack()

    # `kwargs` is optional: PyTorch omits it if another thread's pass runs a hook while that is being added or removed.
    def before(_: Any, args: Any, kwargs: dict[str, Any] | None = None) -> Any:
        if not waiting or not is_ours(kwargs):
            return None
        first_pass.enter_context(_fast(gaps))
        return args, (kwargs or {}) | waiting.pop()

    def after(_: Any, __: Any, kwargs: Any, output: Any = None) -> None:
        if output is not None and is_ours(kwargs):
            first_pass.close()

    def is_ours(kwargs: dict[str, Any] | None) -> bool:
        return kwargs is not None and any(value is cache for value in kwargs.values())

    # generate() calls the model that is inside of torch.compile's wrapper.
    inner: Any = next((part for part in model.modules() if isinstance(part, GenerationMixin)), model)
    with (
        inner.register_forward_pre_hook(before, with_kwargs=True),
        inner.register_forward_hook(after, with_kwargs=True),
        first_pass,
    ):
        yield cache


def _cache(model: Any, gaps: Gaps) -> Any:
    return cache_in_place(model, gaps.state[:, :, None], gaps.columns.to(gaps.state.device))


def _inputs(gaps: Gaps) -> dict[str, torch.Tensor]:
    """The arguments of forward(): the missing tokens, their positions in the prompt, and a causal attention mask."""
    state, columns, tokens = gaps
    hidden = torch.arange(state.shape[3])[None] > columns[:, None]
    mask = torch.zeros(hidden.shape, dtype=state.dtype).masked_fill(hidden, torch.finfo(state.dtype).min)
    inputs = {"input_ids": tokens, "position_ids": columns, "attention_mask": mask[None]}
    return {name: value[None].to(state.device) for name, value in inputs.items()}


def _fast(gaps: Gaps) -> AbstractContextManager[Any]:
    return few_tokens(len(gaps.tokens), gaps.state.dtype, gaps.state.device)
