"""The requests of a trial to one engine: ``/v1/models``, ``/tokenize``, and completions of one token, one at a time."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Sequence
from typing import Final, NamedTuple, TypeVar

import msgspec

from kvmesh.answers.replicas import Replica
from kvmesh.answers.verdict import NotProvenError, Probabilities
from kvmesh.client.engine_api import Engine, RejectedError
from kvmesh.prompts.body import COMPLETIONS
from kvmesh.prompts.tokenizing import TOKENIZE

LIKELIEST_TOKENS: Final = 5
"""The most that OpenAI's API allows for a completion."""
REQUEST_TIMEOUT_S: Final = 300.0

T = TypeVar("T")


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


class _Details(msgspec.Struct):
    cached_tokens: int | None = None


class _Usage(msgspec.Struct):
    prompt_tokens_details: _Details | None = None


class _Completion(msgspec.Struct):
    choices: list[_Choice]
    usage: _Usage | None = None


class Reply(NamedTuple):
    """An engine's reply to one prompt."""

    probabilities: Probabilities
    """Empty if the engine has returned none."""
    prompt_tokens: int
    cached_tokens: int | None
    """None if the engine does not say. Some leave out a count of 0."""
    sent_at: float
    ttft_s: float


class Completions:
    """The API of one replica. Its methods raise `NotProvenError` or `UnreachableError`."""

    def __init__(self, replica: Replica, api_key: str) -> None:
        self._replica = replica
        self._engine = Engine(replica.url, api_key, rank=replica.rank)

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

    def complete(self, prompt: Sequence[int], salt: str = "") -> Reply:
        """Have the engine generate one token."""
        body = {"model": self._replica.model, "prompt": prompt, "max_tokens": 1, "temperature": 0}
        body |= {"logprobs": LIKELIEST_TOKENS, "ignore_eos": True}
        if salt:
            body["cache_salt"] = salt

        sent_at = time.monotonic()
        completion = self._ask(COMPLETIONS, body, _Completion)
        ttft_s = time.monotonic() - sent_at

        details = (completion.usage or _Usage()).prompt_tokens_details or _Details()
        return Reply(_probabilities(completion), len(prompt), details.cached_tokens, sent_at, ttft_s)

    def _ask(self, path: str, body: object, shape: type[T]) -> T:
        try:
            response = self._engine.ask(path, body, timeout_s=REQUEST_TIMEOUT_S)
            return msgspec.convert(json.loads(response), shape)  # unlike msgspec, json reads NaN
        except RejectedError as error:
            advice = ". Set KVMESH_ENGINE_API_KEY to its API key" if error.status in (401, 403) else ""
            raise NotProvenError(f"{self._replica.url}{path}: {error}{advice}") from None
        except (ValueError, RecursionError) as error:
            raise NotProvenError(f"{self._replica.url}{path} has an unexpected response: {error}") from None


def _probabilities(completion: _Completion) -> Probabilities:
    """A wrong KV cache may give NaN, which counts as a probability of 0."""
    logprobs = completion.choices[0].logprobs if completion.choices else None
    if logprobs is None or not logprobs.top_logprobs:
        return {}

    return {
        token: 0.0 if logprob is None or math.isnan(logprob) else math.exp(min(logprob, 0.0))
        for token, logprob in (logprobs.top_logprobs[0] or {}).items()
    }
