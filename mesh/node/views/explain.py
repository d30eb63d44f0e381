"""The *explain* query: which nodes hold each chunk of a prompt, and what a get at this node would do with it.

It reads the same cluster index, bandwidths and store as a get, but moves no data. A controller has no store and fetches
no chunks, so it only reports which nodes hold them, or why none does. `explain_load` has the same response for
an engine's whole load. Runs on the event loop.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import islice
from typing import Final

from kvmesh.base.errors import CallerError
from kvmesh.cost.estimates import Estimate, FetchRequest
from kvmesh.cost.price import PrefillCost, fetch_s
from kvmesh.discovery.driver import Discovery
from kvmesh.node.scoring import parameters
from kvmesh.node.views.load_prediction import Prediction
from kvmesh.node.views.local_agent import LocalAgent, LocalCache
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.queries.views import ExplainQuery
from kvmesh.protocol.responses.agent_stats import OWN_DISK
from kvmesh.protocol.responses.explain import ExplainedChunk, ExplainResponse, MissedChunks

EXPLAINED_CHUNKS_MAX: Final = 4096
"""The longest prompt that is explained: a million tokens in chunks of the usual size."""
HOLDERS_NAMED_MAX: Final = 8


class Explainer:
    """Answers *explain* queries from this process's cluster index."""

    def __init__(self, discovery: Discovery, cache: LocalCache, agent: LocalAgent | None) -> None:
        self._discovery = discovery
        self._cache = cache
        self._agent = agent

    def explain(self, query: ExplainQuery, prefill: PrefillCost | None) -> ExplainResponse:
        """The response for one get. `prefill`: the local engines' cost model, used if the query has no throughput."""
        keys = _keys_of(query)
        rate = query.prefill_tokens_per_s or _mean_rate(prefill, len(keys) * query.chunk_tokens)
        deadline = time.monotonic() + query.deadline_s
        wanted = FetchRequest(query.space_id, query.chunk_bytes, query.chunk_tokens, deadline, rate)

        estimate = self._cache.estimate_get(keys, wanted)
        fetches = _fetches(estimate, wanted.size_bytes)
        prediction = Prediction(estimate.chunks, estimate.reason, set(estimate.missing), fetches, query.deadline_s)
        return self.response(query, prediction, None if rate is None else PrefillCost(rate))

    def response(self, query: ExplainQuery, prediction: Prediction, prefill: PrefillCost | None) -> ExplainResponse:
        """Add the holders and miss reasons of the query's chain to a prediction."""
        keys = _keys_of(query)
        found = prediction.chunks
        now = time.monotonic()
        misses = self._cache.misses.find(keys, found, prediction.reason, query.space_id, query.description)
        reasons = [miss.document(now) for miss in misses for _ in range(miss.chunks)]

        local = None
        label = ""
        if self._agent is not None:
            local = found - sum(index < found for index in prediction.missing)
            label = self._agent.label_of(keys)

        return {
            "node": self._discovery.identity.name,
            "chunks": len(keys),
            "found": found,
            "local": local,
            "deadline_s": prediction.deadline_s,
            "prefill_tokens_per_s": _mean_rate(prefill, len(keys) * query.chunk_tokens),
            "map_complete": self._discovery.map.complete,
            "by_chunk": self._by_chunk(keys, query.chunk_tokens, prediction, prefill, reasons),
            "label": label,
        }

    def _by_chunk(
        self,
        keys: Sequence[bytes],
        chunk_tokens: int,
        prediction: Prediction,
        prefill: PrefillCost | None,
        reasons: Sequence[MissedChunks],
    ) -> list[ExplainedChunk]:
        cost = prefill or PrefillCost(parameters.DEFAULT.prefill_tokens_per_s)

        chunks: list[ExplainedChunk] = []
        for index, key in enumerate(keys):
            holders = [run.node for run in self._cache.holders([key], (OWN_DISK,))]
            fetching_s, is_measured = prediction.fetches.get(index, (None, True))
            miss = reasons[index - prediction.chunks] if index >= prediction.chunks else None
            if miss:
                action = "compute"
            elif index in prediction.missing:
                action = "fetch"
            else:
                action = "use"

            chunks.append(
                {
                    "does": action,
                    "holders": holders[:HOLDERS_NAMED_MAX],
                    "copies": len(holders),
                    "fetch_s": fetching_s,
                    "prefill_s": cost.seconds(index * chunk_tokens, (index + 1) * chunk_tokens),
                    "assumed": [name for name, known in (("fetch", is_measured), ("prefill", prefill)) if not known],
                    "reason": miss["reason"] if miss else None,
                    "node": miss["node"] if miss else None,
                    "age_s": miss["age_s"] if miss else None,
                    "differs": miss["differs"] if miss else {},
                }
            )
        return chunks


def _keys_of(query: ExplainQuery) -> Sequence[bytes]:
    keys = unpack_keys(query.keys)
    if len(keys) > EXPLAINED_CHUNKS_MAX:
        raise CallerError(f"the prompt has {len(keys)} chunks: explain accepts at most {EXPLAINED_CHUNKS_MAX}")
    return keys


def _mean_rate(prefill: PrefillCost | None, tokens: int) -> float | None:
    return None if prefill is None else prefill.tokens_per_s_at(tokens / 2)


def _fetches(estimate: Estimate, size_bytes: int) -> dict[int, tuple[float, bool]]:
    """For each chunk to fetch: the seconds from the previous chunk's arrival to its own, and whether that estimate uses
    a measured bandwidth instead of the default."""
    fetches = {}
    indexes = iter(estimate.to_fetch)
    latency_s = estimate.rtt_s  # only the first chunk waits for a round trip

    for count, rate in estimate.stretches:
        bytes_per_s = rate or parameters.DEFAULT.link_bytes_per_s
        for index in islice(indexes, count):
            fetches[index] = fetch_s(size_bytes, bytes_per_s, latency_s), rate is not None
            latency_s = 0.0
    return fetches
