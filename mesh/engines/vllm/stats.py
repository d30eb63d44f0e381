"""Passes the connector's counts to vLLM, which shows them as a line in its log and as counters at ``/metrics``.

vLLM itself counts how many prompt tokens came from the mesh (``vllm:external_prefix_cache_hits``, and ``usage`` in a
response).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Self

from vllm.distributed.kv_transfer.kv_connector.v1 import metrics

_COUNTERS = {
    "loads": "Requests for which KV cache was loaded from the mesh",
    "loaded_blocks": "KV cache blocks loaded, summed over all workers",
    "short_loads": "Loads that returned fewer tokens than the lookup found; the rest was recomputed",
    "late_lookups": "Prompts that were prefilled because the lookup at the agent timed out",
    "fetched_bytes": "Bytes fetched from peers for loads",
    "computed_chunks": "Chunks that this engine computed; each is then saved, known or dropped",
    "saved_chunks": "Chunks saved to this node's agent",
    "saved_bytes": "Bytes saved to this node's agent",
    "known_chunks": "Chunks not saved because a node already has them",
    "dropped_chunks": "Chunks not saved: the agent was full or unavailable, or vLLM reused the blocks",
    "task_errors": "Internal errors of background threads in the scheduler's process; each restarts its thread",
    "limits_reached": "Times that a limit cut or refused work in the scheduler's process; the log names it",
    "load_us": "Time spent loading KV cache, in microseconds",
    "save_us": "Time spent saving KV cache, in microseconds",
}


class Counts:
    """The statistics of one interval: a mixin for the stats class of any vLLM connector whose `data` is a dict."""

    counters: Mapping[str, str] = _COUNTERS
    """The counters' names and help texts."""
    data: dict[str, int]

    def reset(self) -> None:
        """Start a new interval."""
        self.data = {}

    def aggregate(self, other: Self) -> Self:
        """Add the counts of another interval."""
        for name, count in other.data.items():
            self.data[name] = self.data.get(name, 0) + count
        return self

    def reduce(self) -> dict[str, int | float]:
        """The counts that are not 0, for the log."""
        return {name: self.data[name] for name in self.counters if self.data.get(name)}

    def is_empty(self) -> bool:
        """Whether all counts are 0."""
        return not any(self.data.values())


class PromCounts:
    """A mixin that exports the connector's counters to Prometheus, labelled by engine."""

    counters: Mapping[str, str] = _COUNTERS
    per_engine_labelvalues: dict[int, list[object]]
    _counter_cls: Any

    def __init__(self, vllm_config: Any, metric_types: Any, labelnames: list[str], per_engine_labelvalues: Any) -> None:
        """Called by vLLM."""
        super().__init__(vllm_config, metric_types, labelnames, per_engine_labelvalues)  # type: ignore[call-arg]
        self._counters = {
            name: self._counter_cls(f"vllm:kvmesh_{name}", text, labelnames=labelnames)
            for name, text in self.counters.items()
        }

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        """Add one interval's counts."""
        labels = self.per_engine_labelvalues[engine_idx]
        for name, count in transfer_stats_data.items():
            if name in self._counters:
                self._counters[name].labels(*labels).inc(count)


class MeshStats(Counts, metrics.KVConnectorStats):  # type: ignore[misc]
    """The metric counters of `MeshConnector`, for vLLM's log."""


class MeshPromMetrics(PromCounts, metrics.KVConnectorPromMetrics):  # type: ignore[misc]
    """The metric counters of `MeshConnector`, for Prometheus."""
