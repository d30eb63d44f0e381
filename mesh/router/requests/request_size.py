"""How much work a request is beyond its first prompt. Invalid values count as absent: the engine refuses them."""

from __future__ import annotations

from typing import Any, Final

from kvmesh.prompts.common_prefix import common_length

SEQUENCES_MAX: Final = 4096
"""A request counts as at most this many sequences."""


def count_in(*values: Any) -> int:
    """The first of `values` that is a positive integer; 0 if none is."""
    return next((value for value in values if isinstance(value, int) and 0 < value < 1 << 31), 0)


def later_tokens(prompts: Any, first_tokens: int) -> int:
    """Estimate the tokens that the later prompts of a batch add, without the prefix that all share."""
    try:
        shared = common_length(prompts)
        unshared = sum(len(prompt) - shared for prompt in prompts[1:])
    except (TypeError, LookupError):
        return 0
    return unshared * first_tokens // max(len(prompts[0]), 1)
