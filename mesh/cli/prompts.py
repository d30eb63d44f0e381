"""The tokens of a text or of a request, for ``kvmesh explain``: from an engine, or else from a local tokenizer."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from kvmesh.cli.files import read_text
from kvmesh.cli.output import print_note
from kvmesh.cli.request_files import requests_in
from kvmesh.cli.warm import API_KEY
from kvmesh.transport.errors import CallerError, SettingsError, UnreachableError


def read_request(path: Path) -> dict[str, Any]:
    """The one request in a file."""
    found = list((requests_in(read_text(path, "--request"), path, "requests") or {}).values())
    if len(found) > 1:
        raise SettingsError(f"--request {path} has {len(found)} requests: pass one, as with `head -n 1`")
    if not found[0]:
        raise SettingsError(f'--request {path} has neither "messages" nor a "prompt"')
    return found[0]


def tokens_of(request: dict[str, Any], engines: Sequence[str], tokenizer: str | None) -> list[int]:
    """The tokens, from the first of `engines` that tells them. Without one, a text is tokenized here."""
    import msgspec

    from kvmesh.client.warm import Engine
    from kvmesh.routing.body import Body, Tokenized, to_tokenize

    try:
        question, has_media = to_tokenize(msgspec.convert(request, Body))
    except (msgspec.ValidationError, RecursionError) as error:
        raise SettingsError(f"the request is invalid: {error}") from None
    if isinstance(question.prompt, list):
        return question.prompt
    if has_media:
        print_note("only the messages before the first image are explained")
    why = "no engine is known on this node"
    for url in engines:
        try:
            answer = Engine(url, os.environ.get(API_KEY, "")).ask("/tokenize", question)
            return msgspec.json.decode(answer, type=Tokenized).tokens
        except (CallerError, UnreachableError, msgspec.DecodeError) as error:
            why = str(error)
    if question.prompt is None:
        raise SettingsError(f"only an engine can tokenize a chat, and {why}: pass --engine URL")
    if engines:
        print_note(f"{why}; using a local tokenizer")
    return _encoded(question.prompt, tokenizer or question.model)


def _encoded(text: str, tokenizer: str | None) -> list[int]:
    """The tokens of a text, as in an engine that serves the model."""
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
