"""Prefill/decode disaggregation: one engine prefills a prompt while another waits to decode it.

A request goes through a prefill engine only if it has many tokens that no node has cached. Both engines get it at once,
so chunks travel while later ones are prefilled. The decode engine's request names the node to expect them from
(`kvmesh.engines.vllm.scheduler.handover.params`). If the prefill engine fails, the router signals that node, which ends
the wait. Then, or if the prefill engine's response names other nodes, a decode request whose response has not begun is
cancelled and sent again with the corrected parameters. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from typing import Any, Final

import aiohttp
import msgspec

from kvmesh.base.throttle import ThrottledLog
from kvmesh.base.tracebacks import drop_tracebacks
from kvmesh.prompts.one_token import with_one_token
from kvmesh.protocol.handover import FIELD, ID_FIELD, Handover, handover_in
from kvmesh.router.engines.crashes import Trial
from kvmesh.router.engines.engine import Attempt
from kvmesh.router.http.connections import UNREACHABLE, is_cut_off, is_own_fault
from kvmesh.router.http.refusal import error_text
from kvmesh.router.prefill_choice import Prefill

PARAMS: Final = "kv_transfer_params"
USAGE_WAIT_S: Final = 1.0
"""How long to delay a response's ``usage`` for the prefill engine's cached-token count. A short decode can finish
first, because the prefill engine needs one more engine step to respond."""
_PREFILL_CACHED: Final = "remote_prefill_cached_tokens"
"""A field that vLLM adds to ``kv_transfer_params`` in a prefill response (``vllm/v1/core/sched/scheduler.py``)."""
_INVALID: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)

type Begun = tuple[aiohttp.ClientResponse, bytes]
"""A response that has begun, and its first bytes."""
type Send = Callable[[bytes], Awaitable[Begun]]
type SignalFailure = Callable[[str, str], None]
"""Signals to a node that the prefill of a handover, given by its id, has failed."""
type Fields = dict[str, Any]
"""A request's top-level fields. The values stay raw JSON, so that they reach the engine unchanged."""

log = logging.getLogger(__name__)
_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def without_handover(params: Fields, *, has_roles: bool) -> Fields:
    """A client's ``kv_transfer_params`` without the parameters of a handover.

    vLLM's own ``do_remote_*`` and ``remote_*`` fields are stripped only if engines have prefill/decode roles
    (`has_roles`). Otherwise a proxy in front of the router may be using them for another connector.
    """
    removed = (FIELD, "do_remote_", "remote_") if has_roles else (FIELD,)
    return {name: value for name, value in params.items() if not name.startswith(removed)}


