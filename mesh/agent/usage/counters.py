"""The cache usage of one node's engines: counters, recent gets, and the prefixes that save the most prefill time.

vLLM and `MeshModel` report each *request* once, when its prefill begins. Its prompt tokens are counted by their source,
its row is listed, and its misses and the time that it saved are counted. Its gets add only to the chunk counters.

For other engines each get is listed and counted. Most first make a *lookup*, and get only the chunks that it found. So
the chunks that such a lookup did not find count as missed, too. A tensor-parallel engine gets each chunk once for each
of its shards, so each shard's get is credited with its fraction of the saved time.

The saved time is the estimated prefill time, less the time that the engine waited. Runs on the agent's event loop.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from kvmesh.agent.usage.hot_prefixes import HotPrefixes
from kvmesh.agent.usage.reported_prompts import PrefixLoss
from kvmesh.base.active_rows import ActiveRows
from kvmesh.base.limits import METRICS_MODELS_MAX, OTHER_MODELS
from kvmesh.cost.estimates import FetchRequest
from kvmesh.node.views.misses import Miss
from kvmesh.node.views.savings import TokenWindow
from kvmesh.protocol.reasons import SOURCES, Reason
from kvmesh.protocol.responses.agent_stats import GetStats
from kvmesh.protocol.responses.explain import RecentGet

GETS_REMEMBERED_MAX: Final = 20_000
"""About an hour of a host's requests, at five a second: a slow request is looked up some time later."""
GETS_LISTED_MAX: Final = 1000


