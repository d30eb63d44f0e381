"""A circuit breaker: tracks whether an engine serves requests, not only whether its port accepts connections.

Each response counts; a client disconnect does not. After consecutive failures an engine *rests*: it gets no request as
long as another engine can take it. Then it gets one more chance, and each further failure makes it rest longer. An
engine also rests while it begins no response: its GPU may hang while its server accepts requests and its last load is
still reported. Only streams show that, because other responses begin when they are complete. An engine may fail for
just one of its models, so models are counted separately. No I/O.
"""

from __future__ import annotations

from typing import Final

FAILURES_MAX: Final = 3
"""An engine rests after so many failures in a row."""
REST_S: Final = 5.0
REST_MAX_S: Final = 60.0
STALL_S: Final = 30.0
"""An engine counts as hung if it begins no response for this long, while streams wait or clients give up."""
FAILED: Final = frozenset((500, 502, 503, 504))
"""The statuses that count as an engine's failure. Other errors are the client's fault."""


class Health:
    """The requests to one engine for one model."""

    def __init__(self) -> None:
        self._failures = 0
        self._rests_until = 0.0
        self._streams_to_begin = 0
        self._silent_since = 0.0
        self.answered_at = 0.0

    def await_stream(self, now: float) -> None:
        """Record that a streaming request was sent to the engine."""
        if not self._streams_to_begin:
            self._silent_since = now
        self._streams_to_begin += 1

    def end_waiting(self) -> None:
        """Record that a streaming request got its first bytes, or ended without any."""
        self._streams_to_begin -= 1

    def answers(self, now: float) -> None:
        """Record that the engine has begun a response, streamed or not."""
        self._silent_since = self.answered_at = now

    def add(self, now: float, *, ok: bool) -> None:
        """Count a request."""
        if ok:
            self._failures, self._rests_until = 0, 0.0
        elif now >= self._rests_until:  # requests sent before the rest began do not prolong it
            self._failures += 1
            if (more := self._failures - FAILURES_MAX) >= 0:
                self._rests_until = now + min(REST_S * 2 ** min(more, 16), REST_MAX_S)

    def rests(self, now: float) -> bool:
        """Whether the engine is backed off or hung, so that other engines should take its requests."""
        return now < self._rests_until or (self._streams_to_begin > 0 and now - self._silent_since >= STALL_S)


class Attempt:
    """One request at one engine. Its end says whether the engine failed."""

    def __init__(self, health: Health, now: float, *, is_stream: bool = False) -> None:
        self._health = health
        self._began = now
        self._awaits_stream = is_stream
        if is_stream:
            health.await_stream(now)
        self.status = 0
        """The HTTP status of the engine's response. 0: the response has not begun."""
        self.is_broken = False
        """The engine's response was missing or incomplete."""

    def answer(self, status: int, now: float) -> None:
        """Record that the engine's response has begun."""
        self.status = status
        self._health.answers(now)
        self._end_waiting()

    def end(self, now: float) -> None:
        """Count the outcome, once the response is complete, the engine has failed, or the client has disconnected."""
        self._end_waiting()
        if self.is_broken or self.status in FAILED:
            self._health.add(now, ok=False)
        elif self.status:
            self._health.add(now, ok=True)
        elif now - max(self._began, self._health.answered_at) >= STALL_S:  # no other request got a response either
            self._health.add(now, ok=False)

    def _end_waiting(self) -> None:
        if self._awaits_stream:
            self._awaits_stream = False
            self._health.end_waiting()
