"""Reads the model, the salt and the prompt of an inference request.

A prompt that continues an earlier one, or mostly repeats it, is routed by the earlier prompt's chunk keys
(`kvmesh.node.scoring.history`). So is one with little new text, while all engines are busy. Other prompts wait for an
engine's tokenizer (`kvmesh.prompts.tokenizing`). If that fails too, the request is routed by load only, and a warning
is logged at most once a minute. Runs on the event loop.
"""

from __future__ import annotations

import logging
import random
from array import array
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import aiohttp
import msgspec

from kvmesh.base.throttle import ThrottledLog
from kvmesh.node.scoring.history import History, PromptHistories
from kvmesh.node.scoring.node_load import NO_LOAD
from kvmesh.node.scoring.prompt import InferenceRequest, description_of, space_for
from kvmesh.prompts.body import COMPLETIONS, PATHS, Body, first_prompt, has_several_prompts
from kvmesh.prompts.content import CHARS_PER_TOKEN
from kvmesh.prompts.generate import GENERATE, as_completion
from kvmesh.prompts.hashes import TEXT_BYTES_MAX, PromptHashes, hashes_of
from kvmesh.prompts.tokenizer_client import NO_TOKENS, TokenizerClient
from kvmesh.prompts.tokenizing import PromptTokens, TokenPlan
from kvmesh.router.engines.crashes import Crashes, Trial, digest_of
from kvmesh.router.engines.engine import Engine
from kvmesh.router.engines.learner import KeyLearner
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.http.connections import UNREACHABLE, is_cut_off, is_own_fault
from kvmesh.router.http.refusal import error_text
from kvmesh.router.requests.model_name import is_form, model_outside_json
from kvmesh.router.requests.paths import INFERENCE
from kvmesh.router.requests.request_body import NOT_STANDARD, RequestBody
from kvmesh.router.requests.request_head import Decoded, Head, decode, with_head
from kvmesh.router.requests.request_size import SEQUENCES_MAX, later_tokens
from kvmesh.router.requests.stored_responses import id_in_path

ANSWER_TIMEOUT_S: Final = 1.0
"""The timeout for tokenizing a short prompt. A slower engine is busy, and the client's request is waiting."""
ASSUMED_TOKENS_MAX: Final = 8192
"""Caps the length estimated from the body's size when the tokens are unknown, since the bytes may be an image."""
UNTOKENIZED_CHUNKS_MAX: Final = 4
UNTOKENIZED_TOKENS_MAX: Final = 1024
"""New text within both limits is not sent to a busy tokenizer: a lookup could only save the fetch of a few chunks."""
SOURCES: Final = ("history", "tokenizer")
"""Where a prompt's chunk keys come from: a matching earlier prompt, or a call to an engine's tokenizer."""

log = logging.getLogger(__name__)


