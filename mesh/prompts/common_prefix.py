"""The start that several texts or lists of tokens share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


def common_length(sequences: Sequence[Any]) -> int:
    """The length of their longest common prefix. Raises `TypeError` unless they are sequences of one kind."""
    if not sequences:
        return 0

    # What the first and the last in sorted order share, all share.
    first = min(sequences)
    last = max(sequences)

    # Compare slices, and halve them: a Python loop over a million tokens would hold a router's event loop.
    low = 0
    high = min(len(first), len(last))
    while low < high:
        middle = (low + high + 1) // 2
        if first[low:middle] == last[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low
