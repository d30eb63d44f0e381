"""Records when each request passes the stages before its first token, with any connector: see `ttft_parts`.

Runs in the engine core's process. Times are monotonic, so they compare with the client's on one machine.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any


def wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Replace a method by `around`, which gets that method as its first argument."""
    call = getattr(owner, name)
    setattr(owner, name, lambda *args, **named: around(call, *args, **named))


class Timelines:
    """Records when each request of a vLLM engine core first reaches each stage: arrival, lookup, load, prefill."""

    def __init__(self, core: Any) -> None:
        self._events: defaultdict[str, dict[str, float]] = defaultdict(dict)

        wrap(core, "preprocess_add_request", self._receive)
        if (connector := core.scheduler.connector) is not None:
            wrap(connector, "get_num_new_matched_tokens", self._look_up)
            wrap(connector, "update_state_after_alloc", self._allocate)
            wrap(core.scheduler, "_update_from_kv_xfer_finished", self._end_loads)

    def record(self, request_id: str, event: str, at: float | None = None) -> None:
        """Record that a request reached the stage `event` at time `at` (default: now). Only the first time is kept."""
        self._events[request_id].setdefault(event, time.monotonic() if at is None else at)

    def take(self) -> dict[str, dict[str, float]]:
        """Return the stage timestamps of the requests whose prefill has finished, and clear all records.

        The keys are API response ids, which are vLLM's internal request ids without their last two suffixes.
        """
        events, self._events = self._events, defaultdict(dict)
        return {
            request_id.rsplit("-", 2)[0]: timeline
            for request_id, timeline in events.items()
            if "arrived" in timeline and "prefilled" in timeline
        }

    def _receive(self, call: Any, request: Any) -> Any:
        self.record(request.request_id, "arrived", time.monotonic() - (time.time() - request.arrival_time))
        self.record(request.request_id, "tokenized")
        return call(request)

    def _look_up(self, call: Any, request: Any, computed: int) -> Any:
        self.record(request.request_id, "asked")
        tokens, is_async = call(request, computed)
        if tokens is not None:
            self.record(request.request_id, "looked_up")
        return tokens, is_async

    def _allocate(self, call: Any, request: Any, blocks: Any, tokens: int) -> Any:
        if tokens:
            self.record(request.request_id, "loading")
        return call(request, blocks, tokens)

    def _end_loads(self, call: Any, output: Any) -> None:
        call(output)  # before reading `finished_recving`, since the connector may add requests to it in this call
        for request_id in output.finished_recving or ():
            self.record(request_id, "loaded")
