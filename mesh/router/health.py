"""Whether an engine answers requests, not only whether its port takes connections.

Each answer counts; a client that leaves does not. An engine that fails one request after the other rests for a while:
it gets none as long as another engine can take them. Then it gets one more chance, and after each failure it rests for
longer. An engine also rests while it begins no answer: its GPU may hang, while its server takes requests and its last
load is reported again and again. Only streams show that, because other answers begin when they are complete. An engine
may fail for one of its models alone, so models are counted separately. No I/O.
"""

from __future__ import annotations

from typing import Final

FAILURES_MAX: Final = 3
"""An engine rests after so many failures in a row."""
REST_S: Final = 5.0
REST_MAX_S: Final = 60.0
STALL_S: Final = 30.0
"""An engine that has begun no answer for this time hangs, if there are streams to begin or clients that give up."""
FAILED: Final = frozenset((500, 502, 503, 504))
"""The statuses of an engine that fails. Others are answers to a wrong request."""


class Health:
    """The requests to one engine for one model."""

    def __init__(self) -> None:
        self._failures = 0
        self._rests_until = 0.0
        self._streams_to_begin = 0
        self._silent_since = 0.0
        self.answered_at = 0.0

    def await_stream(self, now: float) -> None:
        """The engine got a request for a stream."""
        if not self._streams_to_begin:
            self._silent_since = now
        self._streams_to_begin += 1

    def end_waiting(self) -> None:
        """Such a stream has begun, or its request has ended before that."""
        self._streams_to_begin -= 1

    def answers(self, now: float) -> None:
        """The engine begins to answer a request of any kind."""
        self._silent_since = self.answered_at = now

    def add(self, now: float, *, ok: bool) -> None:
        """Count a request."""
        if ok:
            self._failures, self._rests_until = 0, 0.0
        elif now >= self._rests_until:  # those that were sent before it rested say nothing new
            self._failures += 1
            if (more := self._failures - FAILURES_MAX) >= 0:
                self._rests_until = now + min(REST_S * 2 ** min(more, 16), REST_MAX_S)

    def rests(self, now: float) -> bool:
        """Whether others should take the requests."""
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
        """Of the engine's answer. 0: it has not begun."""
        self.is_broken = False
        """The engine gave no answer, or not all of it."""

    def answer(self, status: int, now: float) -> None:
        """The engine begins to answer."""
        self.status = status
        self._health.answers(now)
        self._end_waiting()

    def end(self, now: float) -> None:
        """The answer is complete, the engine has failed, or the client has left."""
        self._end_waiting()
        if self.is_broken or self.status in FAILED:
            self._health.add(now, ok=False)
        elif self.status:
            self._health.add(now, ok=True)
        elif now - max(self._began, self._health.answered_at) >= STALL_S:  # it has answered no other request either
            self._health.add(now, ok=False)

    def _end_waiting(self) -> None:
        if self._awaits_stream:
            self._awaits_stream = False
            self._health.end_waiting()
