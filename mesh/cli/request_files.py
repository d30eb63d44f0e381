"""Tells requests from documents in the files of ``warm``, ``explain`` and ``breaks``, by their content.

Requests are one JSON object, a JSON list or JSON lines: bodies for OpenAI's or Anthropic's API, lines of their batch
files, conversations in ShareGPT's form, or a gateway's log (`kvmesh.prompts.gateway_logs`).
JSON without any request is a document.
"""

from __future__ import annotations

import codecs
import gzip
import json
import os
import re
import shutil
import sys
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import IO, Any, Final

from kvmesh.cli.files import STDIN, json_items
from kvmesh.discovery.text import decode_text
from kvmesh.prompts.gateway_logs import Logged, Request, gateway_requests
from kvmesh.transport.errors import SettingsError

LINES: Final = (".jsonl", ".ndjson")
"""A file with such a suffix is never taken for a document."""
ENVELOPES: Final = ("body", "params", "request")
"""Where batch files and logs have the request."""
PROMPT_PATHS: Final = ("/completions", "/responses", "/messages")
SHAREGPT_ROLES: Final = {"human": "user", "gpt": "assistant", "chatgpt": "assistant", "bard": "assistant"}


class NoRequestsError(SettingsError):
    """A file is no log of requests, as far as it was read."""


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

    logged = {where: _logged(where, item) for where, item in items}
    others = [where for where, requests in logged.items() if requests is None]
    if len(others) == len(logged) and not is_required:
        return None

    found: dict[str, Request | None] = {}
    for where, requests in logged.items():
        found |= {where: None} if requests is None else {one.where: one.request for one in requests}
    if not found:
        raise SettingsError(f"{path} has no requests")
    if others and not is_required:
        raise SettingsError(f"{others[0]} is no request, but others are: pass --format requests or --format text")
    for where, item in items:
        if not isinstance(item, dict):
            raise SettingsError(f'{where}: a request is an object such as {{"messages": […]}}')
    return {where: request or {} for where, request in found.items()}  # `Mesh.warm` reports an empty one as failed


class RequestLog:
    """The requests of a file, of stdin, or of the files in a folder, as often as wanted. JSON lines in UTF-8 are
    streamed, gzipped or not. `stack` closes it. Raises `SettingsError`."""

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self.skipped: list[Path] = []
        """The files of a folder that have no requests."""
        self._path = path
        self._name = "stdin" if path == STDIN else str(path)
        self._files = _files_in(path) if path != STDIN and path.is_dir() else None
        self._copy = None if path.is_file() or self._files is not None else _copied(path, self._name, stack)

    def __iter__(self) -> Iterator[Logged]:
        if self._files is None:
            yield from _read(self._path, self._name, self._copy)
            return

        skipped = []
        for file in self._files:
            try:
                yield from _read(file, str(file), None)
            except NoRequestsError:
                skipped.append(file)

        self.skipped = skipped
        if len(skipped) == len(self._files):
            raise SettingsError(f"no file in {self._name} has requests")


def _files_in(folder: Path) -> list[Path]:
    """Also those of subfolders, by name, with ``2.json`` before ``10.json``. Hidden ones are left out."""

    def fail(error: OSError) -> None:
        raise SettingsError(f"cannot read {error.filename}: {error.strerror}")

    files = []
    for parent, folders, names in os.walk(folder, onerror=fail):
        folders[:] = [name for name in folders if not name.startswith(".")]
        files += [Path(parent, name) for name in names if not name.startswith(".")]
    return sorted(filter(Path.is_file, files), key=lambda file: re.sub(r"\d+", lambda n: n[0].zfill(32), str(file)))


def _copied(path: Path, name: str, stack: ExitStack) -> IO[bytes]:
    """A pipe can be read only once."""
    try:
        source = sys.stdin.buffer if path == STDIN else stack.enter_context(path.open("rb"))
        copy = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        shutil.copyfileobj(source, copy)
    except OSError as error:
        raise SettingsError(f"cannot read {name}: {error.strerror}") from None
    return copy


def _read(path: Path, name: str, copy: IO[bytes] | None) -> Iterator[Logged]:
    """Raises `NoRequestsError` if not even the file's first value is a request or a gateway's entry."""
    is_log = has_requests = False
    try:
        with nullcontext(copy) if copy else path.open("rb") as file:
            for where, item in _items(file, name):
                if (requests := _logged(where, item)) is None:
                    raise SettingsError(f'{where} is no request: it has no "messages", "input" or "prompt"')
                is_log = True
                has_requests = has_requests or bool(requests)
                yield from requests
    except (OSError, EOFError, zlib.error) as error:
        raise SettingsError(f"cannot read {name}: {getattr(error, 'strerror', None) or error}") from None
    except SettingsError as error:
        raise (SettingsError if is_log else NoRequestsError)(str(error)) from None
    except ValueError as error:
        raise NoRequestsError(f"cannot read {name}: {error}") from None

    if not has_requests:
        raise NoRequestsError(f"{name} has no requests")


def _items(raw: IO[bytes], name: str) -> Iterator[tuple[str, Any]]:
    raw.seek(0)
    is_gzipped = raw.read(2) == b"\x1f\x8b"
    raw.seek(0)
    file = gzip.GzipFile(fileobj=raw, mode="rb") if is_gzipped else raw

    first = next(filter(None, map(bytes.strip, file)), b"").removeprefix(codecs.BOM_UTF8)
    file.seek(0)
    if first[:1] + first[-1:] != b"{}":
        yield from json_items(decode_text(file.read()), name)
        return

    for number, line in enumerate(file, 1):
        try:
            yield from [(f"{name}, line {number}", json.loads(line))] if line.strip() else ()
        except (ValueError, RecursionError) as error:
            raise SettingsError(f"{name}, line {number}: invalid JSON: {error}") from None


def _logged(where: str, item: Any) -> list[Logged] | None:
    """The requests in one JSON value. None: it is no request, and no entry of a gateway's log."""
    if (found := gateway_requests(where, item)) is not None:
        return found
    request = _request(item)
    return None if request is None else [Logged(where, request)]


def _begins_with_request(text: str) -> bool:
    """A log that is damaged or cut off is no document."""
    try:
        first, _ = json.JSONDecoder().raw_decode(text.lstrip().removeprefix("[").lstrip())
        return _logged("", first) is not None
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
