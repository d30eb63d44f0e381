"""Which node a request should go to. The decision needs only the map and what agents last reported, so it is immediate.

If a prompt's tokens are unknown, or the engines' load, the node with the fewest requests is chosen. No I/O.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from math import inf
from typing import NamedTuple

from kvmesh.keys.namespace import Namespace
from kvmesh.routing.loads import NodeLoad
from kvmesh.routing.prompt import InferenceRequest
from kvmesh.routing.route import PromptRouter, loads_of, prompts_of, reason


class Decision(NamedTuple):
    """Where a request goes."""

    node: str
    reason: str
    expected_s: float | None = None
    """Until its first token. None: the node was chosen by load alone."""
    space: Namespace | None = None
    chain: Sequence[bytes] = ()
    """The keys of its prompt."""
    fetch_chunks: int = 0
    """Chunks of the chain that the node should fetch from peers."""


class RequestRouter:
    """Decides. Its owner keeps `loads` fresh: what agents report of their engines, by node."""

    def __init__(self, routes: PromptRouter, max_wait_s: float = inf) -> None:
        self.loads: Mapping[str, NodeLoad] = {}
        self._max_wait_s = max_wait_s
        self._routes = routes

    def decide(self, request: InferenceRequest, running: Mapping[str, int]) -> Decision | None:
        """The best of the nodes in `running`; None if the request would wait too long on each.

        `running`: for each node, the requests that were sent there and are not answered in full. The caller must send
        the request to the chosen node, because later decisions count on it."""
        if request.tokens is None or not any(node in self.loads for node in running):
            return _least(running)
        length = max(len(request.tokens) + request.more_tokens, 1)
        prompts = prompts_of(request, length, loads_of(running, self.loads))
        waiting = {node: requests * length for node, requests in running.items()}  # as if all prompts were this long
        prompt, best, _ = self._routes.weigh(prompts, waiting, running, max_wait_s=self._max_wait_s)
        if best.queue_s > self._max_wait_s:
            return None
        why = reason(best)
        return Decision(best.node, why, best.total_s, prompt.space, prompt.keys, best.fetch_chunks)


def _least(running: Mapping[str, int]) -> Decision:
    fewest = min(running.values())
    node = random.choice([node for node, requests in running.items() if requests == fewest])  # noqa: S311
    return Decision(node, f"by load alone, it has the fewest open requests: {fewest}")
