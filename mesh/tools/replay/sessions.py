"""Finds the conversations in a trace, which has no session ids. A sticky load balancer knows them from a header."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import takewhile
from typing import Final

from kvmesh.tools.replay.hints import next_turns
from kvmesh.tools.replay.model import TracedRequest

BRANCHES_MAX: Final = 3
"""A prefix from which more requests branch off is common to many conversations, as a system prompt is. If those counted
as one, sticky sessions would send them all to one node, and look worse than they are."""
ENDS_MAX: Final = 16
"""So is a prefix with which more prompts end. Fewer are retries, or turns that are shorter than a chunk."""
REPEATED_SHARE_MIN: Final = 0.5


def previous_turns(requests: Sequence[TracedRequest], chunk_tokens: int) -> list[int | None]:
    """For each request, the index of the one before it in its conversation; None for a first turn.

    A turn repeats the previous prompt and its response. Clients may also rewrite the end of a history. Such a turn
    follows the last request that had its longest known prefix, if that is most of that request, and not a common one.
    """
    last_users: dict[int, int] = {}
    branches = Counter[int]()
    ends = Counter[int]()
    repeats: dict[int, tuple[int, int]] = {}
    """For each request that repeats most of another: the last id that they share, and the other's index."""

    for index, request in enumerate(requests):
        known = list(takewhile(last_users.__contains__, request.hash_ids))
        if known:
            counts = ends if len(known) == len(request.hash_ids) else branches
            counts[known[-1]] += 1

            before = last_users[known[-1]]
            if len(known) > REPEATED_SHARE_MIN * len(requests[before].hash_ids):
                repeats[index] = (known[-1], before)
        last_users.update(dict.fromkeys(request.stored_ids(), index))

    previous = {index: before for before, index in next_turns(requests, chunk_tokens).items()}
    for index, (id_, before) in repeats.items():
        if branches[id_] <= BRANCHES_MAX and ends[id_] <= ENDS_MAX:
            previous[index] = before
    return [previous.get(index) for index in range(len(requests))]
