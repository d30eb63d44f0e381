"""What the caches have saved lately: each agent's prompt tokens of the last hour, and the cluster's summary of them.

The engines' own caches are the baseline, since they would hit without kvmesh. Agents keep the counts, so every node's
``kvmesh top`` and web UI show the same period. No I/O, no clock.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from typing import Final

from kvmesh.protocol.reasons import Reason
from kvmesh.protocol.responses.agent_stats import RecentTokens
from kvmesh.protocol.responses.top import Savings
from kvmesh.queries.misses import Miss
from kvmesh.wording import counted, listed

PERIOD_S: Final = 3600
STEP_S: Final = 60
CACHES: Final = ("engine", "memory", "disk", "peer")
OUTCOMES: Final = (*CACHES, "evicted", "other_miss", "new")
"""What became of a prompt token. The last three were prefilled; ``other_miss`` was cached, but could not be loaded."""


class TokenWindow:
    """One agent's prompt tokens by outcome, for the last `PERIOD_S` in steps of `STEP_S`."""

    def __init__(self, now: float) -> None:
        self._began_at = now
        self._steps: deque[tuple[float, Counter[str]]] = deque()

    def add(self, tokens: Mapping[str, int], misses: Iterable[Miss], chunk_tokens: int, now: float) -> None:
        """Count a request. `tokens`: by source. `misses`: why its chunks were prefilled, in the prompt's order."""
        if not self._steps or now >= self._steps[-1][0] + STEP_S:
            self._steps.append((now, Counter()))
            while now - self._steps[0][0] > PERIOD_S:
                self._steps.popleft()

        _, counts = self._steps[-1]
        counts.update({source: tokens[source] for source in CACHES})

        left_tokens = tokens["computed"]
        cached_part = sum(tokens[source] for source in CACHES) % chunk_tokens  # of the first missed chunk
        for miss in misses:
            missed_tokens = min(miss.chunks * chunk_tokens - cached_part, left_tokens)
            counts[_outcome(miss.reason)] += missed_tokens
            left_tokens -= missed_tokens
            cached_part = 0
        counts["new"] += left_tokens

    def document(self, now: float) -> RecentTokens:
        """The counts, and the time that they cover."""
        recent = [counts for began_at, counts in self._steps if now - began_at <= PERIOD_S]
        return {
            "period_s": round(min(now - self._began_at, PERIOD_S), 1),
            "tokens": {outcome: sum(counts[outcome] for counts in recent) for outcome in OUTCOMES},
        }


def _outcome(reason: Reason) -> str:
    if reason is Reason.EVICTED:
        return "evicted"
    # Chunks of another namespace have other keys, so nothing shows whether that prompt was ever cached.
    return "new" if reason in (Reason.ABSENT, Reason.OTHER_NAMESPACE) else "other_miss"


def cluster_savings(by_node: Mapping[str, RecentTokens | None]) -> Savings:
    """The sum over the agents. None stands for one that does not respond, or whose release does not count."""
    known = {name: recent for name, recent in by_node.items() if recent is not None}
    tokens = {outcome: sum(recent["tokens"].get(outcome, 0) for recent in known.values()) for outcome in OUTCOMES}
    period_s = max((recent["period_s"] for recent in known.values()), default=PERIOD_S)
    period = "last hour" if period_s >= PERIOD_S else f"last {max(round(period_s / 60), 1)} min"

    limits = []
    if younger := [name for name, recent in known.items() if recent["period_s"] < period_s - STEP_S]:
        limits.append(f"{listed(younger)} started later")
    if unknown := by_node.keys() - known.keys():
        limits.append(f"without {listed(unknown)}")

    scope = f"{period} ({'; '.join(limits)})" if limits else period
    return {"period_s": period_s, "period": period, "tokens": tokens, "summary": f"{scope}: {_shares(tokens)}"}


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
