"""Reads the model, the salt and the tokens of the prompt from a request for inference.

Only an engine knows its chat templates, so the tokens come from one. vLLM renders a whole request (``PATH/render``) if
it runs with ``--enable-scale-out``, and always tokenizes texts and messages (``/tokenize``). If an engine does neither,
the tokens stay unknown, and there is one warning in the log.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import aiohttp
import msgspec

from kvmesh.router.engines import UNREACHABLE, Engine, is_own_fault
from kvmesh.router.model_name import model_outside_json
from kvmesh.routing.body import Body, first_prompt, to_tokenize, tokens_left_out
from kvmesh.routing.prompt import InferenceRequest
from kvmesh.routing.tokenizer import NO_TOKENS, TokenizerClient

PATHS: Final = ("/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages")
"""Requests to these have a prompt."""
ANSWER_TIMEOUT_S: Final = 1.0
"""A prompt of 100,000 tokens takes a fifth of it. An engine that takes longer is busy, and the request waits."""
_ABSENT: Final = msgspec.Raw()
_SEVERAL: Final = re.compile(rb'\[\s*["\[]')
"""A list of texts, or of lists of tokens."""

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

    @property
    def may_disaggregate(self) -> bool:
        """Not with several prompts, with results for each prompt token, or if the response precedes the work."""
        is_special = self.prompt_logprobs is not None or self.echo or self.use_beam_search or self.background
        return not is_special and not _SEVERAL.match(memoryview(self.prompt))


class _Rendered(msgspec.Struct):
    token_ids: list[int]


_head: Final = msgspec.json.Decoder(_Head)
_body: Final = msgspec.json.Decoder(Body)
_rendered: Final = msgspec.json.Decoder(_Rendered | list[_Rendered])


class PromptReader:
    """Reads requests, with the help of engines. Runs on the loop."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._client = TokenizerClient(session, timeout=aiohttp.ClientTimeout(total=ANSWER_TIMEOUT_S))
        self._has_warned = False

    async def read(
        self, target: str, body: bytes, find: Callable[[str], Engine | None], headers: Mapping[str, str] | None = None
    ) -> InferenceRequest:
        """Read the request `body` to `target`, a path with its query. `find` returns an engine that has a model.
        `headers`: those that engines require, such as an API key. An invalid request raises nothing: the engine that
        gets it gives the error."""
        try:
            head = _head.decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return InferenceRequest(model_outside_json(target, body))
        tokens, more, model, path = None, 0, head.model or "", target.partition("?")[0]
        if path in PATHS:
            try:
                while (engine := find(model)) is not None:
                    try:
                        tokens, more = await self._count(path, body, engine.url, headers or {})
                        break
                    except UNREACHABLE as error:
                        if not engine.is_up or is_own_fault(error):
                            raise
                        engine.note(str(error) or type(error).__name__)  # the next one also knows the tokens
            except NO_TOKENS as error:
                log.debug("could not tokenize a prompt: %s", error)
        has_params, may_disaggregate = len(head.kv_transfer_params) > 0, tokens is not None and head.may_disaggregate
        salt = head.cache_salt or ""
        return InferenceRequest(model, salt, tokens, head.stream is True, more, has_params, may_disaggregate)

    async def _count(
        self, path: str, body: bytes, engine: str, headers: Mapping[str, str]
    ) -> tuple[Sequence[int] | None, int]:
        """The tokens of a prompt, or of its front, and about how many follow."""
        request = _body.decode(body)
        if isinstance(prompt := first_prompt(request.prompt), list):
            return prompt, 0  # tokens already
        question, has_media = to_tokenize(request)
        more = tokens_left_out(request, question)
        if request.previous_response_id:
            return None, 0
        if not (question.prompt or question.messages):
            return ([], more) if more else (None, 0)
        if not has_media and (answer := await self._client.post(f"{engine}{path}/render", body, headers)) is not None:
            rendered = _rendered.decode(answer)
            return (rendered[0] if isinstance(rendered, list) else rendered).token_ids, 0
        if (tokens := await self._client.tokenize(engine, question, headers)) is not None:
            return tokens, more
        if not self._has_warned:
            self._has_warned = True
            log.warning("%s has no /tokenize endpoint: its requests are routed by load only", engine)
        return None, 0
