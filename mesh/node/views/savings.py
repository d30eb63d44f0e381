"""What the caches have saved lately: each agent's prompt tokens of the last hour, and the cluster's summary of them.

The engines' own caches are the baseline, since they would hit without kvmesh. Agents keep the counts, so every node's
``kvmesh top`` and web UI show the same period. No I/O, no clock.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from math import inf
from typing import Final, NamedTuple

from kvmesh.base.wording import counted, listed
from kvmesh.node.problems.forecast import distance_bound, forecast
from kvmesh.node.views.misses import Miss
from kvmesh.protocol.reasons import Reason
from kvmesh.protocol.responses.agent_stats import EvictedTokens, RecentTokens
from kvmesh.protocol.responses.top import Savings

PERIOD_S: Final = 3600
STEP_S: Final = 60
CACHES: Final = ("engine", "memory", "disk", "peer")
OUTCOMES: Final = (*CACHES, "evicted", "other_miss", "new")
"""What became of a prompt token. The last three were prefilled; ``other_miss`` was cached, but could not be loaded."""


class _Step(NamedTuple):
    began_at: float
    tokens: Counter[str]
    evicted_by_distance: Counter[str]


class TokenWindow:
    """One agent's prompt tokens by outcome, for the last `PERIOD_S` in steps of `STEP_S`."""

    def __init__(self, now: float) -> None:
        self._began_at = now
        self._steps: deque[_Step] = deque()
        self._evicted_tokens = 0
        self._evicted_by_distance: Counter[str] = Counter()

    def add(self, tokens: Mapping[str, int], misses: Iterable[Miss], chunk_tokens: int, now: float) -> None:
        """Count a request. `tokens`: by source. `misses`: why its chunks were prefilled, in the prompt's order."""
        step = self._step(now)
        step.tokens.update({source: tokens[source] for source in CACHES})

        left_tokens = tokens["computed"]
        cached_part = sum(tokens[source] for source in CACHES) % chunk_tokens  # of the first missed chunk
        distance_bytes = 0.0
        for miss in misses:
            missed_tokens = min(miss.chunks * chunk_tokens - cached_part, left_tokens)
            step.tokens[_outcome(miss.reason)] += missed_tokens
            left_tokens -= missed_tokens
            cached_part = 0

            # A chunk hits only if all before it do.
            distance_bytes = max(distance_bytes, inf if miss.distance_bytes is None else miss.distance_bytes)
            if miss.reason is Reason.EVICTED:
                self._count_evicted(step, missed_tokens, distance_bytes)
        step.tokens["new"] += left_tokens

    def document(self, now: float) -> RecentTokens:
        """The counts, and the time that they cover."""
        recent = [step for step in self._steps if now - step.began_at <= PERIOD_S]
        return {
            "period_s": round(min(now - self._began_at, PERIOD_S), 1),
            "tokens": {outcome: sum(step.tokens[outcome] for step in recent) for outcome in OUTCOMES},
            "evicted_by_distance": dict(sum((step.evicted_by_distance for step in recent), Counter())),
        }

    def evicted(self) -> EvictedTokens:
        """The tokens lost to eviction since the start, for the metric."""
        return {"tokens": self._evicted_tokens, "by_distance": dict(self._evicted_by_distance)}

    def _step(self, now: float) -> _Step:
        if not self._steps or now >= self._steps[-1].began_at + STEP_S:
            self._steps.append(_Step(now, Counter(), Counter()))
            while now - self._steps[0].began_at > PERIOD_S:
                self._steps.popleft()
        return self._steps[-1]

    def _count_evicted(self, step: _Step, tokens: int, distance_bytes: float) -> None:
        self._evicted_tokens += tokens
        if distance_bytes < inf:
            bound = str(distance_bound(distance_bytes))
            step.evicted_by_distance[bound] += tokens
            self._evicted_by_distance[bound] += tokens


def _outcome(reason: Reason) -> str:
    if reason is Reason.EVICTED:
        return "evicted"
    # Chunks of another namespace have other keys, so nothing shows whether that prompt was ever cached.
    return "new" if reason in (Reason.ABSENT, Reason.OTHER_NAMESPACE) else "other_miss"


def cluster_savings(
    by_node: Mapping[str, RecentTokens | None], memory_bytes: int = 0, *, has_disks: bool = False
) -> Savings:
    """The sum over the agents. None stands for one that does not respond, or whose release does not count.

    `memory_bytes`: the cluster's memory, for the forecast.
    """
    known = {name: recent for name, recent in by_node.items() if recent is not None}
    tokens = {outcome: sum(recent["tokens"].get(outcome, 0) for recent in known.values()) for outcome in OUTCOMES}
    period_s = max((recent["period_s"] for recent in known.values()), default=PERIOD_S)
    period = period_text(period_s)

    limits = []
    if younger := [name for name, recent in known.items() if recent["period_s"] < period_s - STEP_S]:
        limits.append(f"{listed(younger)} started later")
    if unknown := by_node.keys() - known.keys():
        limits.append(f"without {listed(unknown)}")

    scope = f"{period} ({'; '.join(limits)})" if limits else period
    return {
        "period_s": period_s,
        "period": period,
        "tokens": tokens,
        "summary": f"{scope}: {_shares(tokens)}",
        "forecast": forecast(known.values(), memory_bytes, has_disks=has_disks),
    }


def period_text(period_s: float) -> str:
    """The name of a period that ends now: ``last 5 min``."""
    return "last hour" if period_s >= PERIOD_S else f"last {max(round(period_s / 60), 1)} min"


def _shares(tokens: Mapping[str, int]) -> str:
    total = sum(tokens.values())
    if not total:
        return "no engine has reported a request"

    parts = {
        "from the engines' own caches": tokens["engine"],
        "from kvmesh": tokens["memory"] + tokens["disk"] + tokens["peer"],
        "lost to eviction": tokens["evicted"],
        "missed for other reasons": tokens["other_miss"],
        "new": tokens["new"],
    }
    percents = {name: int(100 * count / total + 0.5) for name, count in parts.items()}  # as the web UI rounds
    if not percents["missed for other reasons"]:
        del percents["missed for other reasons"]

    shares = ", ".join(f"{percent}% {name}" for name, percent in percents.items())
    return f"of {counted(total, 'prompt token')}, {shares}"
