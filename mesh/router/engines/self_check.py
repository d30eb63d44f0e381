"""Checks the chunk keys that a router predicted against those that engines report, and warns of persistent failures.

A request succeeds even if the router knows nothing about its prompt, so only this check reveals lost cache hits. Only
requests that an engine has accepted are counted: invalid ones say nothing about the router. No I/O except logging.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from typing import Final, Literal, get_args

from kvmesh.base.throttle import ThrottledLog
from kvmesh.protocol.responses.stats import SelfCheckStats

Outcome = Literal["confirmed", "mispredicted", "unreported", "blind"]
"""The result of checking one request.

confirmed: the engine's chunk keys begin with those that the router predicted.
mispredicted: the engine's keys differ from the predicted ones, or show a hit that the router has missed.
unreported: the engine reported no keys.
blind: the router had no keys, and routed by load only."""
OUTCOMES: Final = get_args(Outcome)

RECENT_REQUESTS: Final = 100
LASTING_REQUESTS_MIN: Final = 10
LASTING_SHARE: Final = 0.25
"""Warn about an outcome once at least this fraction of recent requests, and at least `LASTING_REQUESTS_MIN`, have it.
A chat template that drops reasoning tokens stays below this in an LLM agent's session: it causes only one misprediction
per user message."""
WARNING_INTERVAL_S: Final = 600.0

_PROBLEMS: Final = {
    "mispredicted": "are routed by other chunk keys than their engines compute",
    "unreported": "are routed without their engines' chunk keys, so they only have session affinity",
    "blind": "are routed by load only",
}
_REMEDIES: Final = {
    "history": "the chat template rewrites earlier turns; `kvmesh breaks` says how",
    "tokenizer": "the engine builds their prompts in another way than its /tokenize; only first turns suffer",
    "missed_hit": "other nodes cache much more of them than the router saw; send all requests through routers",
    "no_tags": "upgrade kvmesh in the engines and on their agents, and check that the agents are up",
    "no_url": "the engines of a host cannot be told apart; set engine_url in each connector's settings",
    "no_report": "check that their agents are up, and that no proxy before the engines removes the session header",
    "no_agent": "no engine's agent responds; see `kvmesh nodes`",
    "no_namespace": "no engine reports their model; check its name, and that the engines' connectors share",
    "no_tokenizer": "the engines have no /tokenize, or a proxy in front of them hides it",
    "tokenizer_error": "the engines serve them, but refuse to tokenize them; --log-level debug shows the status",
    "tokenizer_timeout": "the engines tokenize too slowly; set VLLM_USE_FASTOKENS=1, or raise --api-server-count",
    "unreadable": "the router cannot read their bodies as JSON",
    "no_text": "the router finds no prompt in their bodies",
    "stored_response": "they continue a stored response, whose prompt the router does not see",
    "too_large": "they exceed a limit of the router, which its log names",
    "unknown_key": "the engines serve them, but their /v1/models does not accept the same API key",
}

log = logging.getLogger(__name__)


class SelfCheck:
    """Counts the key-prediction outcomes of one router's requests."""

    def __init__(self) -> None:
        self._totals = Counter(dict.fromkeys(OUTCOMES, 0))
        self._recent: deque[tuple[Outcome, str]] = deque(maxlen=RECENT_REQUESTS)
        self._warnings = ThrottledLog(log, WARNING_INTERVAL_S)

    def count(self, outcome: Outcome, cause: str = "") -> None:
        """Count one request's outcome. `cause` is a key of `_REMEDIES`, or empty if the outcome is "confirmed"."""
        self._totals[outcome] += 1
        self._recent.append((outcome, cause))
        warning = self._warning(outcome)
        if warning:
            self._warnings.warn(warning)

    def document(self) -> SelfCheckStats:
        """The counts and the current warnings, for the stats query."""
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
