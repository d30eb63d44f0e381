"""What the views of the cluster need from the agent in their own process. A router or a controller has none."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol

from kvmesh.cost.estimates import Estimate, FetchRequest
from kvmesh.discovery.driver import Discovery
from kvmesh.discovery.journal.index import Run
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.views.load_prediction import ChainEstimate
from kvmesh.node.views.misses import MissReasons
from kvmesh.protocol.queries.views import RequestsQuery
from kvmesh.protocol.reasons import Reason
from kvmesh.protocol.responses.agent_stats import PathRow
from kvmesh.protocol.responses.cache_map import LabelRow
from kvmesh.protocol.responses.explain import InspectResponse, RequestsResponse
from kvmesh.protocol.responses.usage import NodeUsage, PrefixKeys


class LocalCache(Protocol):
    """What this node would get of a chain, for *explain*."""

    misses: MissReasons

    def holders(self, keys: Sequence[bytes], exclude: Collection[str]) -> Sequence[Run]:
        """The nodes that hold a prefix of the keys."""

    def estimate_get(self, keys: Sequence[bytes], wanted: FetchRequest) -> Estimate:
        """The expected result of one get."""

    def estimate_load(self, keys: Sequence[bytes], wanted: FetchRequest, node: str) -> ChainEstimate:
        """The result of an engine's lookup, for a load on the agent `node`; "" is this one."""

    def controllers(self, keys: Sequence[bytes]) -> list[str]:
        """The controllers that may know more holders; none if this node's own index suffices."""

    def absent(self, keys: Sequence[bytes]) -> list[bytes]:
        """The keys that are not in this node's memory."""

    async def locate(self, keys: Sequence[bytes], controllers: list[str], timeout_s: float) -> Sequence[Run]:
        """The holders that these controllers know."""

    def told(self, keys: Sequence[bytes], locations: Sequence[Run]) -> AbstractContextManager[None]:
        """Within this block, estimates count the holders from `locate`."""


class LocalAgent(Protocol):
    """The agent's own reports, which its peers get through queries."""

    cache: LocalCache

    def load(self) -> NodeLoad:
        """The load of this node's engines, and its read bandwidth from each peer."""

    def paths(self) -> dict[str, PathRow]:
        """The most recent bandwidth measurement for each peer."""

    def node_usage(self) -> NodeUsage:
        """This node's usage counters."""

    def requests(self, query: RequestsQuery) -> RequestsResponse:
        """This node's part in a search of recent requests."""

    def inspect(self, chain: Sequence[bytes]) -> InspectResponse:
        """What this agent knows of the chunks of a chain."""

    def prefix_keys(self, key: bytes) -> PrefixKeys:
        """The chunk keys of one of the prefixes in `node_usage`."""

    def labels(self) -> list[LabelRow]:
        """The labels of this node's prompts."""

    def label_of(self, keys: Sequence[bytes]) -> str:
        """The label of a prompt's longest labelled prefix."""

    def base_of(self, space_id: bytes) -> bytes:
        """The id of a namespace without its salt."""


class NoCache:
    """The `LocalCache` of a router or a controller: what a node with an empty cache could fetch, if time did not
    matter. Its own index is complete, so it asks no controller."""

    def __init__(self, discovery: Discovery) -> None:
        self.misses = MissReasons(discovery)
        self._discovery = discovery

    def holders(self, keys: Sequence[bytes], exclude: Collection[str]) -> Sequence[Run]:
        return self._discovery.map.runs(keys, exclude=exclude)

    def estimate_get(self, keys: Sequence[bytes], wanted: FetchRequest) -> Estimate:
        found = next((index for index, key in enumerate(keys) if not self._is_reachable(key)), len(keys))
        return Estimate(found, Reason.ABSENT if found < len(keys) else None, range(len(keys)))

    def estimate_load(self, keys: Sequence[bytes], wanted: FetchRequest, node: str) -> ChainEstimate:
        times = [0.0 if self._is_reachable(key) else math.inf for key in keys]
        return ChainEstimate([*times, math.inf].index(math.inf), range(len(keys)), times)

    def controllers(self, keys: Sequence[bytes]) -> list[str]:
        return []

    def absent(self, keys: Sequence[bytes]) -> list[bytes]:
        return list(keys)

    async def locate(self, keys: Sequence[bytes], controllers: list[str], timeout_s: float) -> Sequence[Run]:
        return ()

    def told(self, keys: Sequence[bytes], locations: Sequence[Run]) -> AbstractContextManager[None]:
        return nullcontext()

    def _is_reachable(self, key: bytes) -> bool:
        return any(self._discovery.reach(run.node) for run in self._discovery.map.runs([key]))
