"""Reads the model, the salt and the tokens of the prompt from a request for inference.

Only an engine knows its chat templates, so the tokens come from one. vLLM renders a whole request (``PATH/render``) if
it runs with ``--enable-scale-out``, and always tokenizes texts and messages (``/tokenize``). If an engine does neither,
the tokens stay unknown, and the log says so once a minute. A prompt that mostly repeats an earlier one is routed by the
earlier tokens (`token_cache`), and its new end is tokenized in the background for the next turn (`continuation`).
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec

from kvmesh.router.continuation import end_of, has_thinking, joined, may_be_rewritten
from kvmesh.router.engine import Engine
from kvmesh.router.model_name import model_outside_json
from kvmesh.router.pool import UNREACHABLE, is_own_fault
from kvmesh.router.refusal import error_text
from kvmesh.router.stored_responses import ID_CHARS_MAX, id_in_path
from kvmesh.router.token_cache import TEXT_BYTES_MIN, KnownPrefix, TokenCache
from kvmesh.routing.body import CHARS_OF_TOKEN, Body, first_prompt, to_tokenize, tokens_left_out
from kvmesh.routing.prompt import InferenceRequest
from kvmesh.routing.tokenizer import NO_TOKENS, TokenizerClient

PATHS: Final = ("/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages")
"""Requests to these have a prompt."""
INFERENCE: Final = frozenset(
    (*PATHS, "/v1/embeddings", "/v1/audio/transcriptions", "/v1/audio/translations", "/v1/rerank", "/v1/score",
     "/v1/classify", "/v2/embed", "/v2/rerank", "/rerank", "/score", "/classify", "/pooling", "/generate",
     "/inference/v1/generate")
)  # fmt: skip
"""Requests to these wait in an engine's queue."""
ANSWER_TIMEOUT_S: Final = 1.0
"""The timeout for tokenizing a short prompt. A slower engine is busy, and the client's request is waiting."""
ASSUMED_TOKENS_MAX: Final = 8192
"""Caps the length estimated from the body's size when the tokens are unknown, since the bytes may be an image."""
LEARN_TOKENS_MIN: Final = 256
"""A prompt is tokenized in the background only if it extends the known prefix by at least a chunk."""
LEARN_DELAY_S: Final = 0.1
"""Background tokenizing waits this long, so that the engine tokenizes the client's own request first."""
LEARNING_BYTES_MAX: Final = 16 << 20
"""The total size of routed requests that wait for background tokenizing."""
JOINS_MAX: Final = 15
"""After so many turns a conversation is tokenized whole, in case its template has changed the earlier part."""
WARNING_INTERVAL_S: Final = 60.0
_ABSENT: Final = msgspec.Raw()
_LISTED: Final = re.compile(rb'\[\s*["\[]')
"""A list of texts, or of lists of tokens."""

OnTokens = Callable[[Sequence[int]], None]

log = logging.getLogger(__name__)


class _Head(msgspec.Struct):
    """The fields that any request may have."""

    model: str | None = None
    cache_salt: str | None = None
    stream: Any = None
    kv_transfer_params: msgspec.Raw = _ABSENT
    prompt: msgspec.Raw = _ABSENT
    prompt_logprobs: Any = None
    echo: Any = None
    use_beam_search: Any = None
    background: Any = None
    previous_response_id: Any = None
    prompt_cache_key: Any = None

    @property
    def may_disaggregate(self) -> bool:
        """False for several prompts, per-prompt-token results, beam search, and background responses."""
        is_special = self.prompt_logprobs is not None or self.echo or self.use_beam_search or self.background
        is_list = _LISTED.match(memoryview(self.prompt))
        return not is_special and not (is_list and len(msgspec.json.decode(self.prompt, type=list[msgspec.Raw])) > 1)


class _Tokens(NamedTuple):
    """The tokens of a prompt, or of its prefix."""

    front: Sequence[int] | None
    more: int = 0
    """The estimated number of tokens after `front`."""
    fallback: str = ""
    """Why the tokens are unknown, if they are."""


class _Rendered(msgspec.Struct):
    token_ids: list[int]


