"""How to get the tokens of a prompt from an engine. The router, the CLI, the HTTP API and ``warm`` all use this.

Only an engine knows its tokenizer and its chat template. A caller sends the queries of a `TokenPlan` in their order,
until one succeeds:

1. ``PATH/render``, with the request itself. This is exact, but vLLM has it only with ``--enable-scale-out``.
2. ``/tokenize``, with the request converted as vLLM converts it (`conversation`).
3. The same with the later system messages of ``/v1/messages`` merged into the first. vLLM does that for templates that
   refuse them, so the second query has failed.

If the conversion depends on vLLM's release, the caller first asks the engine for its ``/version``. The answer is not
cached: it costs little beside tokenizing, and an engine can be upgraded under the same URL.

A request with media is not rendered, and only the messages before the first media are tokenized. Otherwise the engine
would load each image twice. Some templates, such as Qwen3.5's, refuse messages without one from a user. So such a
prefix gets a filler, whose tokens are cut off again.

No I/O: `tokenizer_client` sends the queries on an event loop, and `kvmesh.client.engine_api` from a thread.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import Final, NamedTuple

import msgspec

from kvmesh.prompts import responses
from kvmesh.prompts.body import COMPLETIONS, MESSAGES, RESPONSES, Body, first_prompt
from kvmesh.prompts.content import Message, estimated_tokens, has_media, is_answer
from kvmesh.prompts.conversation import Conversation, conversation_of
from kvmesh.prompts.vllm_release import OLDEST, Release

TOKENIZE: Final = "/tokenize"
FILLER: Final = {"role": "user", "content": "."}
FILLER_TOKENS_MAX: Final = 16
"""An upper bound for the filler's text and the end of its turn. Its header is that of the real user message."""


class PromptTokens(NamedTuple):
    """The tokens of a prompt, or of its prefix."""

    token_ids: list[int]
    more_tokens: int = 0
    """The estimated number of tokens to prefill beyond `token_ids`, which stop before the first media. Without it,
    requests with little text before an image would make all engines look idle."""
    is_whole: bool = True


class TokenQuery(NamedTuple):
    """A POST request to an engine."""

    path: str
    body: bytes


class _Tokenized(msgspec.Struct):
    tokens: list[int]


class _Rendered(msgspec.Struct):
    token_ids: list[int]


_tokenized: Final = msgspec.json.Decoder(_Tokenized)
_rendered: Final = msgspec.json.Decoder(_Rendered | list[_Rendered])


class TokenPlan:
    """The queries for the tokens of one request to `path`. `body`: the request as JSON, with all of its fields."""

    def __init__(self, path: str, request: Body, body: bytes, release: Release = OLDEST) -> None:
        self._path = path
        self._request = request
        self._body = body
        self._prompt = first_prompt(request.prompt) if path == COMPLETIONS else None
        self._conversation = conversation_of(path, request, release=release)
        self._texts = _leading_texts(self._conversation)
        self.has_media = any(map(has_media, self._conversation.messages))
        self.size_bytes = len(body)

        is_prefix = 0 < len(self._texts) < len(self._conversation.messages)
        self._needs_filler = is_prefix and all(message["role"] != "user" for message in self._texts)

    @property
    def is_empty(self) -> bool:
        """Whether the request has no prompt at all."""
        return not (self._prompt or self._conversation.messages)

    @property
    def depends_on_release(self) -> bool:
        """Whether the queries differ between vLLM's releases. If so, send those of `for_release`."""
        return self._path == RESPONSES and responses.depends_on_release(self._request)

    def for_release(self, release: Release) -> TokenPlan:
        """The plan for an engine that runs this release of vLLM."""
        return TokenPlan(self._path, self._request, self._body, release)

    def given_tokens(self) -> PromptTokens | None:
        """The tokens if no engine is needed (the prompt is token ids, or begins with media); otherwise None."""
        if isinstance(self._prompt, list):
            return PromptTokens(self._prompt)
        if self.has_media and not self._texts:
            return self.without_tokens()
        return None

    def without_tokens(self) -> PromptTokens:
        """The result for a prompt with media of which no prefix is tokenized: only its estimated length."""
        return PromptTokens([], _new_tokens(self._conversation.messages), is_whole=False)

    def queries(self) -> Iterator[TokenQuery]:
        """The engine requests that can tokenize the prompt, in the order to try them (most exact first)."""
        if not self.has_media:
            yield TokenQuery(f"{self._path}/render", self._body)

        request = self._request
        if self._prompt:
            text = Body(request.model, self._prompt, add_special_tokens=request.add_special_tokens)
            yield TokenQuery(TOKENIZE, msgspec.json.encode(text))
        elif self._texts:
            yield self._tokenize(self._conversation)

        later_messages = self._conversation.messages[1:]
        if self._path == MESSAGES and any(message.get("role") == "system" for message in later_messages):
            yield self._tokenize(conversation_of(MESSAGES, request, merges_system=True))

    def read(self, query: TokenQuery, response: bytes) -> PromptTokens:
        """The tokens in an engine's response to `query`. Raises `ValueError` if it has none."""
        try:
            if query.path == TOKENIZE:
                return self._prefix(_tokenized.decode(response).tokens)
            rendered = _rendered.decode(response)
            if isinstance(rendered, list):
                rendered = rendered[0]
            return PromptTokens(rendered.token_ids)
        except (msgspec.DecodeError, IndexError, RecursionError) as error:
            raise ValueError(f"the response of {query.path} has no tokens: {error}") from None

    def _tokenize(self, conversation: Conversation) -> TokenQuery:
        texts = _leading_texts(conversation)
        if len(texts) < len(conversation.messages):  # a prefix ends without a generation prompt
            conversation = conversation._replace(add_generation_prompt=False, continue_final_message=None)
        if self._needs_filler:
            texts.append(FILLER)

        query = Body(
            self._request.model,
            messages=texts,
            tools=conversation.tools or None,
            add_generation_prompt=conversation.add_generation_prompt,
            continue_final_message=conversation.continue_final_message,
            add_special_tokens=self._request.add_special_tokens,
            chat_template=self._request.chat_template,
            chat_template_kwargs=conversation.keywords or None,
        )
        return TokenQuery(TOKENIZE, msgspec.json.encode(query))

    def _prefix(self, token_ids: list[int]) -> PromptTokens:
        """Build the result for a tokenized prefix."""
        if self._needs_filler:
            token_ids = token_ids[:-FILLER_TOKENS_MAX]

        left_out = self._conversation.messages[len(self._texts) :]
        return PromptTokens(token_ids, _new_tokens(left_out), is_whole=not left_out)


def is_missing_route(status: int, response: bytes) -> bool:
    """Whether an engine lacks the path of a query, or forbids it. vLLM also responds with 404 for an unknown model, but
    then its message contains "model"."""
    return status in (403, 404, 405, 501) and b"model" not in response


def _leading_texts(conversation: Conversation) -> list[Message]:
    """The messages before the first one with media, or of an unknown type."""
    return list(takewhile(lambda message: "role" in message and not has_media(message), conversation.messages))


def _new_tokens(messages: list[Message]) -> int:
    """The estimated tokens after the last assistant message. The earlier ones were prefilled in the previous turn."""
    new = takewhile(lambda message: not is_answer(message), reversed(messages))
    return sum(map(estimated_tokens, new))
