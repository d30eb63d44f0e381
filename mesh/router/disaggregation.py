"""Has one engine prefill a prompt while another one waits to decode it.

A request goes through a prefill engine only if it has many tokens that no node has cached. Both engines get it at once,
so chunks travel while later ones are computed. The decode engine is told which node to expect them from
(`kvmesh.engines.vllm.handover`). If the prefill engine fails, or its response names other nodes, the request to the
decode engine is cancelled and sent again with what is known by then. Runs on the loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec

from kvmesh.keys.namespace import Namespace
from kvmesh.protocol.handover import CHAINS_MAX, FIELD, PREFILL_WAIT_S_MAX, Handover, handover_in
from kvmesh.router.engines import UNREACHABLE, Engine, EnginePool, is_own_fault
from kvmesh.router.refusal import error_text
from kvmesh.routing.node_selector import Cost
from kvmesh.routing.prompt import ChunkedPrompt, InferenceRequest
from kvmesh.routing.route import PromptRouter, prompts_of

PARAMS: Final = "kv_transfer_params"
WAIT_S_MIN: Final = 10.0
WAIT_FACTOR: Final = 3.0
"""A decode engine waits for a chunk so many times the expected TTFT of the prefill engine, which is rough."""
QUEUE_S_MAX: Final = PREFILL_WAIT_S_MAX / 2
"""A prefill engine with a longer queue gets no request: the decode engine might give up before its turn."""
_ONE_TOKEN: Final = ("max_tokens", "max_completion_tokens", "max_output_tokens")
_DECODING_ONLY: Final = (
    "stream_options", "min_tokens", "n", "best_of", "logprobs", "top_logprobs", "return_token_ids", "store", *_ONE_TOKEN
)  # fmt: skip
_INVALID: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)

Begun = tuple[aiohttp.ClientResponse, bytes]
"""A response that has begun, and its first bytes."""
Send = Callable[[bytes], Awaitable[Begun]]
Fields = dict[str, Any]
"""A request. Its values stay undecoded JSON, so that they reach the engine as they came."""

log = logging.getLogger(__name__)
_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


class Prefill(NamedTuple):
    """The engine that prefills a request, and the handover that is expected of it."""

    engine: Engine
    expected: Handover
    prompt: ChunkedPrompt
    cost: Cost


def choose_prefiller(
    engines: EnginePool, routes: PromptRouter, request: InferenceRequest, prompt: ChunkedPrompt, decoder: Engine
) -> Prefill | str:
    """The engine that should prefill `prompt` for `decoder`, or why there is none. Empty: by their roles, none may."""
    prefillers, ours = engines.prefillers(request.model, decoder), prompt.space
    if not prefillers:
        is_expected = decoder.role == "decode" or (decoder.role == "both" and engines.has_prefiller(request.model))
        return "no prefill engine is available" if is_expected else ""
    if ours is None:
        return "its chunk keys are unknown"
    groups = prompts_of(request, prompt.tokens, {node: engines.loads[node] for node in prefillers})
    groups = [(own, loads) for own, loads in groups if own.space and _reads(ours, own.space)]
    if not groups:
        return "the prefill engines have other weights or settings, or have not reported them"
    waiting = {node: engine.running_requests * prompt.tokens for node, engine in prefillers.items()}
    own, best, _ = routes.weigh(groups, waiting, max_wait_s=QUEUE_S_MAX)
    if best.queue_s > QUEUE_S_MAX or own.space is None:
        return f"the prefill engines have queues of over {QUEUE_S_MAX:.0f} s"
    wait_s = min(max(WAIT_FACTOR * best.total_s, WAIT_S_MIN), PREFILL_WAIT_S_MAX)
    expected = Handover(min(own.space.shard[1], CHAINS_MAX), node=best.node, wait_s=round(wait_s, 1))
    return Prefill(prefillers[best.node], expected, own, best)


def _reads(ours: Namespace, theirs: Namespace) -> bool:
    """Whether two namespaces differ at most in the tensor-parallel size."""
    names = ("model", "revision", "dtype", "layers", "layout", "chunk_tokens", "tenant", "lookahead_tokens")
    return all(getattr(ours, name) == getattr(theirs, name) for name in names)


def without_handover(body: bytes, *, has_roles: bool) -> bytes:
    """The request without a handover of the client's own. The fields of vLLM's protocol stay unless engines have
    roles: a proxy in front of the router may use them for another connector."""
    try:
        fields: Fields = _fields.decode(body)
        params = _params(fields)
    except _INVALID:
        return body
    removed = (FIELD, "do_remote_", "remote_") if has_roles else (FIELD,)
    kept = {name: value for name, value in params.items() if not name.startswith(removed)}
    return body if len(kept) == len(params) else msgspec.json.encode(fields | {PARAMS: kept})


class DisaggregatedRequest:
    """One request at both engines. The prefill is cancelled when `scope` ends."""

    def __init__(self, scope: ExitStack, prefill: Prefill, model: str, path: str) -> None:
        self._scope, self._prefill, self._model, self._path = scope, prefill, model, path
        self.has_failed = False
        """The prefill engine has handed over nothing."""
        self._is_in_time = False
        """The decode engine began a successful response before it would have given up the prefill."""

    async def begin(self, body: bytes, to_prefiller: Send, to_decoder: Send) -> Begun:
        """The response of the decode engine. Raises as `to_decoder`."""
        expected, fields = self._prefill.expected, dict[str, Any](_fields.decode(body))
        prefilling = asyncio.ensure_future(self._ask_prefiller(to_prefiller, _prefill_body(fields, self._path)))
        self._scope.callback(prefilling.cancel)
        decoding = asyncio.ensure_future(to_decoder(_with_params(fields, expected.params())))
        late_at = time.monotonic() + expected.wait_s
        try:
            await asyncio.wait((prefilling, decoding), return_when=asyncio.FIRST_COMPLETED)
            if decoding.done() or _is_expected(handover := prefilling.result(), expected):
                begun = await decoding
                self._is_in_time = begun[0].ok and time.monotonic() < late_at
                return begun
        except BaseException:
            _abandon(decoding)
            raise
        _abandon(decoding)
        return await to_decoder(body if handover is None else _with_params(fields, handover.params()))

    async def _ask_prefiller(self, send: Send, body: bytes) -> Handover | None:
        engine, handover = self._prefill.engine, None
        with engine.request(self._model) as attempt:
            try:
                answer, data = await send(body)
                async with answer:
                    attempt.answer(answer.status, time.monotonic())
                    data += await answer.content.read()
                fault = "it does not share its KV cache: see its log" if answer.ok else f"status {answer.status}"
                handover = handover_in(_params(_fields.decode(data))) if answer.ok else None
            except asyncio.CancelledError:
                # A short response may end before that of the prefill engine, which waits for one more step.
                if self._is_in_time and not attempt.status:
                    attempt.answer(200, time.monotonic())
                raise
            except (aiohttp.ClientError, TimeoutError, *_INVALID) as error:
                fault = error_text(error)
                if not is_own_fault(error):
                    attempt.is_broken = True
                    if isinstance(error, UNREACHABLE):
                        engine.note(fault)
        self.has_failed = handover is None
        if self.has_failed and not 400 <= attempt.status < 500:  # the decode engine refuses such a request, too
            log.warning("prefill at %s on %s failed, so the decode engine does it: %s", engine.url, engine.node, fault)
        return handover


def _is_expected(handover: Handover | None, expected: Handover) -> bool:
    nodes = set() if handover is None else {chain.node for chain in handover.chains}
    return handover is not None and handover.tp == expected.tp and nodes == {expected.node}


def _abandon(decoding: asyncio.Future[Begun]) -> None:
    """Cancel a request, also if its response has just begun."""
    if not decoding.cancel() and not decoding.cancelled() and decoding.exception() is None:
        decoding.result()[0].close()


def _prefill_body(fields: Fields, path: str) -> bytes:
    """The same prompt, for one token."""
    own = {name: value for name, value in fields.items() if name not in _DECODING_ONLY} | {"stream": False}
    own |= {"max_output_tokens": 1, "store": False} if path == "/v1/responses" else {"max_tokens": 1}
    return _with_params(own, {"do_remote_decode": True, "do_remote_prefill": False})


def _with_params(fields: Fields, params: dict[str, Any]) -> bytes:
    return msgspec.json.encode(fields | {PARAMS: _params(fields) | params})


def _params(fields: Fields) -> dict[str, Any]:
    """``kv_transfer_params``; empty if they are no object."""
    try:
        return msgspec.json.decode(fields.get(PARAMS, b"{}"), type=dict[str, Any])
    except _INVALID:
        return {}