_head: Final = msgspec.json.Decoder(_Head)
_body: Final = msgspec.json.Decoder(Body)
_rendered: Final = msgspec.json.Decoder(_Rendered | list[_Rendered])


class PromptReader:
    """Reads requests, with the help of engines. Runs on the loop."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._client = TokenizerClient(session, ANSWER_TIMEOUT_S)
        self._warned_at: dict[str, float] = {}
        self._cache = TokenCache()
        self._learning: dict[asyncio.Task[None], int] = {}
        """The background tokenizing tasks, each with the size of its request."""

    async def close(self) -> None:
        """Cancel the background tokenizing."""
        for task in self._learning:
            task.cancel()
        await asyncio.gather(*self._learning, return_exceptions=True)

    async def read(
        self,
        target: str,
        body: bytes,
        find: Callable[[str], Engine | None],
        headers: Mapping[str, str] | None = None,
        *,
        is_exact: bool = False,
        analyse: Callable[[bytes, Body], OnTokens] | None = None,
    ) -> InferenceRequest:
        """Read the request `body` to `target`, a path with its query. `find` returns an engine that has a model.
        `headers`: those that engines require, such as an API key. An invalid request raises nothing: the engine that
        gets it returns the error. `is_exact`: always tokenize, instead of estimating from a known prefix. `analyse`
        gets the scope and the fields of a chat request; its result gets the prompt's tokens, if they become known."""
        path = target.partition("?")[0]
        is_inference, assumed = path in INFERENCE and bool(body), min(len(body) // CHARS_OF_TOKEN, ASSUMED_TOKENS_MAX)
        try:
            head = _head.decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return InferenceRequest(
                model=model_outside_json(target, body),
                more_tokens=assumed,
                is_inference=is_inference,
                fallback="unreadable" if path in PATHS else "no_text",
                response_id=id_in_path(path),
            )
        model, previous = head.model or "", head.previous_response_id
        response_id = previous[:ID_CHARS_MAX] if isinstance(previous, str) else id_in_path(path)
        found = _Tokens(None, 0, "stored_response" if response_id else "no_text")
        if path in PATHS and not response_id:
            scope = msgspec.json.encode([path, head.cache_salt, dict(headers or {})])
            scoped = analyse and partial(analyse, scope + msgspec.json.encode(head.prompt_cache_key))
            found = await self._tokens(
                path, body, lambda: find(model), headers or {}, None if is_exact else scope, scoped
            )
        return InferenceRequest(
            model=model,
            salt=head.cache_salt or "",
            tokens=found.front,
            is_stream=head.stream is True,
            more_tokens=assumed if found.front is None else found.more,
            has_transfer_params=len(head.kv_transfer_params) > 0,
            may_disaggregate=found.front is not None and head.may_disaggregate,
            is_inference=is_inference,
            fallback=found.fallback,
            response_id=response_id,
        )

    async def _tokens(
        self,
        path: str,
        body: bytes,
        find: Callable[[], Engine | None],
        headers: Mapping[str, str],
        scope: bytes | None,
        analyse: Callable[[Body], OnTokens] | None,
    ) -> _Tokens:
        """The tokens of a request's prompt. `scope`: see `TokenCache`; None bypasses that cache."""
        try:
            request = _body.decode(body)
            text = b"" if scope is None or len(body) < TEXT_BYTES_MIN else _text_of(request)
        except (msgspec.DecodeError, UnicodeError, RecursionError):
            return _Tokens(None, 0, "unreadable")
        on_tokens = analyse(request) if analyse is not None and request.prompt is None else None

        async def ask() -> _Tokens:
            found = await self._ask_engines(path, body, request, find, headers)
            if scope is not None and found.front and not found.more:
                self._cache.add(scope, text, found.front)
            if on_tokens is not None and found.front and not found.more:
                on_tokens(found.front)
            return found

        async def learn(scope: bytes, known: KnownPrefix) -> None:
            await asyncio.sleep(LEARN_DELAY_S)
            if tokens := await self._continued(request, text, known, find(), headers):
                self._cache.add(scope, text, tokens, known.joins + 1)
                if on_tokens is not None and has_thinking(text):  # only these show what a later turn drops
                    on_tokens(tokens)
            else:
                await ask()

        if scope is None or (known := self._cache.find(scope, text)) is None:
            return await ask()
        is_due = known.more_tokens >= LEARN_TOKENS_MIN or may_be_rewritten(text, known.more_bytes)
        if is_due and sum(self._learning.values()) + len(body) <= LEARNING_BYTES_MAX:
            self._learning[task := asyncio.create_task(learn(scope, known))] = len(body)
            task.add_done_callback(self._learning.pop)
        return _Tokens(known.tokens, known.more_tokens)

    async def _continued(
        self, request: Body, text: bytes, known: KnownPrefix, engine: Engine | None, headers: Mapping[str, str]
    ) -> list[int] | None:
        """The tokens of a prompt, if tokenizing its end is enough."""
        if engine is None or not known.earlier or known.joins >= JOINS_MAX:
            return None
        with suppress(*NO_TOKENS, OverflowError):
            if (end := end_of(to_tokenize(request)[0], text, known.more_bytes)) is not None:
                return joined(known.earlier, await self._client.tokenize(engine.url, end, headers) or ())
        return None

    async def _ask_engines(
        self, path: str, body: bytes, request: Body, find: Callable[[], Engine | None], headers: Mapping[str, str]
    ) -> _Tokens:
        while (engine := find()) is not None:
            try:
                return await self._count(path, body, request, engine.url, headers)
            except NO_TOKENS as error:
                if isinstance(error, UNREACHABLE) and engine.is_up and not is_own_fault(error):
                    engine.unreachable(error_text(error))  # mark it down, and let the next engine tokenize
                elif isinstance(error, TimeoutError):
                    return self._fall_back("tokenizer_timeout", engine.url, "did not tokenize a prompt in time")
                elif isinstance(error, aiohttp.ClientResponseError) and error.status >= 500:
                    return self._fall_back("tokenizer_error", engine.url, f"answered {error.status} for tokens")
                else:  # mostly an invalid request, which the engine will report to the client
                    log.debug("could not tokenize a prompt: %s", type(error).__name__)
                    break
        return _Tokens(None, 0, "tokenizer_error")

    async def _count(self, path: str, body: bytes, request: Body, engine: str, headers: Mapping[str, str]) -> _Tokens:
        if isinstance(prompt := first_prompt(request.prompt), list):
            return _Tokens(prompt)
        question, has_media = to_tokenize(request)
        more = tokens_left_out(request, question)
        if not (question.prompt or question.messages):
            return _Tokens([], more) if more else _Tokens(None, 0, "no_text")
        if not has_media and (answer := await self._client.post(f"{engine}{path}/render", body, headers)) is not None:
            rendered = _rendered.decode(answer)
            return _Tokens((rendered[0] if isinstance(rendered, list) else rendered).token_ids)
        if (tokens := await self._client.tokenize(engine, question, headers)) is not None:
            return _Tokens(tokens, more)
        return self._fall_back("no_tokenizer", engine, "has no /tokenize endpoint")

    def _fall_back(self, fallback: str, engine: str, what: str) -> _Tokens:
        if (now := time.monotonic()) - self._warned_at.get(fallback, -WARNING_INTERVAL_S) >= WARNING_INTERVAL_S:
            self._warned_at[fallback] = now
            log.warning("%s %s: such requests are routed by load only", engine, what)
        return _Tokens(None, 0, fallback)


def _text_of(request: Body) -> bytes:
    """The token cache's key: all that the tokens depend on, growing part last. Empty for token ids or media."""
    if isinstance(first_prompt(request.prompt), list):
        return b""
    question, has_media = to_tokenize(request)
    settings = msgspec.structs.replace(question, prompt=None, messages=None)
    # Templates put tools and system prompt in either order, so only prompts that share both have a known prefix.
    head = [question.tools, (question.messages or [])[:1]] if question.tools else None
    return (
        b""
        if has_media
        else msgspec.json.encode([hash(msgspec.json.encode(head)), settings, question.prompt or question.messages])
    )
