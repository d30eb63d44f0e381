"""What an agent reports about itself: its engines' load, their requests, and its chunks. Runs on the event loop."""

from __future__ import annotations

import functools
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any

from kvmesh.agent.own_cache import OwnCache
from kvmesh.agent.sessions.context import AgentContext
from kvmesh.agent.usage.counters import GETS_LISTED_MAX, GetRecord
from kvmesh.agent.usage.hot_prefixes import PREFIXES_TOLD_MAX
from kvmesh.agent.usage.inspection import chunk_rows, label_rows
from kvmesh.agent.usage.recent_requests import select
from kvmesh.agent.usage.reported_prompts import PrefixLoss
from kvmesh.discovery.journal.journal import Journal
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.views.local_agent import LocalCache
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.queries.prompts import PromptBreakQuery, PromptKeysQuery, PromptListQuery
from kvmesh.protocol.queries.table import Access, Later, QueryTable
from kvmesh.protocol.queries.views import (
    ChangesQuery,
    EngineQuery,
    InspectQuery,
    LastGetsQuery,
    PrefixKeysQuery,
    RequestsQuery,
    UsageQuery,
)
from kvmesh.protocol.responses.agent_stats import OWN_DISK, PathRow
from kvmesh.protocol.responses.cache_map import LabelRow
from kvmesh.protocol.responses.explain import InspectResponse, LastGetsResponse, RecentGet, RequestsResponse
from kvmesh.protocol.responses.stats import StatsResponse
from kvmesh.protocol.responses.usage import NodeUsage, PrefixKeys


