"""Defines `Generation`, the plain-data result of a `MeshModel.generate` call in the transformers integration."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch


@dataclass(frozen=True, slots=True)
class Generation:
    """The result of `MeshModel.generate`, with cache statistics. Times are seconds since the start of the call."""

    output: Any
    """The result of `model.generate`: a tensor, or a ModelOutput with `return_dict_in_generate`."""
    sequences: torch.Tensor
    """Prompts and outputs, `[prompts, columns]`, left-padded, as `model.generate` returns them."""
    prompt_columns: int
    """The column in `sequences` where the outputs start."""
    prompt_tokens: int
    """Prompt tokens, without padding. Like the following counts, it is summed over the batch."""
    tokens_reused: int
    """Prompt tokens whose KV cache was loaded from the mesh."""
    tokens_reused_by_row: tuple[int, ...]
    """`tokens_reused` for each prompt."""
    tokens_fetched: int
    """Tokens in chunks that were fetched from peers for this call. Each chunk counts once."""
    tokens_computed: int
    """Prompt tokens that this model prefilled."""
    tokens_published: int
    """Tokens in chunks that this call newly stored on the local agent."""
    bytes_moved: int
    """Bytes fetched from peers for this call."""
    load_s: float
    """The time to look up, fetch and copy the KV cache. It is part of `ttft_s`."""
    ttft_s: float
    """Time to first token (TTFT), including the load."""
    total_s: float
    """The time until the call returned, including storing new chunks."""
    bypass_reason: str | None = None
    """Why this call bypassed the mesh ("asked to" for `use_mesh=False`), or None."""
    mesh_error: str | None = None
    """The error if the mesh failed, or None. The call then continued without the mesh."""
    tokens_spliced: int = 0
    """The part of `tokens_reused` that came from non-prefix KV reuse (`near`; experimental and approximate)."""
    encoder_outputs_reused: int = 0
    """Multimodal encoder outputs that were loaded from the mesh instead of computed."""

    @property
    def answers(self) -> torch.Tensor:
        """The generated tokens, `[prompts, tokens]`, for `tokenizer.batch_decode(…, skip_special_tokens=True)`."""
        return self.sequences[:, self.prompt_columns :]
