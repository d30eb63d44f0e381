"""Retry state of one proxied request: whether to retry it on another engine, and which engines caused its failures.

A connect timeout is short, so that a request soon goes to another engine. It does not show that the engine is dead: the
router's own link may be out, or the router may have stalled. So a request with no other engine connects again, as TCP
would for a direct request, for up to `HOST_GONE_S`. Runs on the event loop."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection
from math import inf
from typing import Final

import aiohttp
from aiohttp import web

from kvmesh.base.tracebacks import drop_tracebacks
from kvmesh.router.engines.engine import Attempt, Engine, GivenUpError
from kvmesh.router.http.connections import HOST_GONE_S, UNREACHABLE, is_cut_off, is_own_fault
from kvmesh.router.http.refusal import error_text, refusal

TRIES_MAX: Final = 8
"""A request is given up after failing at this many engines, each on another host if possible. If they die, `crashes`
ends it sooner."""
RECONNECT_PAUSE_S: Final = 0.5
"""The pause before a request tries unreachable engines again. Without a route, a connection fails at once."""

log = logging.getLogger(__name__)


class Tries:
    """The engines at which one request has failed.

    `may_repeat`: the request has no side effects. `closed`: the engines that it must not reach, such as those that
    want another API key.
    """

    def __init__(self, may_repeat: bool, closed: Collection[Engine] = ()) -> None:
        self.failed: dict[Engine, str] = {}
        self.gone: set[Engine] = set(closed)
        """The engines that cannot take the request, and have certainly not processed it."""
        self.too_short: set[Engine] = set()
        """The engines whose context is no longer than that of one that has refused the request."""
        self._may_repeat = may_repeat
        self._counted: list[Attempt] = []

        self._cut_off: set[Engine] = set()
        self._reconnect_until = inf
        self.has_timed_out = False
        """The request has failed to connect for `HOST_GONE_S`, and tries only engines that are up."""
        self.has_searched = False
        """The router has looked for a starting engine since the request last reached one."""

    @property
    def excluded(self) -> set[Engine]:
        """The engines that the next attempt avoids."""
        return self.failed.keys() | self.gone | self.too_short

    @property
    def awaited(self) -> set[Engine]:
        """The engines that the request could not reach, and that are back or may soon be."""
        if self.has_timed_out:
            return set()
        return {engine for engine in self._cut_off if engine.may_respond}

    @property
    def may_reuse_connection(self) -> bool:
        """An engine may close an idle connection just as the request is sent, which must not end the request."""
        return self._may_repeat and not self._counted

    @property
    def may_resend(self) -> bool:
        """Whether the request may return to an engine at which it has failed, perhaps on such a connection."""
        return len(self._counted) <= 1

    @property
    def may_retry(self) -> bool:
        """Whether the request can still be retried after the next failure."""
        return self._may_repeat and len(self._counted) < TRIES_MAX - 1

    @property
    def is_over(self) -> bool:
        """Whether the request has used up its attempts and must not be retried."""
        return len(self._counted) >= (TRIES_MAX if self._may_repeat else 1)

    def fail(self, attempt: Attempt, *, counts: bool) -> None:
        """Record a failure. `counts`: the engine may have processed the request."""
        engine = attempt.engine
        self.failed[engine] = attempt.fault or "not found"
        if counts:
            self._counted.append(attempt)
            self._reconnect_until = inf  # it has connected, so a later outage is a new one
            self.has_searched = False
            log.warning("request to %s on %s failed: %s", engine.name, engine.node, attempt.fault)
        else:
            self.gone.add(engine)

    def broke(self, attempt: Attempt, error: Exception) -> web.Response | None:
        """Record an attempt that raised `error`. Returns an error response for the client if a retry would not help."""
        drop_tracebacks(error)
        if isinstance(error, aiohttp.WSServerHandshakeError):
            return refusal(max(error.status, 400), f"{attempt.engine.node} refused the WebSocket: {error.message}")
        if is_own_fault(error):
            return refusal(503, f"the router cannot open another connection: {error_text(error)}")

        attempt.broken = error_text(error)
        if isinstance(error, UNREACHABLE):
            attempt.engine.unreachable(attempt.broken, is_cut_off=is_cut_off(error))
        self.fail(attempt, counts=not isinstance(error, UNREACHABLE))

        if is_cut_off(error) or (isinstance(error, GivenUpError) and attempt.engine.state.is_cut_off):
            now = time.monotonic()
            self._cut_off.add(attempt.engine)
            self._reconnect_until = min(self._reconnect_until, now + HOST_GONE_S)
            self.has_timed_out = now >= self._reconnect_until
        return None

    async def wait_to_reconnect(self) -> bool:
        """Pause, and let the request try the `awaited` engines again. Returns False at once if that is of no use."""
        awaited = self.awaited
        if self.is_over or not awaited:
            return False

        await asyncio.sleep(RECONNECT_PAUSE_S)
        self._cut_off -= awaited
        self.gone -= awaited
        for engine in awaited:
            del self.failed[engine]
        return True

    def settle(self, last: Attempt) -> None:
        """Count the earlier failures against their engines if `last` produced output, so the request was valid."""
        while last.has_output and self._counted:
            self._counted.pop().blame()

    def error(self) -> web.Response:
        """The response after the last failure. It names nodes, not the engines' internal addresses."""
        causes = [f"{engine.node}: {why}" for engine, why in self.failed.items() if engine not in self.gone]
        return refusal(502, "; ".join(causes))
