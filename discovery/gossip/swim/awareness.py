"""Lifeguard's local health score, which memberlist calls awareness.

The score is 0 when this node is healthy. It rises when a probe fails without nacks from the indirect probers, or when
this node has to refute a suspicion. It falls when a probe succeeds. Invariant: 0 <= score < max_score.
"""

from __future__ import annotations


class Awareness:
    """The local health score, which scales probe timeouts."""

    def __init__(self, max_score: int) -> None:
        assert max_score >= 1
        self._max = max_score
        self.score = 0

    def add(self, delta: int) -> None:
        """Change the score within its bounds. A positive `delta` means worse health."""
        self.score = min(max(self.score + delta, 0), self._max - 1)

    def scaled_s(self, timeout_s: float) -> float:
        """Scale a timeout by the score: an unhealthy node waits longer."""
        return timeout_s * (self.score + 1)