class PromptReader:
    """Parses requests for routing, using engines to tokenize prompts and agents to look up earlier prompts' keys.

    `tag_key`: returns the secret key for hashing prompts into tags.
    """

    def __init__(
        self,
        engines: EnginePool,
        histories: PromptHistories,
        learner: KeyLearner,
        crashes: Crashes,
        tag_key: Callable[[], bytes] = lambda: b"",
    ) -> None:
        self.sources = Counter(dict.fromkeys(SOURCES, 0))
        self._engines = engines
        self._histories = histories
        self._learner = learner
        self._crashes = crashes
        self._tag_key = tag_key
        self._client = TokenizerClient(engines.session, ANSWER_TIMEOUT_S)
        self._tokenizing_bytes: Counter[str] = Counter()
        """The bytes of the prompts that each engine is tokenizing for this router, by its URL."""
        self._warnings = ThrottledLog(log)

    async def read(
        self,
        target: str,
        body: RequestBody,
        key_headers: Mapping[str, str],
        analyse: Callable[[bytes, str, Body], object] | None = None,
        may_use_cache: Callable[[str], Awaitable[bool]] | None = None,
    ) -> InferenceRequest:
        """Parse a request. An invalid one raises nothing: the engine that receives it returns the error.

        `target`: the request's path, with its query string.
        `key_headers`: the headers that carry the client's API key.
        `analyse`: for a chat request, called with its cache scope (salt, API key and so on), path and parsed fields.
        `may_use_cache`: called with the request's model. If it returns False, the prompt is not read.
        """
        path = target.partition("?")[0]
        request = InferenceRequest(
            more_tokens=min(len(body.text) // CHARS_PER_TOKEN, ASSUMED_TOKENS_MAX),
            is_inference=path in INFERENCE and bool(body.sent),
            fallback="unreadable" if path in PATHS else "no_text",
            response_id=id_in_path(path),
            digest=digest_of(path, body.text),
        )
        decoded = await decode(body, has_prompt=path in PATHS)
        model = await model_outside_json(target, body.text) if decoded is None else decoded.head.model_name
        await self._engines.read_models(key_headers, model)
        is_admitted = may_use_cache is None or await may_use_cache(model)
        if decoded is None:
            return request._replace(model=model, is_undecodable=not (model or await is_form(body.text)))

        request = with_head(request, decoded.head, path)
        if self._engines.models.is_alias(request.model):
            request = request._replace(model="", alias=request.model)
        if request.response_id:
            return request._replace(fallback="stored_response")
        if not is_admitted:
            return request._replace(fallback="unknown_key")
        if body.excess and path in (*PATHS, GENERATE):
            return self._too_large(request, body.excess)

        await body.pause()
        return await self._read_prompt(request, path, body, decoded, key_headers, analyse)

    async def _read_prompt(
        self,
        request: InferenceRequest,
        path: str,
        body: RequestBody,
        decoded: Decoded,
        key_headers: Mapping[str, str],
        analyse: Callable[[bytes, str, Body], object] | None,
    ) -> InferenceRequest:
        head, fields, text = decoded
        is_generate = path == GENERATE
        if is_generate:
            fields = as_completion(text, head.model_name or None)
        if fields is None:
            return request
        if is_generate:
            path = COMPLETIONS
            text = msgspec.json.encode(fields)
            await body.pause()

        keys = sorted((name.lower(), value) for name, value in key_headers.items())
        try:
            scope = msgspec.json.encode([path, head.cache_salt, head.extra_key, head.lora_path, repr(keys)])
            has_history = not has_several_prompts(fields) and request.cached_tokens_max is None
            hashes = hashes_of(fields, scope, self._tag_key()) if has_history else None
        except NOT_STANDARD:
            return request

        text_bytes = len(text) if hashes is None else hashes.size_bytes  # the hashes count an image as its tokens
        if text_bytes > TEXT_BYTES_MAX:
            return self._too_large(request, f"more than {TEXT_BYTES_MAX >> 20} MiB of text")
        if analyse is not None and fields.prompt is None:
            analyse(scope + msgspec.json.encode(head.prompt_cache_key), path, fields)

        await body.pause()
        hashed = await self._with_history(request, hashes)
        request = await self._with_prompt(hashed, head, lambda: TokenPlan(path, fields, text), fields, key_headers)
        if has_several_prompts(fields):
            request = request._replace(
                sequences=min(request.sequences * len(fields.prompt or ()), SEQUENCES_MAX),
                batch_tokens=later_tokens(fields.prompt, len(request.tokens or ())),
            )

        is_standard = text is body.text  # the request is decoded again for its two engines
        may_disaggregate = head.may_disaggregate and is_standard and not has_several_prompts(fields)
        return request._replace(may_disaggregate=may_disaggregate and not request.is_blind)

    def _too_large(self, request: InferenceRequest, excess: str) -> InferenceRequest:
        self._warnings.warn(f"a request has {excess}: such requests are routed by model and load only")
        return request._replace(fallback="too_large")

    async def _with_history(self, request: InferenceRequest, hashes: PromptHashes | None) -> InferenceRequest:
        """Return `request` with its `history` (matching earlier prompts) set, if it has hashes."""
        if hashes is None:
            return request._replace(fallback="")

        history = await self._with_reported_keys(self._histories.history_of(hashes))
        return request._replace(history=history, fallback="", more_tokens=history.tokens)

    async def _with_reported_keys(self, history: History) -> History:
        """Query the one agent that has the keys of the matched prompt, if this router lacks them."""
        latest = history.latest
        if latest is None or latest.is_reported or not history.is_continued or not latest.holders:
            return history

        await self._learner.fetch(latest)
        return self._histories.history_of(history.hashes)

    async def _with_prompt(
        self,
        request: InferenceRequest,
        head: Head,
        make_plan: Callable[[], TokenPlan],
        fields: Body,
        key_headers: Mapping[str, str],
    ) -> InferenceRequest:
        """Return `request` with its token ids set, or marked as estimated from earlier prompts, or else with the reason
        for falling back to load-only routing."""
        history = request.history
        if not self._engines.loads:
            return request._replace(fallback="no_agent")

        has_token_ids = isinstance(first_prompt(fields.prompt), list)
        if history is not None and not has_token_ids and self._is_enough(history, request.model):
            self.sources["history"] += 1
            return request._replace(is_estimated=True)

        if not (has_token_ids or has_several_prompts(fields)) and self._is_not_worth_tokenizing(request):
            self.sources["history"] += 1
            return request._replace(is_estimated=True)

        try:
            plan = make_plan()
        except NOT_STANDARD:
            return request._replace(fallback="unreadable")

        tokens: PromptTokens | str
        if head.has_private_keys or (plan.has_media and history is not None and history.is_known):
            tokens = "no_namespace"  # the chunk keys cannot be derived from the token ids alone
        else:
            tokens = plan.given_tokens() or await self._tokenize(plan, request, key_headers)

        if isinstance(tokens, PromptTokens):
            return _with_tokens(request, tokens)
        if history is not None and history.is_known:
            return request._replace(is_estimated=True)
        return request._replace(fallback=tokens)

    def _is_enough(self, history: History, model: str) -> bool:
        """Whether `history` suffices to route the request, so that it need not be tokenized."""
        hashes = history.hashes
        if self._engines.has_roles and (hashes.appends_user or hashes.appends_system):
            return False  # the template may rewrite the history, and a decode engine would have to prefill all of it
        if self._engines.has_roles and history.is_known and not history.is_continued:
            return False  # the estimate of a partial match is too rough for the threshold of disaggregation

        if history.is_known and history.latest is not None and history.latest.chains:
            return True

        engines = self._engines.eligible(model, may_probe=False)
        if history.is_known and history.engine is not None:  # if that engine is gone, another node may hold a copy
            return any(engine.node == history.engine.node for engine in engines)
        return hashes.answered_bytes > 0 and not any(self._has_namespace(engine, model) for engine in engines)

    def _is_not_worth_tokenizing(self, request: InferenceRequest) -> bool:
        """Whether the part of the prompt with unknown keys is too short to wait for a busy engine's tokenizer. The
        engines must report keys, or the next turn could not be found."""
        new_tokens = request.more_tokens - (0 if request.history is None else request.history.shared_tokens)
        if self._engines.has_roles or new_tokens > UNTOKENIZED_TOKENS_MAX:
            return False

        engines = self._engines.eligible(request.model, may_probe=False)
        if not engines or not all(engine.reports_keys and self._is_busy(engine) for engine in engines):
            return False

        load = self._engines.load_of(engines[0]) or NO_LOAD
        space = space_for(request, description_of(request.model, load.serves))
        return space is not None and new_tokens <= UNTOKENIZED_CHUNKS_MAX * space.chunk_tokens

    def _is_busy(self, engine: Engine) -> bool:
        return engine.account.requests > 0 or engine.url in self._tokenizing_bytes

    def _has_namespace(self, engine: Engine, model: str) -> bool:
        """Whether tokens could show that the engine's node has a prompt."""
        load = self._engines.load_of(engine)
        return engine.reports_keys or (load is not None and bool(description_of(model, load.serves)))

    async def _tokenize(
        self, plan: TokenPlan, request: InferenceRequest, key_headers: Mapping[str, str]
    ) -> PromptTokens | str:
        """The tokens, or why they are unknown: one of `kvmesh.router.statistics.FALLBACKS`."""
        if plan.is_empty:
            return "no_text"
        if self._crashes.suspect(request.digest) is not None:
            return "tokenizer_error"

        self.sources["tokenizer"] += 1
        while engines := self._engines.eligible(request.model, may_probe=False):
            engine = self._least_busy(engines)
            self._tokenizing_bytes[engine.url] += plan.size_bytes
            try:
                tokens = await self._client.tokens(engine.url, plan, key_headers)
            except NO_TOKENS as error:
                if isinstance(error, aiohttp.ClientConnectionError) and not isinstance(error, UNREACHABLE):
                    Trial(self._crashes, request.digest, engine).failed(engine)
                if not (isinstance(error, UNREACHABLE) and engine.is_up) or is_own_fault(error):
                    return self._fallback_after(error, engine)
                engine.unreachable(error_text(error), is_cut_off=is_cut_off(error))  # retry on another engine
            else:
                return tokens or self._fall_back("no_tokenizer", engine, "has no /tokenize endpoint")
            finally:
                self._tokenizing_bytes -= Counter({engine.url: plan.size_bytes})
        return "tokenizer_error"

    def _least_busy(self, engines: Sequence[Engine]) -> Engine:
        """The engine with the least pending tokenization work (vLLM tokenizes one prompt at a time). Ties are broken at
        random, so that routers do not all pick the same engine."""

        def work(engine: Engine) -> tuple[int, int, float]:
            return self._tokenizing_bytes[engine.url], engine.running_requests, random.random()  # noqa: S311

        return min(engines, key=work)

    def _fallback_after(self, error: Exception, engine: Engine) -> str:
        if isinstance(error, TimeoutError):
            return self._fall_back("tokenizer_timeout", engine, "did not tokenize a prompt in time")

        status = error.status if isinstance(error, aiohttp.ClientResponseError) else 0
        if status >= 500:
            return self._fall_back("tokenizer_error", engine, f"responded to a tokenize request with status {status}")

        # Usually the request is invalid. If engines serve such requests anyway, `SelfCheck` warns.
        log.debug("%s did not tokenize a prompt: %s", engine.url, status or type(error).__name__)
        return "tokenizer_error"

    def _fall_back(self, fallback: str, engine: Engine, what: str) -> str:
        self._warnings.warn(f"{engine.url} {what}: such requests are routed by load only")
        return fallback


def _with_tokens(request: InferenceRequest, tokens: PromptTokens) -> InferenceRequest:
    """A list of token ids takes ten times the memory of an array."""
    token_ids = array("I")
    try:
        token_ids.fromlist(tokens.token_ids)
    except (OverflowError, TypeError):  # the engine refuses them
        return request._replace(tokens=(), more_tokens=len(tokens.token_ids))
    return request._replace(tokens=token_ids, more_tokens=tokens.more_tokens)
