"""Reads the prompt for ``kvmesh locate``, ``route`` and ``explain``, and tokenizes it on an engine or locally."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from kvmesh.base.errors import CallerError, SettingsError, UnreachableError
from kvmesh.cli.flags.options import API_KEY, MODEL_IGNORED, ModelName, SpaceFile, TokensFile, served
from kvmesh.cli.inputs.files import STDIN, chain_of_tokens, read_space, read_text, read_tokens
from kvmesh.cli.output.printing import print_note

if TYPE_CHECKING:
    from kvmesh.client.cluster import ClusterClient
    from kvmesh.keys.namespace import Namespace


class TokenizedPrompt(NamedTuple):
    """A prompt's token ids and its model's namespace. `source` describes the prompt's origin, for error messages."""

    space: Namespace
    token_ids: list[int]
    source: str
    salt: str

    def chain(self) -> list[bytes]:
        """The prompt's chunk keys. Raises `SettingsError` if the prompt is shorter than one chunk."""
        return chain_of_tokens(*self)


@dataclass(frozen=True)
class PromptFlags:
    """The flags that specify one prompt: as a request, as text, or as token ids."""

    request: Annotated[
        Path | None,
        typer.Option(metavar="R.json", help="The prompt as a request for inference. '-' reads it from stdin."),
    ] = None
    text: Annotated[str | None, typer.Option(metavar="TEXT", help="The prompt as text. '-' reads it from stdin.")] = (
        None
    )
    tokens: TokensFile = None
    model: ModelName = None
    space: SpaceFile = None
    engine: Annotated[
        str | None,
        typer.Option(metavar="URL", help="The engine that tokenizes the prompt.", show_default="one of the cluster's"),
    ] = None
    tokenizer: Annotated[
        str | None,
        typer.Option(
            metavar="MODEL",
            help="Tokenize --text here, with this model directory or name.",
            show_default="an engine, or else --model",
        ),
    ] = None

    @property
    def given(self) -> list[str]:
        """Which of --tokens, --text and --request the user has passed."""
        return [f"--{name}" for name in ("tokens", "text", "request") if getattr(self, name) is not None]

    def read(self, alternative: str = "") -> Callable[[ClusterClient], TokenizedPrompt]:
        """Read the input files, and return a function that gets any missing namespace or token ids from the cluster.

        `alternative` is appended to the error message for a missing prompt.
        """
        if len(self.given) > 1:
            raise SettingsError(f"{self.given[0]} and {self.given[1]} exclude each other: pass only one")
        if not self.given:
            raise SettingsError(f"pass a prompt with --request R.json, --text TEXT or --tokens T.json{alternative}")

        token_ids = None if self.tokens is None else read_tokens(self.tokens)
        given_space = None if self.space is None else read_space(self.space)
        body = {} if self.request is None else read_request(self.request)
        source = f"{self.given[0]} {self.tokens or self.request}"
        if self.text is not None:
            source = "the text"
            text = read_text(STDIN, "--text") if self.text == str(STDIN) else self.text
            body = {"prompt": text}
        if self.model is not None and self.space and self.tokens:
            print_note(MODEL_IGNORED)

        return functools.partial(self._resolve, token_ids=token_ids, space=given_space, body=body, source=source)

    def _resolve(
        self,
        client: ClusterClient,
        *,
        token_ids: list[int] | None,
        space: Namespace | None,
        body: dict[str, Any],
        source: str,
    ) -> TokenizedPrompt:
        """Ask the cluster for the namespace and the tokens, unless they are given."""
        model = self.model or body.get("model")
        cluster_models = functools.cache(client.cluster_models)
        if space is None:
            models = client.models()
            if not models or model not in (None, *models):
                models = {entry.name: entry.space for entry in reversed(cluster_models())}
            model, space = served(models, model)

        if token_ids is not None:
            return TokenizedPrompt(space, token_ids, source, "")

        urls = []
        if self.engine:
            urls = [self.engine]
        elif not self.tokenizer:
            urls = [url for entry in cluster_models() if entry.name == model for url in entry.engine_urls]
            urls = urls or client.engine_urls()

        token_ids = tokens_of(body | {"model": model}, urls, self.tokenizer)
        return TokenizedPrompt(space, token_ids, source, str(body.get("cache_salt") or ""))


def read_request(path: Path) -> dict[str, Any]:
    """Read a file that must contain exactly one request."""
    from kvmesh.cli.inputs.request_files import requests_in

    by_location = requests_in(read_text(path, "--request"), path, "requests") or {}
    requests = list(by_location.values())
    if len(requests) > 1:
        raise SettingsError(f"--request {path} has {len(requests)} requests: pass one, as with `head -n 1`")
    if not requests[0]:
        raise SettingsError(f'--request {path} has neither "messages" nor a "prompt"')
    return requests[0]


def tokens_of(request: dict[str, Any], engines: Sequence[str], tokenizer: str | None) -> list[int]:
    """A request's tokens, from the first of `engines` that returns them. If none does, text is tokenized locally."""
    import msgspec

    from kvmesh.client.engine_api import Engine
    from kvmesh.prompts.body import Body, first_prompt, path_of
    from kvmesh.prompts.tokenizing import TokenPlan

    try:
        body = msgspec.convert(request, Body)
        plan = TokenPlan(path_of(body), body, msgspec.json.encode(request))
    except (msgspec.ValidationError, UnicodeError, RecursionError) as error:
        raise SettingsError(f"the request is invalid: {error}") from None

    if plan.has_media:
        print_note("only the messages before the first image are looked up")
    given = plan.given_tokens()
    if given is not None:
        return given.token_ids

    why = "no engine's URL is known"
    for url in engines:
        try:
            return Engine(url, os.environ.get(API_KEY, "")).tokens(plan).token_ids
        except (CallerError, UnreachableError) as error:
            why = str(error)

    if body.prompt is None:
        remedy = "" if engines else ": pass --engine URL"
        raise SettingsError(f"only an engine can tokenize a chat, and {why}{remedy}")
    if engines:
        print_note(f"{why}; using a local tokenizer")
    return _encoded(first_prompt(body.prompt) or "", tokenizer or body.model)


def _encoded(text: str, tokenizer: str | None) -> list[int]:
    """Tokenize `text` locally with transformers, the way an engine that serves the model would."""
    if tokenizer is None:
        raise SettingsError("--text with --space needs --tokenizer: the model's directory or name")
    try:
        from transformers import AutoTokenizer
    except ImportError:
        raise SettingsError(
            "--text needs an engine (--engine URL), or transformers: `pip install transformers`"
        ) from None

    try:
        token_ids: list[int] = AutoTokenizer.from_pretrained(tokenizer).encode(text)
    except (OSError, ValueError) as error:
        reason = str(error).partition("\n")[0].rstrip(": .")
        raise SettingsError(
            f"cannot load the tokenizer of {tokenizer!r} ({reason}): pass the model's directory or name as --tokenizer"
        ) from None
    return token_ids
