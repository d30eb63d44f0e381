"""The router's record of an engine (`Engine`), and of one request sent to it (`Attempt`).

Each data-parallel rank counts as a separate engine. Runs on the event loop."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from math import inf
from typing import Literal, Self

from kvmesh.node.scoring.account import EngineAccount, SentRequest
from kvmesh.node.scoring.history import EngineId
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.protocol.prompt_tags import SGLANG_0_HEADER
from kvmesh.router.engines.engine_state import EngineState, Verdict
from kvmesh.router.http.connections import IDLE_S
from kvmesh.router.http.response_reader import ResponseReader

type KeyHint = Literal["none", "client_with_key", "refusal", "checked"]


@dataclass(eq=False, slots=True)
class Engine:
    """An engine's identity, health, load and models."""

    node: str
    url: str
    rank: int = 0
    needs_rank: bool = False
    """Other data-parallel ranks share this engine's URL, so requests must select the rank with a header."""
    state: EngineState = field(default_factory=EngineState)
    account: EngineAccount = field(default_factory=EngineAccount)
    models: Collection[str] = ()
    """The served model names; empty if unknown."""
    base_models: Collection[str] = ()
    """`models` without the LoRA adapters."""
    adapter_requests: Counter[str] = field(default_factory=Counter)
    """This router's open requests for each LoRA adapter."""
    context_tokens: int = 0
    """The engine's ``max_model_len``; 0 if it is unknown."""
    statuses: Counter[int] = field(default_factory=lambda: Counter({200: 0}))
    """The HTTP statuses of the engine's responses to clients."""
    failures: int = 0
    """The number of failed requests attributed to this engine, including mid-stream failures and retried requests."""
    address: str = ""
    """``IP:PORT``, as gateways name it. Empty until the first check."""
    is_checked: bool = False
    wants_key: bool = False
    """The engine refuses clients without an API key."""
    lists_openly: bool = False
    """It wants a key, but not for its list of models, as llama.cpp and some proxies do."""
    key_hint: KeyHint = "none"
    """What suggests that it wants a key, although it lists its models to anyone."""
    read_at: float = -inf
    """When the engine's model list was last fetched with a client's API key."""
    role: str = "both"
    """"prefill", "decode" or "both", as the engine last reported to its agent: see `disaggregation`."""
    tag_header: str = ""
    """The HTTP header in which the engine accepts request tags (`tagging`); empty if it does not support them. The
    value is kept while the engine's agent is unresponsive, but not across a restart."""
    hint_header: str = ""
    """The same for retention hints that SGLang would drop."""
    reports_keys: bool = False
    """The router can learn chunk keys from this engine: it accepts request tags, and its agent responds."""
    is_backend: bool = False
    """``--backend`` names the engine, and no agent reports for it."""
    shares_nothing: bool = False
    """Its connector has refused to share, so the engine gets requests by load, and no part in a handover."""
    is_new: bool = True
    """The engine has not listed its models since it was discovered or was last down."""
    watchers: dict[Attempt, Callable[[Verdict], None]] = field(default_factory=dict)
    """One callback for each open request that the router can abort if the engine stops responding."""

    @property
    def drops_salt_in_messages(self) -> bool:
        """Whether this is SGLang before 1.0, whose ``/v1/messages`` ignores ``cache_salt``."""
        return SGLANG_0_HEADER in (self.tag_header, self.hint_header)

    @property
    def id(self) -> EngineId:
        """The engine's identity, as agents report it."""
        return EngineId(self.node, self.url, self.rank)

    @property
    def name(self) -> str:
        """The engine's name in logs and metrics."""
        return f"{self.url}#{self.rank}" if self.rank else self.url

    @property
    def is_up(self) -> bool:
        """Whether the engine's HTTP server responds."""
        return self.state.name not in ("down", "forgotten")

    @property
    def may_respond(self) -> bool:
        """Whether the engine's HTTP server responds, or may do so again within seconds."""
        return self.is_up or self.state.is_in_short_outage(time.monotonic())

    @property
    def running_requests(self) -> int:
        """The number of this router's requests that are in flight at the engine."""
        return len(self.account.open)

    def may_have(self, model: str) -> bool:
        """Whether the engine may serve `model`: False only if it is known not to."""
        return not model or not self.models or model in self.models

    def known_name(self, model: str) -> str:
        """The key under which failures for `model` are counted: its name for a known LoRA adapter, otherwise "".
        Unknown names share that key because clients can send arbitrary ones."""
        return model if model in self.models and model not in self.base_models else ""

    def unreachable(self, fault: str, *, is_cut_off: bool = False) -> None:
        """Record a failed connection. `is_cut_off`: see `EngineState.checked`."""
        self.state.checked(fault, time.monotonic(), is_gone=True, is_cut_off=is_cut_off)

    def give_up_requests(self, now: float, stall_timeout_s: float) -> None:
        """Notify the open requests if the engine is known not to respond. Call this at short intervals."""
        if not self.watchers:
            return

        verdict = self.state.verdict(now, stall_timeout_s)
        if verdict != "wait":
            for watcher in list(self.watchers.values()):
                watcher(verdict)


