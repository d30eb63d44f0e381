"""Retry state of one proxied request: whether to retry it on another engine, and which engines caused its failures.

Runs on the event loop."""

from __future__ import annotations

import logging
from typing import Final

import aiohttp
from aiohttp import web

from kvmesh.router.connections import UNREACHABLE, is_cut_off, is_own_fault
from kvmesh.router.engine import Attempt, Engine
from kvmesh.router.refusal import error_text, refusal

TRIES_MAX: Final = 2
"""A request is given up after failing at this many engines, since it may be what crashes them."""

log = logging.getLogger(__name__)


class Tries:
    """The engines at which one request has failed. `may_repeat`: the request has no side effects."""

    def __init__(self, may_repeat: bool) -> None:
        self.failed: dict[Engine, str] = {}
        self.gone: set[Engine] = set()
        """The failed engines that have certainly not processed the request."""
        self._may_repeat = may_repeat
        self._counted: list[Attempt] = []

    @property
    def is_first(self) -> bool:
        """Whether the request can still be retried after the next failure."""
        return self._may_repeat and not self._counted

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
            log.warning("request to %s on %s failed: %s", engine.name, engine.node, attempt.fault)
        else:
            self.gone.add(engine)

    def broke(self, attempt: Attempt, error: Exception) -> web.Response | None:
        """Record an attempt that raised `error`. Returns an error response for the client if a retry would not help."""
        if isinstance(error, aiohttp.WSServerHandshakeError):
            return refusal(max(error.status, 400), f"{attempt.engine.node} refused the WebSocket: {error.message}")
        if is_own_fault(error):
            return refusal(503, f"the router cannot open another connection: {error_text(error)}")

        attempt.broken = error_text(error)
        if isinstance(error, UNREACHABLE):
            attempt.engine.unreachable(attempt.broken, is_cut_off=is_cut_off(error))
        self.fail(attempt, counts=not isinstance(error, UNREACHABLE))
        return None

    def settle(self, last: Attempt) -> None:
        """Count the earlier failures against their engines if `last` produced output, so the request was valid."""
        while last.has_output and self._counted:
            self._counted.pop().blame()

    def error(self) -> web.Response:
        """The response after the last failure. It names nodes, not the engines' internal addresses."""
        causes = [f"{engine.node}: {why}" for engine, why in self.failed.items() if engine not in self.gone]
        return refusal(502, "; ".join(causes))
