"""The requests of a trial to one engine: ``/v1/models``, ``/tokenize``, and greedy completions, one at a time."""

from __future__ import annotations

import json
import math
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from kvmesh.client.engine_api import Engine, RejectedError
from kvmesh.prompts.body import COMPLETIONS
from kvmesh.prompts.tokenizing import TOKENIZE
from kvmesh.tools.answers.errors import NotProvenError
from kvmesh.tools.answers.questions import Answer
from kvmesh.tools.answers.replicas import Replica

LIKELIEST_TOKENS: Final = 5
"""The most that OpenAI's API allows for a completion."""
LOGPROB_MIN: Final = -30.0
"""Stands for anything lower, and for the NaN that a wrong KV cache may give."""
REQUEST_TIMEOUT_S: Final = 300.0


class _Model(msgspec.Struct):
    id: str
    max_model_len: int | None = None


class _Models(msgspec.Struct):
    data: list[_Model]


class _Tokens(msgspec.Struct):
    tokens: list[int]


class _Logprobs(msgspec.Struct):
    top_logprobs: list[dict[str, float | None] | None] | None = None


class _Choice(msgspec.Struct):
    logprobs: _Logprobs | None = None
    token_ids: list[int] | None = None


class _Details(msgspec.Struct):
    cached_tokens: int | None = None


class _Usage(msgspec.Struct):
    prompt_tokens_details: _Details | None = None


class _Completion(msgspec.Struct):
    choices: list[_Choice]
    usage: _Usage | None = None


class Reply(NamedTuple):
    """An engine's reply to one prompt."""

    answers: list[Answer]
    """One for each generated token."""
    prompt_tokens: int
    cached_tokens: int | None
    """None if the engine does not say. Some leave out a count of 0."""
    sent_at: float
    seconds: float


class Completions:
    """The API of one replica. Its methods raise `NotProvenError` or `UnreachableError`. Thread-safe."""

    def __init__(self, replica: Replica, api_key: str) -> None:
        self._replica = replica
        self._engine = Engine(replica.url, api_key, rank=replica.rank)
        self._one_at_a_time = threading.Lock()

    def check_awake(self) -> None:
        """A request to a paused engine would wait until it resumes."""
        self._engine.check_awake()

    def context_tokens(self) -> int | None:
        """The model's context length, if the engine says."""
        models = self._ask("/v1/models", None, _Models).data
        return next((model.max_model_len for model in models if model.id == self._replica.model), None)

    def tokenize(self, text: str, is_start: bool) -> list[int]:
        """The token ids of a text. `is_start`: it begins a prompt."""
        body = {"model": self._replica.model, "prompt": text, "add_special_tokens": is_start}
        return self._ask(TOKENIZE, body, _Tokens).tokens

    def complete(self, prompt: Sequence[int], salt: str, tokens: int = 1) -> Reply:
        """Have the engine generate so many tokens."""
        body = {"model": self._replica.model, "prompt": prompt, "cache_salt": salt, "max_tokens": tokens}
        body |= {"logprobs": LIKELIEST_TOKENS, "return_token_ids": True}
        body |= {"temperature": 0, "repetition_penalty": 1, "ignore_eos": True}  # against the model's own defaults

        with self._one_at_a_time:
            sent_at = time.monotonic()
            completion = self._ask(COMPLETIONS, body, _Completion)
            seconds = time.monotonic() - sent_at

        details = (completion.usage or _Usage()).prompt_tokens_details or _Details()
        return Reply(self._answers(completion, tokens), len(prompt), details.cached_tokens, sent_at, seconds)

    def _answers(self, completion: _Completion, tokens: int) -> list[Answer]:
        choice = completion.choices[0] if completion.choices else _Choice()
        likeliest = [top for top in (choice.logprobs or _Logprobs()).top_logprobs or () if top]
        if len(likeliest) != tokens:
            raise NotProvenError(f"{self._replica.url} returns no log probabilities")
        if choice.token_ids is None or len(choice.token_ids) != tokens:
            raise NotProvenError(f"{self._replica.url} returns no token ids: it ignores return_token_ids")

        return list(map(Answer, choice.token_ids, map(_finite, likeliest)))

    def _ask[T](self, path: str, body: object, shape: type[T]) -> T:
        try:
            response = self._engine.ask(path, body, timeout_s=REQUEST_TIMEOUT_S)
            return msgspec.convert(json.loads(response), shape)  # unlike msgspec, json reads NaN
        except RejectedError as error:
            advice = ". Set KVMESH_ENGINE_API_KEY to its API key" if error.status in (401, 403) else ""
            raise NotProvenError(f"{self._replica.url}{path}: {error}{advice}") from None
        except (ValueError, RecursionError) as error:
            raise NotProvenError(f"{self._replica.url}{path} has an unexpected response: {error}") from None


def _finite(logprobs: Mapping[str, float | None]) -> dict[str, float]:
    return {
        text: LOGPROB_MIN if logprob is None or math.isnan(logprob) else min(max(logprob, LOGPROB_MIN), 0.0)
        for text, logprob in logprobs.items()
    }