class GivenUpError(TimeoutError):
    """The router has stopped waiting for an engine."""


class Attempt:
    """One attempt to serve a request on one engine. It counts as an open request until the ``with`` block exits.

    `work`: the load that the request adds to the engine, if known.
    """

    def __init__(
        self,
        engine: Engine,
        model: str,
        work: SentRequest | None = None,
        *,
        is_stream: bool = False,
        is_inference: bool = True,
    ) -> None:
        self.engine = engine
        self.response: ResponseReader | None = None
        self.broken = ""
        """Why the response is missing or incomplete, if its connection has failed."""
        self._model = engine.known_name(model)
        self._is_stream = is_stream
        self._is_inference = is_inference
        self._work = work or SentRequest(ChunkedPrompt((), 0), 0.0, is_stream=False)
        self._work.is_stream &= is_stream

        now = time.monotonic()
        engine.account.add(self._work, now)
        if self._model:
            engine.adapter_requests[self._model] += 1
        if is_inference:
            engine.state.sent(self._model, now, is_stream=is_stream)

    @property
    def fault(self) -> str:
        """The attempt's error, if it is one that the engine may have caused; otherwise empty."""
        if self.broken or self.response is None:
            return self.broken
        return self.response.fault

    @property
    def has_output(self) -> bool:
        """Whether the engine has generated something."""
        return self.response is not None and self.response.has_output

    def begin(self, status: int, headers: Mapping[str, str]) -> ResponseReader:
        """Record the response's status and headers."""
        self.response = ResponseReader(status, headers)
        return self.response

    def feed(self, data: bytes) -> None:
        """Read the next bytes of the response."""
        if self.response is not None and self._is_inference and self.response.feed(data):
            now = time.monotonic()
            self.engine.state.generated(now)
            if now < self._work.begun_at:
                self._work.begun_at = now
                self.engine.state.began(self._model, self._work.sent_at, now)

    @asynccontextmanager
    async def watched(self, may_move: Callable[[], bool]) -> AsyncIterator[None]:
        """Abort the ``async with`` block with `GivenUpError` if the engine stops responding (`EngineState.verdict`).

        `may_move`: returns whether the request could be retried on another engine.
        """

        def on_verdict(verdict: Verdict) -> None:
            if verdict == "end" or (not self.has_output and may_move()):
                self.engine.watchers.pop(self, None)
                deadline.reschedule(0)

        try:
            async with asyncio.timeout(None) as deadline:
                self.engine.watchers[self] = on_verdict
                yield
        except TimeoutError:
            if deadline.expired():
                raise GivenUpError(self.engine.state.why) from None
            raise
        finally:
            self.engine.watchers.pop(self, None)

    def blame(self) -> None:
        """If the attempt failed before any output, count that as an engine failure. Such errors are not counted by
        default, since the request itself may be at fault."""
        has_restarted = self.engine.state.started_at > self._work.sent_at
        # A router that is late sends on idle connections that the engine has closed meanwhile.
        was_late = self.response is None and self.engine.state.lagged_at > self._work.sent_at - IDLE_S
        if self.fault and not self.has_output and self._is_inference and not (has_restarted or was_late):
            self._fail()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        state = self.engine.state
        now = time.monotonic()
        self.engine.account.end(self._work, now)
        if self._model:
            self.engine.adapter_requests -= Counter((self._model,))
        if not self._is_inference:
            return

        is_abandoned = not self.broken and (self.response is None or not self.response.is_decided)
        state.ended(self._work.sent_at, now, is_stream=self._is_stream, is_abandoned=is_abandoned)
        if self.fault and not self._model:
            state.doubts += 1
        if self.has_output and self.fault:
            self._fail()
        elif self.has_output:
            state.answered(self._model, now)

    def _fail(self) -> None:
        self.engine.failures += 1
        self.engine.state.failed(self._model, self.fault, time.monotonic(), had_output=self.has_output)
