"""A router's metrics and access log. `kvmesh.node.web.metrics` exports the metrics to Prometheus.

No client-chosen string becomes a label: a model counts by name only if an engine has listed it. An engine's counters
are dropped when it leaves the pool. No I/O except logging.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable
from math import inf
from typing import Any, Final

from kvmesh.base.active_rows import ActiveRows
from kvmesh.base.limits import METRICS_MODELS_MAX, OTHER_MODELS
from kvmesh.node.scoring.account import SentRequest
from kvmesh.protocol.histogram import Histogram, RecentHistogram
from kvmesh.protocol.responses.stats import RequestStats, RoutedEngine
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.pool import SHORT_OF_CPU, EnginePool
from kvmesh.router.engines.self_check import SelfCheck
from kvmesh.router.requests.breaks import Analysis, BreakCounts

BUCKETS_S: Final = (0.01, 0.025, 0.05, 0.1, 0.175, 0.25, 0.5, 0.75, 1.0, 1.5, 2.5, 5.0, 10.0, 25.0, 60.0, 180.0, 600.0)
DECISIONS: Final = ("cached", "fetch", "uncached", "disaggregated", "stored_response", "load_only")
FALLBACKS: Final = (
    "no_agent", "no_namespace", "no_tokenizer", "tokenizer_error", "tokenizer_timeout", "unreadable", "no_text",
    "stored_response", "too_large", "unknown_key",
)  # fmt: skip
"""Why a prompt was routed by load only: see docs/metrics.md."""
CLIENT_LEFT: Final = 499
"""The status of a request that was cancelled before its response, as in nginx."""
LOGGED_CHARS_MAX: Final = 200

access_log = logging.getLogger(__package__).getChild("access")


class Record:
    """One request, from its first byte to the end of its response."""

    __slots__ = (
        "analysis", "began_s", "engine", "expected_s", "is_inference", "is_known_model", "model", "on_accepted",
        "reason", "status", "ttft_s", "work",
    )  # fmt: skip

    def __init__(self) -> None:
        self.began_s = time.monotonic()
        self.engine: Engine | None = None
        """The engine whose response the client gets."""
        self.status = CLIENT_LEFT
        self.model = self.reason = ""
        self.is_inference = self.is_known_model = False
        self.ttft_s: float | None = None
        """Known only for streamed responses."""
        self.expected_s: float | None = None
        self.work: SentRequest | None = None
        """This and `expected_s` are those of the `Decision` for `engine`."""
        self.analysis: Analysis | None = None
        self.on_accepted: Callable[[], object] | None = None

    def analyse(self) -> None:
        """If an engine has accepted the request, check it for a prefix-cache break and start fetching its chunk keys.
        Idempotent."""
        on_accepted = self.on_accepted
        self.on_accepted = None
        analysis = self.analysis
        if self.engine is None or self.status != 200:
            self.analysis = None
        elif on_accepted is not None:
            if analysis is not None:
                analysis.run(self.model if self.model in self.engine.models else OTHER_MODELS)
            on_accepted()

        if analysis is not None:
            analysis.drop_request()


class Statistics:
    """The counters and latency histograms of one router."""

    def __init__(self, *, logs_access: bool = False, analyses_breaks: bool = True) -> None:
        self.breaks = BreakCounts() if analyses_breaks else None
        self.decisions = Counter(dict.fromkeys(DECISIONS, 0))
        self.fallbacks = Counter(dict.fromkeys(FALLBACKS, 0))
        self.self_check = SelfCheck()
        self.retries = 0

        self._own_statuses = Counter(dict.fromkeys((429, 502, 503), 0))  # start at 0, or Prometheus misses the first
        self._ttft = Histogram(BUCKETS_S)
        self._recent_ttft = RecentHistogram(BUCKETS_S, time.monotonic())
        self._checked_ttft_s = {"expected": 0.0, "observed": 0.0, "error": 0.0}
        self._duration = Histogram(BUCKETS_S)
        self._by_model = ActiveRows(lambda: (Counter[int](), Histogram(BUCKETS_S)), METRICS_MODELS_MAX, OTHER_MODELS)
        self._logs_access = logs_access
        if logs_access:
            access_log.setLevel(logging.INFO)

    def end(self, record: Record, method: str, path: str, client: str | None, request_id: str) -> None:
        """Count a request that has ended."""
        took_s = time.monotonic() - record.began_s
        record.analyse()
        statuses = self._own_statuses if record.engine is None else record.engine.statuses
        statuses[record.status] += 1

        if record.is_inference and record.status == 200:
            self._duration.add(took_s)
            self._check_ttft(record)
            if record.ttft_s is not None:
                self._ttft.add(record.ttft_s)
                self._recent_ttft.add(record.ttft_s, time.monotonic())
        if record.is_inference:
            self._count_model(record)

        if self._logs_access:
            _log_access(record, took_s, method, path, client, request_id)

    def _check_ttft(self, record: Record) -> None:
        """Compare a stream's expected TTFT with the observed one. Both begin when the router has chosen the engine."""
        work = record.work
        if record.expected_s is None or work is None or not work.is_stream or work.begun_at == inf:
            return

        observed_s = work.begun_at - work.sent_at
        self._checked_ttft_s["expected"] += record.expected_s
        self._checked_ttft_s["observed"] += observed_s
        self._checked_ttft_s["error"] += abs(observed_s - record.expected_s)

    def _count_model(self, record: Record) -> None:
        name = record.model
        is_listed = record.is_known_model if record.engine is None else name in record.engine.models

        statuses, ttft = self._by_model.use(name if is_listed or name in self._by_model else OTHER_MODELS)
        statuses[record.status] += 1
        if record.status == 200 and record.ttft_s is not None:
            ttft.add(record.ttft_s)

    def document(self, pool: EnginePool, body_bytes: int) -> RequestStats:
        """All counters, for the stats query."""
        checks = self.self_check.document()
        if pool.lag.is_lasting:
            checks["warnings"].insert(0, SHORT_OF_CPU)

        return {
            "engines": [_engine_document(engine) for engine in pool.all()],
            "state_changes": dict(pool.changes),
            "unavailable_models": len(pool.models.unavailable()),
            "statuses": _by_text(self._own_statuses),
            "decisions": dict(self.decisions),
            "fallbacks": dict(self.fallbacks),
            **checks,
            "retries": self.retries,
            "breaks": None if self.breaks is None else self.breaks.document(),
            "body_bytes": body_bytes,
            "ttft": self._ttft.document(),
            "recent_ttft": self._recent_ttft.document(time.monotonic()),
            "checked_ttft_s": dict(self._checked_ttft_s),
            "duration": self._duration.document(),
            "models": {
                name: {"statuses": _by_text(statuses), "ttft": ttft.document()}
                for name, (statuses, ttft) in self._by_model.current().items()
            },
        }


