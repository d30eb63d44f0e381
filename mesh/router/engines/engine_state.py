"""The state of one engine, for the proxy and the endpoint picker: whether it should get requests.

| state | begins when | gets | ends when |
|---|---|---|---|
| up | | requests | |
| suspect | requests fail in a row, or it has work and makes no progress | probes | it generates output |
| asleep | it says so, or has released its GPU memory | requests if no other is awake | it wakes up |
| leaving | it reports that it shuts down | nothing | it is down, or has restarted |
| down | a health check or a connection fails | requests if no other is up | it passes a check |
| forgotten | it stays down, and nothing names it | | never: it leaves the pool |

If an engine is known to be unresponsive, its open requests are aborted ("end") or retried on another engine ("move");
see `EngineState.verdict`:

| the engine | requests without output | streams |
|---|---|---|
| is unreachable: a connection times out, or finds no route | move, if another engine is up | continue |
| reports a stall, refuses connections, or stays down for `STALL_S` | move, if another engine is up | continue |
| does so for the stall timeout | end | end |

A stream with output cannot move, and outlasts a short outage. If its host stays away, TCP ends it (`HOST_GONE_S`).

Recent output overrides these rules. An engine in the state "leaving" is also exempt from the rules on refused
connections and being down, because a server that shuts down refuses connections while it finishes its requests. No
request is aborted for a pause, a single late health check, or a stall that the router only infers.

SGLang answers ``/ready`` with 503 both when it is paused and when it hangs. If its connector reports that it is not
paused, the 503 only withholds new requests, and a reported stall counts. If the connector does not say, it is a pause.

A probe is an ordinary client request that is sent to a suspect engine. Probes follow an exponential backoff, except
that the next one is sent immediately if the previous probe's client disconnected early.

An HTTP server responds even if its engine is frozen or broken, so only generated output or a complete 2xx response to
an inference request counts as a success. An engine that fails for one LoRA adapter stays up, and gets only probes of
that adapter.

An engine's own report has the same meaning for its agent (`EngineReport.state`); "stalled" there is "suspect" here.
No I/O, no clock.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import dataclass
from math import inf
from typing import Final, Literal, get_args

from kvmesh.protocol.engine_report import STALL_S, EngineReport
from kvmesh.router.http.connections import HOST_GONE_S

FAILURES_MAX: Final = 3
"""An engine is suspect after this many failures in a row."""
REST_S: Final = 5.0
REST_MAX_S: Final = 60.0
GIVE_UP_S: Final = 1.0
"""A client that disconnects sooner than this is not counted as having timed out on the engine."""
LEAVING_S: Final = 30.0
"""How long the state "leaving" lasts after the engine last reported that it is shutting down. It must expire, because
the engine may have restarted without its agent."""
FORGET_S: Final = 300.0
QUIET_S: Final = 2.0
"""An engine that has generated output within this time is alive, whatever happens to new connections."""

State = Literal["up", "suspect", "asleep", "leaving", "down", "forgotten"]
STATES: Final[tuple[State, ...]] = get_args(State)
Verdict = Literal["wait", "move", "end"]


@dataclass(slots=True)
class _Suspicion:
    why: str
    probe_at: float
    rest_s: float = REST_S
    last_probe_sent_at: float = -inf
    ends_with_output_after: float = inf
    """The first output of any request sent after this time clears the suspicion. Infinite if requests have failed
    mid-stream: then only a complete response clears it."""


class EngineState:
    """The state machine of one engine. `on_change` is called with each new state and its cause, and `on_adapters`
    when `failing_adapters` has changed."""

    def __init__(
        self,
        on_change: Callable[[State, str], None] = lambda _state, _why: None,
        on_adapters: Callable[[list[str]], None] = lambda _adapters: None,
    ) -> None:
        self.name: State = "up"
        self.why = ""
        """The cause of the state."""
        self.doubts = 0
        """The number of errors since the last success, whether the engine or the request was at fault. Retries go to
        the engine with the lowest count."""
        self.started_at = -inf
        """When the engine last came back from a restart."""
        self.lagged_at = -inf
        self._on_change = on_change
        self._on_adapters = on_adapters
        self._told_adapters: list[str] = []

        # Health checks and connections.
        self._fault = ""
        self._down_at = inf
        self._is_gone = False
        self._is_cut_off = False
        self._is_forgotten = False

        # The engine's reports.
        self._since_step_s = 0.0
        self._reports_stall = False
        self._reports_pause: bool | None = None
        self._is_asleep = False
        self._is_released = False
        self._leaving_until = -inf

        # Requests.
        self._failures: dict[str, int] = {}
        """The consecutive failures, by model."""
        self._failed_midway: set[str] = set()
        """The models whose current run of consecutive failures includes a mid-stream failure."""
        self._suspicions: dict[str | None, _Suspicion] = {}
        """Why the engine is suspect and when to probe it, by model. The key None is a stall, which affects all."""
        self._streams = 0
        self._abandoned = 0
        self._progress_at = -inf
        self._silent_since = inf

    def stop_reporting(self) -> None:
        """Drop the callbacks of an engine that has left the pool. They refer to it, and so would keep it in memory."""
        self._on_change = lambda _state, _why: None
        self._on_adapters = lambda _adapters: None

    def admits(self, model: str, now: float) -> bool:
        """Whether a request for `model` should go to the engine."""
        if self.name not in ("up", "suspect") or not self._suspicions:
            return self.name == "up"
        return not self._reports_stall and all(now >= suspicion.probe_at for suspicion in self._suspicions_of(model))

    def wants_probe(self, model: str, now: float) -> bool:
        """Whether a request for `model` would be a probe."""
        return bool(self._suspicions_of(model)) and self.admits(model, now)

    @property
    def failing_adapters(self) -> list[str]:
        """The LoRA adapters whose requests fail in a row."""
        return sorted(filter(None, self._suspicions))

    @property
    def has_stalled(self) -> bool:
        """Whether the engine reports that it runs no scheduler steps, although it is not paused."""
        return self._reports_stall and self.name == "suspect"

    @property
    def may_be_stalling(self) -> bool:
        """Whether the engine is down or has not run a step for `QUIET_S`, so that its requests may soon be aborted."""
        return self.name == "down" or (self._since_step_s >= QUIET_S and not self._is_paused)

    @property
    def is_cut_off(self) -> bool:
        """Whether the last connection to the engine has timed out, or found no route."""
        return self._is_cut_off

    def is_in_short_outage(self, now: float) -> bool:
        """Whether the engine has been down for less than `HOST_GONE_S`, without refusing a connection. The cause may
        be the network, or a stall of the router itself."""
        refuses = self._is_gone and not self._is_cut_off
        return self.name == "down" and not refuses and now - self._down_at < HOST_GONE_S

    def verdict(self, now: float, stall_timeout_s: float) -> Verdict:
        """What to do with the engine's open requests: "wait", "move" (retry elsewhere) or "end" (abort). The module
        docstring has the rules."""
        quiet_s = now - self._progress_at
        if self.name == "up" or quiet_s < QUIET_S:
            return "wait"
        if self._is_paused and not self._is_cut_off:
            return "wait"

        # Cap the reported stall: the report may predate the end of a pause, and resuming counts as progress.
        stalled_s = min(self._since_step_s, quiet_s + QUIET_S) if self._reports_stall else 0.0
        down_s = 0.0 if now < self._leaving_until else min(now - self._down_at, quiet_s)
        if max(stalled_s, down_s) >= max(stall_timeout_s, STALL_S):
            return "end"

        refuses = self._is_gone and now >= self._leaving_until
        return "move" if refuses or self._is_cut_off or max(stalled_s, down_s) >= STALL_S else "wait"

    # --- checks and reports ------------------------------------------------------------------------------------------
    def checked(self, fault: str, now: float, *, is_gone: bool = False, is_cut_off: bool = False) -> None:
        """Record the result of a health check or a connection attempt.

        `fault`: the error; empty on success.
        `is_gone`: no connection could be made.
        `is_cut_off`: the host is unreachable (timeout or no route), as opposed to refusing the connection.
        """
        if self._is_gone and not fault:  # it may have restarted
            self.started_at = now
            self._failed_midway.clear()
            self._failures.clear()
            self._suspicions.clear()
            self._is_released &= self.is_in_short_outage(now)  # too short for a restart, and no probe would tell
            self._leaving_until = -inf
            self.doubts = 0
            self._progress(now)

        self._fault = fault
        self._is_cut_off = is_cut_off or (self._is_cut_off and bool(fault) and not is_gone)
        self._down_at = min(self._down_at, now) if fault else inf
        self._is_gone = bool(fault) and (is_gone or self._is_gone)
        self._update(now)

    def lagged(self, lag_s: float, now: float) -> None:
        """Record that the router was late by `lag_s`, and so could not see the engine's output."""
        self.lagged_at = now
        self._silent_since += lag_s

    def listed(self, models: Container[str], now: float) -> None:
        """Record the engine's list of models: the failures of a LoRA adapter end when it is unloaded."""
        for adapter in [name for name in self._failures if name and name not in models]:
            self._forget_failures(adapter)
        self._update(now)

    def slept(self, now: float, *, is_asleep: bool | None = None, is_released: bool | None = None) -> None:
        """Record whether the engine is asleep or paused, or that a request has released or restored its GPU memory."""
        self._discount_pause(now)

        if is_asleep is not None:
            self._is_asleep = is_asleep
        if is_released is not None:
            self._is_released = is_released
        self._update(now)

    def polled(
        self, report: EngineReport | None, now: float, *, is_listed: bool = True, has_agent: bool = True
    ) -> None:
        """Call this at short intervals, with the engine's report if there is one.

        `is_listed`: a command-line flag or an agent's report still lists the engine.
        """
        self._discount_pause(now)
        if report is not None:
            self._reports_pause = report.is_paused
        elif self._reports_pause:
            self._reports_pause = None  # no report would end the pause

        since_step_s = None if report is None else report.since_step_s
        self._since_step_s = since_step_s or 0.0
        had_stalled = self._reports_stall
        self._reports_stall = report is not None and report.state() == "stalled"
        if report is not None:
            self._leaving_until = now + LEAVING_S if report.is_leaving else -inf
            if since_step_s is not None and not self._reports_stall and (report.open_requests or had_stalled):
                self._progress(max(now - since_step_s, self._progress_at))

        is_awaited = self._streams or self._abandoned >= FAILURES_MAX
        if self._reports_stall or (is_awaited and now - self._silent_since >= STALL_S):
            self._suspicions.setdefault(None, _Suspicion(f"no progress for {STALL_S:g} s", now + REST_S))

        # Forget an unlisted, unreachable engine immediately if its agent is alive: another pod may reuse the address,
        # and the agent lists the engine again if it restarts.
        self._is_forgotten = not is_listed and ((has_agent and self._is_gone) or now - self._down_at >= FORGET_S)
        self._update(now)

    # --- inference requests ------------------------------------------------------------------------------------------
    def sent(self, model: str, now: float, *, is_stream: bool) -> None:
        """Record that a request is sent. `ended` must follow."""
        if not self._streams and self._abandoned < FAILURES_MAX:
            if now - self._silent_since < STALL_S / 2:
                self._silent_since = min(self._silent_since, now)
            else:
                self._silent_since = now
        if is_stream:
            self._streams += 1

        for suspicion in self._suspicions_of(model):
            if now >= suspicion.probe_at:
                suspicion.rest_s = min(2 * suspicion.rest_s, REST_MAX_S)
                suspicion.probe_at = now + suspicion.rest_s
                suspicion.last_probe_sent_at = now

    def generated(self, now: float) -> None:
        """Record output of any request."""
        self._progress(now)
        if self.name != "up":
            self._update(now)

    def began(self, model: str, sent_at: float, now: float) -> None:
        """Record a request's first output. For a probe this can clear the suspicion, without waiting for the complete
        response, which may take minutes."""
        suspicion = self._suspicions.get(model)
        if suspicion is not None and sent_at >= suspicion.ends_with_output_after:
            self.answered(model, now)

    def answered(self, model: str, now: float) -> None:
        """Record that a request has ended with output, and without an error."""
        self.doubts = 0
        self._forget_failures(model)
        self._update(now)

    def failed(self, model: str, why: str, now: float, *, had_output: bool = False) -> None:
        """Record that a request has failed because of the engine."""
        self._failures[model] = self._failures.get(model, 0) + 1
        if had_output:
            self._failed_midway.add(model)

        if self._failures[model] >= FAILURES_MAX:
            why = f"{FAILURES_MAX} failures in a row ({why})"
            suspicion = self._suspicions.setdefault(model, _Suspicion(why, now + REST_S))
            suspicion.ends_with_output_after = inf if model in self._failed_midway else now
        self._update(now)

    def ended(self, sent_at: float, now: float, *, is_stream: bool, is_abandoned: bool) -> None:
        """Record the end of a request. `is_abandoned`: the client disconnected before any output or error."""
        if is_stream:
            self._streams -= 1
        if not is_abandoned:
            return

        if now - sent_at < GIVE_UP_S:
            self._repeat_probe(sent_at, now)

        silent_since = max(sent_at, self._progress_at)
        if now - silent_since >= GIVE_UP_S:
            self._abandoned += 1
            self._silent_since = min(self._silent_since, silent_since)

    # --- internals ---------------------------------------------------------------------------------------------------
    @property
    def _is_paused(self) -> bool:
        """Whether the engine takes no steps on purpose."""
        is_paused = self._is_asleep if self._reports_pause is None else self._reports_pause
        return is_paused or self._is_released

    def _forget_failures(self, model: str) -> None:
        self._failures.pop(model, None)
        self._failed_midway.discard(model)
        self._suspicions.pop(model, None)

    def _discount_pause(self, now: float) -> None:
        """Keep the time spent asleep from counting as a stall."""
        if self.name == "asleep" and self._is_paused:
            self._progress(now)

    def _progress(self, at: float) -> None:
        self._progress_at = self._silent_since = at
        self._abandoned = 0
        self._suspicions.pop(None, None)

    def _repeat_probe(self, sent_at: float, now: float) -> None:
        """If the abandoned request sent at `sent_at` was a probe, it was inconclusive: probe again with the next
        request."""
        for suspicion in self._suspicions.values():
            if suspicion.last_probe_sent_at == sent_at:
                suspicion.probe_at = now

    def _suspicions_of(self, model: str) -> list[_Suspicion]:
        return [suspicion for name, suspicion in self._suspicions.items() if name in (None, model)]

    def _update(self, now: float) -> None:
        causes: tuple[tuple[State, str], ...] = (
            ("forgotten", "it is down, and no agent lists it" if self._is_forgotten else ""),
            ("down", self._fault),
            ("leaving", "it is shutting down" if now < self._leaving_until else ""),
            ("asleep", "it sleeps or is paused" if self._is_paused else ""),
            ("asleep", "it is not ready" if self._is_asleep and not self._reports_stall else ""),
            ("suspect", next((suspicion.why for suspicion in self._suspicions_of("")), "")),
            ("up", "it has recovered"),
        )
        name, self.why = next((state, why) for state, why in causes if why)
        if name != self.name:
            self.name = name
            self._on_change(name, self.why)

        adapters = self.failing_adapters
        if adapters != self._told_adapters:
            self._told_adapters = adapters
            self._on_adapters(adapters)