class DisaggregatedRequest:
    """A request that runs on a prefill engine and a decode engine. The prefill is cancelled when `scope` exits."""

    def __init__(
        self,
        scope: ExitStack,
        prefill: Prefill,
        model: str,
        trial: Trial,
        signal: SignalFailure,
        warnings: ThrottledLog,
    ) -> None:
        self._scope = scope
        self._prefill = prefill
        self._model = model
        self._trial = trial
        self._signal = signal
        self._warnings = warnings

        self.has_failed = False
        """The prefill request has ended without handing over any KV cache."""
        self._prefilling: asyncio.Future[Handover | None]
        self._late_at = time.monotonic() + prefill.expected.wait_s
        self._is_decoding = False
        """The decode engine has begun a successful response."""
        self._refusal = 0
        """The status of the prefill engine's response, if it is 4xx."""
        self._cached_tokens = prefill.cached_tokens
        self._has_waited = False

    async def begin(self, path: str, body: bytes, to_prefiller: Send, to_decoder: Send) -> Begun:
        """Send the request to both engines, and return the decode engine's response once it begins. Exceptions from
        `to_decoder` propagate."""
        expected = self._prefill.expected
        fields: Fields = _fields.decode(body)
        asking = self._ask_prefiller(lambda: to_prefiller(_prefill_body(fields, path, expected.id)))
        prefilling = self._prefilling = asyncio.ensure_future(asking)
        prefilling.add_done_callback(_forget_cancellation)
        self._scope.callback(prefilling.cancel)
        self._scope.callback(self._log_refusal)

        decoding = asyncio.ensure_future(to_decoder(_with_params(fields, expected.params())))
        try:
            await asyncio.wait((prefilling, decoding), return_when=asyncio.FIRST_COMPLETED)
            if not decoding.done():
                handover = prefilling.result()
                if not _is_expected(handover, expected):
                    _abandon(decoding)
                    corrected = body if handover is None else _with_params(fields, handover.params())
                    decoding = asyncio.ensure_future(to_decoder(corrected))
            begun = await decoding
        except BaseException:
            _abandon(decoding)
            raise

        self._is_decoding = begun[0].ok
        return begun

    async def cached_tokens(self) -> int:
        """How many prompt tokens were already cached: the prefill engine's count, or else the index's estimate."""
        if not self._prefilling.done() and not self._has_waited:
            self._has_waited = True
            await asyncio.wait([self._prefilling], timeout=USAGE_WAIT_S)
        return self._cached_tokens

    async def _ask_prefiller(self, send: Callable[[], Awaitable[Begun]]) -> Handover | None:
        """Send the prefill request. Returns its handover, or None if it has failed."""
        engine = self._prefill.engine
        handover = None
        is_reached = True
        with Attempt(engine, self._model, self._prefill.work) as attempt:
            self._scope.callback(self._blame_if_valid, attempt)
            try:
                async with attempt.watched(may_move=lambda: True):  # fallback: the decode engine prefills
                    answer, data = await send()
                    async with answer:
                        attempt.begin(answer.status, answer.headers)
                        data += await answer.content.read()
                        attempt.feed(data)

                if answer.ok:
                    handover = self._read_response(data)
                    fault = "it does not share its KV cache: see its log"  # shown only without a handover
                else:
                    fault = f"status {answer.status}"
            except asyncio.CancelledError:
                self._judge_cancelled(attempt)
                raise
            except (aiohttp.ClientError, TimeoutError, *_INVALID) as error:
                drop_tracebacks(error)
                fault = error_text(error)
                if not is_own_fault(error):
                    attempt.broken = fault
                    if isinstance(error, UNREACHABLE):
                        engine.unreachable(fault, is_cut_off=is_cut_off(error))
                        is_reached = False

        if attempt.fault and is_reached:
            self._trial.failed(engine)
        if handover is None:  # a prefill that has succeeded signals its own end, after its last save
            self._signal(self._prefill.expected.node, self._prefill.expected.id)
        self.has_failed = handover is None

        if attempt.response is not None and 400 <= attempt.response.status < 500:
            self._refusal = attempt.response.status
        elif self.has_failed:
            log.warning("prefill at %s on %s failed, so the decode engine does it: %s", engine.url, engine.node, fault)
        return handover

    def _blame_if_valid(self, attempt: Attempt) -> None:
        """Count an error against the prefill engine if the decode engine has shown that the request is valid."""
        if self._is_decoding:
            attempt.blame()

    def _judge_cancelled(self, attempt: Attempt) -> None:
        """Decide whether a cancelled prefill counts as an engine failure: only if the handover was overdue. A client
        disconnect is not a failure, and neither is a short decode that finishes before the prefill engine responds."""
        if not self._is_decoding or attempt.response is not None:
            return

        if time.monotonic() >= self._late_at:
            attempt.broken = "no handover in time"
            attempt.blame()
        else:
            attempt.begin(200, {})
            attempt.feed(b"")

    def _read_response(self, data: bytes) -> Handover | None:
        params = _params(_fields.decode(data))
        cached = params.get(_PREFILL_CACHED)
        if isinstance(cached, int) and cached >= 0:
            self._cached_tokens = cached
        return handover_in(params)

    def _log_refusal(self) -> None:
        """Warn if only the prefill engine refused the request. If both refuse it, the client is at fault."""
        if self._refusal and self._is_decoding:
            engine = self._prefill.engine
            self._warnings.warn(
                f"the prefill engine {engine.url} on {engine.node} refused a request with status {self._refusal}, and "
                "the decode engine prefilled it: compare their --max-model-len, API keys and LoRA adapters"
            )


def _is_expected(handover: Handover | None, expected: Handover) -> bool:
    if handover is None:
        return False
    return handover.tp == expected.tp and {chain.node for chain in handover.chains} == {expected.node}


def _forget_cancellation(task: asyncio.Future[Any]) -> None:
    """A cancelled task keeps its `CancelledError`, and so its frames and the request's body, until that is raised."""
    if task.cancelled():
        with suppress(asyncio.CancelledError):
            task.result()


def _abandon(decoding: asyncio.Future[Begun]) -> None:
    """Cancel the decode request, or close its response if that has already begun."""
    if not decoding.cancel() and not decoding.cancelled() and decoding.exception() is None:
        decoding.result()[0].close()


def _prefill_body(fields: Fields, path: str, handover_id: str) -> bytes:
    """The request for the prefill engine: the same prompt, with one output token."""
    request = with_one_token(fields, path) | {"stream": False}
    return _with_params(request, {"do_remote_decode": True, "do_remote_prefill": False, ID_FIELD: handover_id})


def _with_params(fields: Fields, params: dict[str, Any]) -> bytes:
    return msgspec.json.encode(fields | {PARAMS: _params(fields) | params})


def _params(fields: Fields) -> dict[str, Any]:
    """``kv_transfer_params``; empty unless they are a JSON object."""
    try:
        return msgspec.json.decode(fields.get(PARAMS, b"{}"), type=dict[str, Any])
    except _INVALID:
        return {}
