"""Chooses the requests of a trace that send a retention hint: those that another turn of the conversation follows."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvmesh.replay.model import TracedRequest

WRONG_SHARE: Final = 0.1
"""The share of hints after which no turn follows."""


def followed(requests: Sequence[TracedRequest], chunk_tokens: int) -> set[int]:
    """The indexes of the requests whose whole prompt and output are a prefix of a later one. Prompts without a whole
    chunk of their own cannot be told apart."""
    indexes: set[int] = set()
    last: dict[int, int] = {}
    """The latest request for each id of a last whole chunk. That id stands for the whole prefix."""

    for index, request in enumerate(requests):
        whole = request.input_length // chunk_tokens
        for chunk in reversed(request.hash_ids[:whole]):
            before = last.get(chunk)
            if before is None:
                continue
            earlier = requests[before]
            if request.input_length >= earlier.input_length + earlier.output_length:
                indexes.add(before)
                del last[chunk]
                break

        if whole > 1:
            last[request.hash_ids[whole - 1]] = index
    return indexes


def hints(requests: Sequence[TracedRequest], chunk_tokens: int, share: float, random: Random) -> set[int]:
    """The indexes of the requests that send a hint: this share of those that are followed, and some that are wrong."""
    right = followed(requests, chunk_tokens)
    hinted = {index for index in sorted(right) if random.random() < share}

    others = [index for index in range(len(requests)) if index not in right]
    wrong = round(len(hinted) * WRONG_SHARE / (1 - WRONG_SHARE))
    return hinted | set(random.sample(others, min(wrong, len(others))))