class GetRecord(msgspec.Struct):
    """One request, get or lookup, and its result."""

    kind: str
    engine: int
    """The process id of the engine."""
    model: str
    at: float
    took_s: float
    chunks: int
    """How many chunks were requested."""
    found: int
    fetched: int
    bytes_moved: int
    misses: Sequence[Miss]
    chunk_tokens: int
    prompt_tokens: dict[str, int] | None = None
    """For a request: its prompt tokens, by source."""
    label: str = ""
    """The label of the prompt's longest labelled prefix."""
    last_key: bytes = b""
    """For a request: the key of its last whole chunk."""
    request_id: str = ""
    served_as: str = ""
    wait_s: float | None = None

    def document(self, now: float, loss: PrefixLoss | None, *, hides_id: bool) -> RecentGet:
        """The record as JSON. If a router reported a prefix-cache break (`loss`), the never-stored chunks are split
        into those lost to the break and those that are new."""
        absent = sum(miss.chunks for miss in self.misses if miss.reason is Reason.ABSENT)
        lost = None if loss is None else min(loss.tokens // self.chunk_tokens, absent)
        return {
            "kind": self.kind,
            "engine_pid": self.engine,
            "request_id": "" if hides_id else self.request_id,
            "model": self.model,
            "served_as": self.served_as,
            "age_s": round(now - self.at, 3),
            "wait_s": None if self.wait_s is None else round(self.wait_s, 6),
            "took_s": round(self.took_s, 6),
            "chunks": self.chunks,
            "chunk_tokens": self.chunk_tokens,
            "found": self.found,
            "fetched": self.fetched,
            "bytes_moved": self.bytes_moved,
            "misses": [miss.document(now) for miss in self.misses],
            "prompt_tokens": self.prompt_tokens,
            "label": self.label,
            "lost_chunks": lost,
            "new_chunks": None if lost is None else absent - lost,
            "break": loss.cause if loss and lost else None,
        }


class Usage:
    """The counters of one node since its start."""

    def __init__(
        self,
        is_cached: Callable[[bytes], bool] = lambda _key: True,
        base_of: Callable[[bytes], bytes] = lambda space_id: space_id,
    ) -> None:
        """`is_cached`: whether some node has a chunk.
        `base_of`: maps a namespace id to the id of the same namespace without its salt."""
        self._base_of = base_of
        self._counts: Counter[str] = Counter()
        self._missed: Counter[Reason] = Counter()
        self._saved_s = 0.0
        self._prompt_tokens: Counter[str] = Counter()
        self._recent = TokenWindow(time.monotonic())
        self._tokens_by_model = ActiveRows(Counter[str], METRICS_MODELS_MAX, OTHER_MODELS)
        self._began_s = time.monotonic()
        self._last: deque[GetRecord] = deque(maxlen=GETS_REMEMBERED_MAX)
        self.prefixes = HotPrefixes(is_cached)

    def count_get(
        self, get: GetRecord, keys: Sequence[bytes], wanted: FetchRequest, shards: int, rate: float | None
    ) -> None:
        """Count a finished get.

        `shards`: the number of engine processes across which the prompt's KV cache is sharded.
        `rate`: the engine's prefill throughput, in tokens/s.
        """
        self._last.append(get)
        self.count_chunks(get.found, get.fetched)
        self._count_misses(get.misses)
        if get.found:
            share = wanted.size_bytes / wanted.chunk_bytes / shards
            self._count_saving(get, keys, wanted, share * _saved_s(get.found * wanted.chunk_tokens, get.took_s, rate))

    def count_chunks(self, found: int, fetched: int) -> None:
        """Count one get, with its local and its fetched chunks."""
        counts = self._counts
        counts["gets"] += 1
        counts["local_chunks"] += found - fetched
        counts["fetched_chunks"] += fetched

    def count_request(
        self, request: GetRecord, keys: Sequence[bytes], wanted: FetchRequest, rate: float | None, served_as: str = ""
    ) -> None:
        """Count a request whose prefill begins. `served_as` is the served model name.

        Two kinds of request are listed but not counted: warm-ups (``kvmesh warm``), which nobody waits for, and
        handovers, which are not cache hits and are counted at the prefill engine.
        """
        self._last.append(request)
        if request.kind != "request":
            return

        tokens = request.prompt_tokens
        assert tokens is not None
        self._counts.update(("requests", "lookups"))
        self._prompt_tokens.update(tokens)
        self._recent.add(tokens, request.misses, request.chunk_tokens, request.at)

        self._tokens_by_model.use(served_as or request.model or OTHER_MODELS).update(tokens)

        self._count_misses(request.misses)
        if not request.found:
            return
        loaded = tokens["memory"] + tokens["disk"] + tokens["peer"]
        if loaded:
            self._count_saving(request, keys, wanted, _saved_s(loaded, request.took_s, rate), served_as)

    def _count_saving(
        self, get: GetRecord, keys: Sequence[bytes], wanted: FetchRequest, saved_s: float, served_as: str = ""
    ) -> None:
        """Credit the saved prefill time to this node, and to the prefix that was found."""
        self._saved_s += saved_s

        prefix = self.prefixes.hit(keys, get.found, get.model, self._base_of(wanted.space_id))
        prefix.served_as = served_as or prefix.served_as
        prefix.saved_prefill_s += saved_s

    def count_lookup(self, lookup: GetRecord) -> None:
        """Count a lookup after which the engine will get only the chunks that it found."""
        self._last.append(lookup)
        self._counts["lookups"] += 1
        self._count_misses(lookup.misses)

    def stats(self) -> GetStats:
        """The counters."""
        return {
            "requests": self._counts["requests"],
            "gets": self._counts["gets"],
            "lookups": self._counts["lookups"],
            "local_chunks": self._counts["local_chunks"],
            "fetched_chunks": self._counts["fetched_chunks"],
            "missed_chunks": {reason.value: self._missed[reason] for reason in Reason},
            "prompt_tokens": {source: self._prompt_tokens[source] for source in SOURCES},
            "prompt_tokens_by_model": {name: dict(tokens) for name, tokens in self._tokens_by_model.current().items()},
            "saved_prefill_s": round(self._saved_s, 6),
            "recent": self._recent.document(time.monotonic()),
            "evicted": self._recent.evicted(),
        }

    def recent(self) -> Iterator[GetRecord]:
        """The last requests, gets and lookups, the newest first."""
        return reversed(self._last)

    def covered_s(self, now: float) -> float:
        """How far back `recent` is complete."""
        is_full = len(self._last) == self._last.maxlen
        return now - (self._last[0].at if is_full else self._began_s)

    def _count_misses(self, misses: Sequence[Miss]) -> None:
        for miss in misses:
            self._missed[miss.reason] += miss.chunks


def _saved_s(tokens: int, waited_s: float, rate: float | None) -> float:
    return max(0.0, tokens / rate - waited_s) if rate else 0.0
