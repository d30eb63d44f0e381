"""The order of documents in a prompt in which most of its beginning is cached.

A cache of prefixes finds a document only behind what stood before it the last time. Retrievers return documents in
changing order, so the beginnings of such prompts rarely match. Where the order does not matter, this finds one that
does. The engine computes the prompt as any other one: nothing is approximate.

Pure functions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from kvmesh.keys.namespace import ROOT_KEY, Namespace

if TYPE_CHECKING:
    from kvmesh.keys.namespace import Tokens

LOOKAHEAD_TRIES_MAX: Final = 2048
"""Documents that one search tries behind others that complete no chunk. Such sequences grow exponentially in number,
and the search runs on the agent's loop."""


def best_order(
    space: Namespace,
    front: Tokens,
    documents: Sequence[Tokens],
    run_of: Callable[[Sequence[bytes]], int],
    *,
    keep_last: int = 0,
) -> tuple[list[int], int]:
    """The indexes of `documents` in the best order behind `front`, and how many chunks are cached then. Documents that
    continue no cached beginning stay in their order, and the last `keep_last` at the end.

    `run_of` returns how many chunks of a chain are cached, from its front.
    """
    left = list(range(len(documents) - keep_last))
    placed: list[int] = []
    chain = list(space.chain(front))
    tail = list(front[len(chain) * space.chunk_tokens :])
    """The tokens behind the last whole chunk."""
    held, tries, size = run_of(chain), 0, space.chunk_tokens
    needed = size + space.lookahead_tokens
    while left and held == len(chain):
        found: list[tuple[int, list[int], list[bytes], list[int]]] = []
        parent = chain[-1] if chain else ROOT_KEY
        starts: deque[tuple[list[int], list[int]]] = deque([([], tail)])  # documents that complete no chunk, and tokens
        while starts and not found and (not starts[0][0] or tries < LOOKAHEAD_TRIES_MAX):
            before, tokens = starts.popleft()
            for index in (index for index in left if index not in before):
                tries += bool(before)
                start = [*tokens, *documents[index][: needed - len(tokens)]]
                if len(start) < needed:
                    starts.append(([*before, index], start))
                elif run_of(space.extend(parent, start)):
                    more = space.extend(parent, whole := [*tokens, *documents[index]])
                    if (run := run_of([*chain, *more])) > held:
                        found.append((run, [*before, index], more, whole[len(more) * size :]))
        if not found:
            break
        held, best, more, tail = max(found, key=lambda one: one[0])
        chain += more
        placed += best
        left = [index for index in left if index not in best]
    return [*placed, *left, *range(len(documents) - keep_last, len(documents))], held
