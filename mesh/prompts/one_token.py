"""Rewrites a request so that an engine only prefills its prompt, for ``warm`` and for a prefill engine. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kvmesh.prompts.body import RESPONSES

_RESPONSE_FIELDS: Final = frozenset(
    {
        "max_tokens", "max_completion_tokens", "max_output_tokens", "min_tokens",
        "stream", "stream_options",
        "n", "best_of", "use_beam_search",
        "logprobs", "top_logprobs", "logprob_token_ids", "prompt_logprobs", "echo", "return_token_ids",
        "store", "background",
    }
)  # fmt: skip
"""The fields that concern only the response. They go in groups, since engines refuse some without the others: for
example, ``logprob_token_ids`` without ``logprobs``."""


def with_one_token(request: Mapping[str, Any], path: str) -> dict[str, Any]:
    """The fields of a request to `path` that has the same prompt, and generates one token."""
    kept = {name: value for name, value in request.items() if name not in _RESPONSE_FIELDS}
    if path == RESPONSES:
        return kept | {"max_output_tokens": 1, "store": False}
    return kept | {"max_tokens": 1}
