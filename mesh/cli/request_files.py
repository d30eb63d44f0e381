"""Tells requests from documents in the files of ``warm``, ``explain`` and ``breaks``, by their content.

Requests are one JSON object, a JSON list or JSON lines: bodies for OpenAI's or Anthropic's API, lines of their batch
files, or conversations in ShareGPT's form. JSON without any request is a document.
"""

from __future__ import annotations

import codecs
import gzip
import json
import shutil
import sys
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from kvmesh.cli.files import STDIN, json_items
from kvmesh.discovery.text import decode_text
from kvmesh.transport.errors import SettingsError

FORMATS: Final = ("auto", "text", "requests")
LINES: Final = (".jsonl", ".ndjson")
"""A file with such a suffix is never taken for a document."""
ENVELOPES: Final = ("body", "params", "request")
"""Where batch files and logs have the request."""
PROMPT_PATHS: Final = ("/completions", "/responses", "/messages")
SHAREGPT_ROLES: Final = {"human": "user", "gpt": "assistant", "chatgpt": "assistant", "bard": "assistant"}

Request = dict[str, Any]


def requests_in(text: str, path: Path, form: str = "auto") -> dict[str, Request] | None:
    """The requests in the text of a file, by their places. None: it is a document. Raises `SettingsError`."""
    if form == "text":
        return None
    is_required = form == "requests" or any(suffix.lower() in LINES for suffix in path.suffixes)
    try:
        items = json_items(text, str(path))
    except SettingsError:
        if is_required or _begins_with_request(text):
            raise
        return None
    found = {where: _request(item) for where, item in items}
    others = [where for where, request in found.items() if request is None]
    if len(others) == len(found) and not is_required:
        return None
    if not found:
        raise SettingsError(f"{path} has no requests")
    if others and not is_required:
        raise SettingsError(f"{others[0]} is no request, but others are: pass --format requests or --format text")
    for where, item in items:
        if not isinstance(item, dict):
            raise SettingsError(f'{where}: a request is an object such as {{"messages": […]}}')
    return {where: request or {} for where, request in found.items()}  # `Mesh.warm` reports an empty one as failed


class RequestLog:
    """The requests of a file with their places, as often as wanted. JSON lines in UTF-8 are streamed, gzipped or not.
    `stack` closes it. Raises `SettingsError`."""

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self._name = "stdin" if path == STDIN else str(path)
        try:
            self._file: Any = sys.stdin.buffer if path == STDIN else stack.enter_context(path.open("rb"))
            if not self._file.seekable():
                source, self._file = self._file, stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
                shutil.copyfileobj(source, self._file)
                self._file.seek(0)
            if self._file.read(2) == b"\x1f\x8b":
                self._file.seek(0)
                self._file = gzip.GzipFile(fileobj=self._file, mode="rb")
        except OSError as error:
            raise SettingsError(f"cannot read {self._name}: {error.strerror}") from None

    def __iter__(self) -> Iterator[tuple[str, Request]]:
        where = ""
        try:
            for where, item in self._items():
                if (request := _request(item)) is None:
                    raise SettingsError(f'{where} is no request: it has no "messages", "input" or "prompt"')
                yield where, request
        except SettingsError:
            raise
        except (OSError, EOFError, zlib.error, ValueError) as error:
            raise SettingsError(f"cannot read {self._name}: {error}") from None
        if not where:
            raise SettingsError(f"{self._name} has no requests")

    def _items(self) -> Iterator[tuple[str, Any]]:
        self._file.seek(0)
        first = next(filter(None, map(bytes.strip, self._file)), b"").removeprefix(codecs.BOM_UTF8)
        self._file.seek(0)
        if first[:1] + first[-1:] != b"{}":
            yield from json_items(decode_text(self._file.read()), self._name)
            return
        for number, line in enumerate(self._file, 1):
            try:
                yield from [(f"{self._name}, line {number}", json.loads(line))] if line.strip() else ()
            except (ValueError, RecursionError) as error:
                raise SettingsError(f"{self._name}, line {number}: invalid JSON: {error}") from None


def _begins_with_request(text: str) -> bool:
    """A log that is damaged or cut off is no document."""
    try:
        return _request(json.JSONDecoder().raw_decode(text.lstrip().removeprefix("[").lstrip())[0]) is not None
    except (ValueError, RecursionError):
        return False


def _request(item: Any) -> Request | None:
    if not isinstance(item, dict) or not str(item.get("url", "/completions")).endswith(PROMPT_PATHS):
        return None
    body = next((item[name] for name in ENVELOPES if isinstance(item.get(name), dict)), item)
    body = item if "messages" in item or "prompt" in item else body
    turns = body.get("conversations")
    if isinstance(turns, list) and all(isinstance(one, dict) and {"from", "value"} <= one.keys() for one in turns):
        roles = [SHAREGPT_ROLES.get(str(one["from"]), one["from"]) for one in turns]
        return {"messages": [{"role": role, "content": one["value"]} for role, one in zip(roles, turns, strict=True)]}
    messages = body.get("messages")
    is_chat = isinstance(messages, list) and all(isinstance(one, dict) and "role" in one for one in messages)
    is_response = "input" in body and ("model" in body or "instructions" in body or "url" in item)
    return body if is_chat or is_response or isinstance(body.get("prompt"), str | list) else None