class AgentReports:
    """An agent's `LocalAgent`, and the read-only queries that only it answers.

    `stats` returns the counters of its process, and `measured_paths` the bandwidth to its peers and disks.
    """

    def __init__(
        self,
        context: AgentContext,
        journal: Journal,
        stats: Callable[[], StatsResponse],
        measured_paths: Callable[[], list[PathRow]],
    ) -> None:
        self.cache: LocalCache = OwnCache(context.held, context.fetcher, context.directory, context.misses)
        self._parts = context
        self._journal = journal
        self._labels = context.held.provenance.shown
        self._stats = stats
        self._measured_paths = measured_paths

    def add_queries(self, table: QueryTable) -> None:
        """Have `table` answer with these reports, and with the prompts that routers have tagged."""
        table.add(LastGetsQuery, Access.READER, functools.partial(self._gets, hides_ids=True))
        table.add(LastGetsQuery, Access.MEMBER, functools.partial(self._gets, hides_ids=False))
        table.add(UsageQuery, Access.MEMBER, lambda _: self.node_usage())
        table.add(PrefixKeysQuery, Access.MEMBER, lambda query: self.prefix_keys(query.key))
        table.add(InspectQuery, Access.MEMBER, self._inspect)
        table.add(ChangesQuery, Access.MEMBER, self._changes)
        table.add(EngineQuery, Access.MEMBER, self._engine)

        prompts = self._parts.prompts
        table.add(PromptListQuery, Access.MEMBER, lambda query: prompts.listed_since(query.seq, time.monotonic()))
        table.add(PromptKeysQuery, Access.MEMBER, lambda query: prompts.keys(query, time.monotonic()))
        table.add(PromptBreakQuery, Access.MEMBER, self._note_break)

    def load(self) -> NodeLoad:
        """The load of this node's engines, and its read bandwidth from each peer."""
        paths = self.paths(with_peer_disks=False)  # a peer's disk bandwidth is not that of its memory
        rates = {peer: rate for peer, path in paths.items() if (rate := path["bytes_per_s"])}

        is_draining = self._parts.held.handovers.is_draining
        load = self._parts.engines.load(time.monotonic(), rates, is_draining=is_draining)
        load.prompt_seq = self._parts.prompts.seq
        load.disk_bytes = self._parts.held.disk_bytes
        load.total_bytes_per_s = self._parts.fetcher.reads.rates.link_bytes_per_s(time.monotonic()) or 0.0
        return load

    def _gets(self, query: LastGetsQuery, *, hides_ids: bool) -> LastGetsResponse:
        records = islice(self._parts.usage.recent(), min(query.count, GETS_LISTED_MAX))
        return {"node": self._parts.node, "gets": self._documents(records, hides_ids=hides_ids)}

    def requests(self, query: RequestsQuery) -> RequestsResponse:
        """This node's part in a search of recent requests."""
        usage = self._parts.usage
        records = select(usage.recent(), query, self._parts.prompts.loss_of)
        rows = self._documents(records, hides_ids=query.hides_ids)
        return {
            "requests": [{"node": self._parts.node, **row} for row in rows],
            "searched": 1,
            "silent": [],
            "covered_s": round(usage.covered_s(time.monotonic()), 1),
            "view_gap": "",
        }

    def _documents(self, records: Iterable[GetRecord], *, hides_ids: bool) -> list[RecentGet]:
        now = time.monotonic()
        loss_of = self._parts.prompts.loss_of
        return [record.document(now, loss_of(record.last_key), hides_id=hides_ids) for record in records]

    def node_usage(self) -> NodeUsage:
        """This node's usage counters, for `kvmesh top`."""
        stats = self._stats()
        gets = stats["gets"]
        sharing = stats["sharing"]
        store = stats["store"]

        prefixes = self._parts.usage.prefixes.best(PREFIXES_TOLD_MAX)
        labels = self._labels.of([prefix.key for prefix in prefixes])
        for prefix, label in zip(prefixes, labels, strict=True):
            prefix.label = label

        received: Counter[str] = Counter()
        for path in stats["fetch"]["paths"]:
            if path["peer"] != OWN_DISK:
                received[path["peer"]] += path["bytes"]

        return NodeUsage(
            gets=gets["gets"],
            local_chunks=gets["local_chunks"],
            fetched_chunks=gets["fetched_chunks"],
            missed_chunks=gets["missed_chunks"],
            saved_prefill_s=gets["saved_prefill_s"],
            bytes_in=sharing["received_bytes"],
            bytes_out=sharing["sent_bytes"],
            received=received,
            held_bytes=store["chunk_bytes"],
            memory_bytes=store["capacity_bytes"],
            prefixes=prefixes,
            disk=stats.get("disk"),
            kept_for=store["kept_for"],
            requests=gets["requests"],
            prompt_tokens=gets["prompt_tokens"],
            tenants=self._parts.tenants.largest(),
            spilled_chunks=store["spilled"],
            unspilled_chunks=store["unspilled"],
            recent=gets["recent"],
            prompt_tokens_by_model=gets["prompt_tokens_by_model"],
        )

    def inspect(self, chain: Sequence[bytes]) -> InspectResponse:
        """What this agent knows of the chunks of a chain."""
        chunks = chunk_rows(self._parts.held, self._parts.catalog, chain, self.load().prefill_tokens_per_s)
        return {"node": self._parts.node, "chunks": chunks}

    def _inspect(self, query: InspectQuery) -> InspectResponse | Later:
        async def of_label() -> InspectResponse:
            rate = self.load().prefill_tokens_per_s
            chunks, totals = await label_rows(self._parts.held, self._parts.catalog, query.label, rate)
            return {"node": self._parts.node, "chunks": chunks, "totals": totals}

        return Later(of_label) if query.label and not query.keys else self.inspect(unpack_keys(query.keys))

    def prefix_keys(self, key: bytes) -> PrefixKeys:
        """The chunk keys of one of the prefixes in `node_usage`."""
        return self._parts.usage.prefixes.keys_of(key)

    def labels(self) -> list[LabelRow]:
        """The labels of this node's prompts."""
        return self._labels.summary()

    def label_of(self, keys: Sequence[bytes]) -> str:
        """The label of a prompt's longest labelled prefix."""
        return self._labels.of_prompt(keys)

    def base_of(self, space_id: bytes) -> bytes:
        """The id of a namespace without its salt."""
        return self._parts.catalog.base_of(space_id)

    def _engine(self, query: EngineQuery) -> dict[str, Any]:
        return {"serves": self._parts.engines.served_at(query.url, query.is_loopback, time.monotonic())}

    def _note_break(self, query: PromptBreakQuery) -> dict[str, Any]:
        self._parts.prompts.note_break(query.tag, PrefixLoss(query.cause, query.lost_tokens))
        return {}

    def _changes(self, query: ChangesQuery) -> dict[str, Any]:
        """The indexes of the `keys` that this agent holds, and its evictions since `seq` (None if they are unknown). A
        chunk that is only in a GPU does not count as held."""
        journal = self._journal
        evicted = journal.evicted_since(query.seq) if query.epoch == journal.epoch else None
        return {
            "epoch": journal.epoch,
            "seq": journal.seq,
            "held": [index for index, key in enumerate(unpack_keys(query.keys)) if journal.holdings.shares(key)],
            "evicted": None if evicted is None else [key.hex() for key in evicted],
        }

    def paths(self, *, with_peer_disks: bool = True) -> dict[str, PathRow]:
        """The most recent bandwidth measurement for each peer."""
        paths = self._measured_paths()
        paths = [path for path in paths if with_peer_disks or path["tier"] != "disk" or path["peer"] == OWN_DISK]
        return {path["peer"]: path for path in sorted(paths, key=_newest_last)}


def _newest_last(path: PathRow) -> float:
    ages_s = (float(age_s) for age_s in (path["age_s"], path["confirmed_age_s"]) if age_s is not None)
    return -min(ages_s, default=math.inf)
