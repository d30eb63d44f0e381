"""Counts how well a router knew the prompts that it has routed, and warns if it keeps failing at that.

Every request succeeds even if the router knows nothing of its prompt, so only this shows that cache hits are lost. It
counts the requests that an engine has accepted: a client's invalid ones say nothing of the router. No I/O but the log.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from typing import Any, Final, Literal, get_args

from kvmesh.transport.throttle import ThrottledLog

Outcome = Literal["confirmed", "mispredicted", "unreported", "blind"]
"""The engine's keys begin with those that the router expected; they do not; the engine has reported none; or the router
had no keys, and went by load alone."""
OUTCOMES: Final = get_args(Outcome)

RECENT_REQUESTS: Final = 100
LASTING_REQUESTS_MIN: Final = 10
LASTING_SHARE: Final = 0.25
"""An outcome is lasting if at least this share of the recent requests have it, and `LASTING_REQUESTS_MIN` of them. A
template that drops thinking causes fewer mispredictions in an agent's session: one for each question of the user."""
WARNING_INTERVAL_S: Final = 600.0

_PROBLEMS: Final = {
    "mispredicted": "are routed by other chunk keys than their engines compute",
    "unreported": "are routed without their engines' chunk keys, so conversations only stay on their engines",
    "blind": "are routed by load only",
}
_REMEDIES: Final = {
    "history": "the chat template rewrites earlier turns; `kvmesh breaks` says how",
    "tokenizer": "the engine builds their prompts in another way than its /tokenize; only first turns suffer",
    "no_tags": "upgrade kvmesh in the engines and on their agents, and check that the agents are up",
    "no_report": "check that their agents are up, and that no proxy before the engines removes the session header",
    "no_agent": "no engine's agent responds; see `kvmesh nodes`",
    "no_namespace": "no engine reports their model; check that the engines run with the connector",
    "no_tokenizer": "the engines have no /tokenize, or a proxy in front of them hides it",
    "tokenizer_error": "the engines serve them, but refuse to tokenize them; --log-level debug shows the status",
    "tokenizer_timeout": "the engines tokenize too slowly; set VLLM_USE_FASTOKENS=1, or raise --api-server-count",
    "unreadable": "the router cannot read their bodies as JSON",
}

log = logging.getLogger(__name__)


class SelfCheck:
    """The outcomes of one router."""

    def __init__(self) -> None:
        self._totals = Counter(dict.fromkeys(OUTCOMES, 0))
        self._recent: deque[tuple[Outcome, str]] = deque(maxlen=RECENT_REQUESTS)
        self._warnings = ThrottledLog(log, WARNING_INTERVAL_S)

    def count(self, outcome: Outcome, cause: str = "") -> None:
        """Count a request. `cause`: a key of `_REMEDIES`, unless it is confirmed."""
        self._totals[outcome] += 1
        self._recent.append((outcome, cause))
        warning = self._warning(outcome)
        if warning:
            self._warnings.warn(warning)

    def document(self) -> dict[str, Any]:
        """The counts and the current warnings, for *stats*."""
        warnings = (self._warning(outcome) for outcome in OUTCOMES)
        return {
            "checks": dict(self._totals),
            "recent_checks": dict.fromkeys(OUTCOMES, 0) | Counter(outcome for outcome, _ in self._recent),
            "warnings": [warning for warning in warnings if warning],
        }

    def _warning(self, outcome: Outcome) -> str:
        if outcome == "confirmed":
            return ""

        causes = Counter(cause for recent, cause in self._recent if recent == outcome)
        if causes.total() < max(LASTING_REQUESTS_MIN, LASTING_SHARE * len(self._recent)):
            return ""

        [(cause, _)] = causes.most_common(1)
        return f"many requests {_PROBLEMS[outcome]}: {_REMEDIES[cause]}"
