"""Chooses which requests of a trace send a retention hint, based on whether their conversation has a later turn."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvmesh.tools.replay.model import TracedRequest

WRONG_SHARE: Final = 0.1
"""The fraction of hints that are false positives: the conversation has no later turn."""


def next_turns(requests: Sequence[TracedRequest], chunk_tokens: int) -> dict[int, int]:
    """Maps the index of each request whose whole prompt and output are a prefix of a later one to that one's index.
    Prompts that differ only after their last full chunk cannot be told apart."""
    indexes: dict[int, int] = {}
    last: dict[int, int] = {}
    """Maps the id of a prompt's last full chunk, which identifies its whole prefix, to the latest such request."""

    for index, request in enumerate(requests):
        whole = min(request.input_length // chunk_tokens, len(request.hash_ids))
        for chunk in reversed(request.hash_ids[:whole]):
            before = last.get(chunk)
            if before is None:
                continue
            earlier = requests[before]
            if request.input_length >= earlier.input_length + earlier.output_length:
                indexes[before] = index
                del last[chunk]
                break

        if whole > 1:
            last[request.hash_ids[whole - 1]] = index
    return indexes


def hints(requests: Sequence[TracedRequest], chunk_tokens: int, share: float, random: Random) -> set[int]:
    """The indexes of the requests that send a retention hint: a random fraction `share` of those that have a later
    turn, plus false positives (`WRONG_SHARE`)."""
    right = next_turns(requests, chunk_tokens)
    hinted = {index for index in sorted(right) if random.random() < share}

    others = [index for index in range(len(requests)) if index not in right]
    wrong = round(len(hinted) * WRONG_SHARE / (1 - WRONG_SHARE))
    return hinted | set(random.sample(others, min(wrong, len(others))))