def _log_access(record: Record, took_s: float, method: str, path: str, client: str | None, request_id: str) -> None:
    values: dict[str, Any] = {
        "method": method,
        "path": path,
        "status": record.status,
        "duration_s": round(took_s, 4),
        "ttft_s": None if record.ttft_s is None else round(record.ttft_s, 4),
        "node": None if record.engine is None else record.engine.node,
        "model": record.model,
        "reason": record.reason,
        "break": None if record.analysis is None else record.analysis.cause,
        "client": client,
        "request_id": request_id,
    }

    fields = {}
    for name, value in values.items():
        if value not in (None, ""):
            fields[name] = value[:LOGGED_CHARS_MAX] if isinstance(value, str) else value
    access_log.info(" ".join(f"{name}={value!r}" for name, value in fields.items()), extra={"fields": fields})


def _engine_document(engine: Engine) -> RoutedEngine:
    return {
        "node": engine.node,
        "url": engine.url,
        "state": engine.state.name,
        "why": "" if engine.state.name == "up" else engine.state.why,
        "base_models": sorted(engine.base_models),
        "failing_adapters": engine.state.failing_adapters,
        "open_requests": engine.running_requests,
        "name": engine.name,
        "statuses": _by_text(engine.statuses),
        "failures": engine.failures,
    }


def _by_text(statuses: Counter[int]) -> dict[str, int]:
    return {str(status): count for status, count in statuses.items()}
