"""Narrows a large fleet down to the engines that are worth scoring for one prompt.

These are a conversation's own engine, the best engine of the nodes that hold most of the prompt, those that are
prefilling more of it, the idlest engines, and some at random. So the last idle engine of a busy fleet is among them as
soon as it has reported. With zones, the idlest of the best holder's zone are added, since only they can fetch from it.
Engines of another namespace have other keys and holders, so each namespace has a list of its own. No I/O, no clock.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from heapq import nlargest
from itertools import islice
from operator import attrgetter
from typing import Protocol

from kvmesh.discovery.journal.index import Run
from kvmesh.node.scoring.account import EngineAccount
from kvmesh.node.scoring.prompt_router import PromptRouter


class _HasAccount(Protocol):
    account: EngineAccount


class Shortlist[EngineT: _HasAccount]:
    """A snapshot of one namespace's engines, valid until their next load reports. `backlog` is the load to sort by."""

    def __init__(
        self,
        engines: Iterable[EngineT],
        node_of: Callable[[EngineT], str],
        backlog: Callable[[EngineT], float],
        routes: PromptRouter,
    ) -> None:
        self._node_of = node_of
        self._zone_of = routes.zone_of
        self._parameters = routes.parameters
        self._random = routes.random

        self.engines = list(engines)
        self._random.shuffle(self.engines)  # otherwise all routers would try the same idle engine first
        self._idlest_first = OrderedDict.fromkeys(sorted(self.engines, key=backlog))
        self._by_node: dict[str, list[EngineT]] = {}
        for engine in self._idlest_first:
            self._by_node.setdefault(node_of(engine), []).append(engine)

    def for_prompt(self, keys: Sequence[bytes], runs: Sequence[Run]) -> list[EngineT]:
        """The engines to score. `runs`: the nodes that hold the prompt's first chunks. May contain duplicates."""
        counts = self._parameters
        holders = [run for run in runs if run.node in self._by_node]
        first = self._random.randrange(len(holders) or 1)  # so that equal holders take turns
        holders = nlargest(counts.holders_compared, holders[first:] + holders[:first], key=attrgetter("run_chunks"))
        cached_chunks = holders[0].run_chunks if holders else 0

        return [
            *(self._by_node[run.node][0] for run in holders),
            *self._ahead_of_index(keys, cached_chunks),
            *islice(self._idlest_first, counts.idlest_compared),
            *islice(self._in_zone_of_best(runs), counts.idlest_compared),
            *self._random.sample(self.engines, min(counts.random_compared, len(self.engines))),
        ]

    def taken(self, engine: EngineT) -> None:
        """Record that an engine was given a request: move it to the back, so that the next shortlist favours others."""
        if engine in self._idlest_first:
            self._idlest_first.move_to_end(engine)
            on_node = self._by_node[self._node_of(engine)]
            on_node.remove(engine)
            on_node.append(engine)

    def _in_zone_of_best(self, runs: Sequence[Run]) -> Iterable[EngineT]:
        """The engines in the zone of the node that holds most of a prompt, the idlest first."""
        zone = self._zone_of(max(runs, key=attrgetter("run_chunks")).node) if runs else ""
        if not zone:
            return ()
        return (engine for engine in self._idlest_first if self._zone_of(self._node_of(engine)) == zone)

    def _ahead_of_index(self, keys: Sequence[bytes], cached_chunks: int) -> list[EngineT]:
        """The engines that were sent more of a prompt than the cluster index shows, as in a burst."""
        if cached_chunks >= len(keys):
            return []

        key = keys[cached_chunks]
        ahead = [engine for engine in self.engines if key in engine.account.gpu]
        return nlargest(
            self._parameters.holders_compared, ahead, key=lambda engine: engine.account.gpu.cached_chunks(keys)
        )
