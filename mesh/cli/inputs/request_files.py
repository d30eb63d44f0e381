"""Reads the input files of ``warm``, ``explain`` and ``breaks``, and detects if they hold requests or plain documents.

Requests are one JSON object, a JSON list or JSON lines, in the forms of `kvmesh.prompts.records`. JSON without any
request is a document.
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
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import islice
from pathlib import Path
from typing import IO, Any, Final

from kvmesh.base.errors import SettingsError
from kvmesh.base.text import decode_text
from kvmesh.cli.inputs.files import STDIN, UNPACKED_BYTES_MAX, json_items, parse_json, text_of
from kvmesh.prompts.gateway_logs import Logged, Request
from kvmesh.prompts.records import logged_in, why_no_request
from kvmesh.prompts.trace_format import is_trace_start
from kvmesh.transport.redaction import redacted_value

LINES: Final = (".jsonl", ".ndjson")
"""The suffixes of JSON lines files. Such a file is always parsed as requests, never as a plain document."""


class NoRequestsError(SettingsError):
    """The part of a file that was read is not a request log."""


def requests_in(text: str, path: Path, form: str = "auto") -> dict[str, Request] | None:
    """The requests in the text of a file, by their locations. None: the file is a document. Raises `SettingsError`."""
    if form == "text":
        return None

    is_required = _needs_requests(path, form)
    try:
        items = json_items(text, str(path))
    except SettingsError:
        if is_required or _begins_with_request(text):
            raise
        return None

    if not is_required and all(logged_in(where, item) is None for where, item in items):
        return None
    return dict(_requests_among(items, path, is_required=is_required))


def _needs_requests(path: Path, form: str) -> bool:
    return form == "requests" or any(suffix.lower() in LINES for suffix in path.suffixes)


def _requests_among(
    items: Iterable[tuple[str, Any]], path: Path, *, is_required: bool
) -> Iterator[tuple[str, Request]]:
    """One request per location. An object that is no request becomes ``{}``, which `Mesh.warm` reports as failed."""
    is_empty = True
    for where, item in items:
        entries = logged_in(where, item)
        if entries is None and not is_required:
            raise SettingsError(f"{where} is not a request, but others are: pass --format requests or --format text")
        if not isinstance(item, dict):
            raise SettingsError(f'{where}: a request must be an object such as {{"messages": […]}}')

        for entry in [Logged(where, None)] if entries is None else entries:
            is_empty = False
            yield entry.where, entry.request or {}

    if is_empty:
        raise SettingsError(f"{path} has no requests")


class DocumentFile:
    """What ``warm`` finds in a file or on stdin: its text, or its requests, with their names. Raises `SettingsError`.

    The whole file is checked at once, and read again by each iteration. JSON lines are streamed as in `RequestLog`.
    """

    def __init__(self, path: Path, form: str, stack: ExitStack) -> None:
        self._path = path
        self._form = form
        self._name = f"FILE {redacted_value(str(path))}"
        if path != STDIN and path.is_dir():
            raise SettingsError(f"{path} is a directory: pass its files, as in {path / '*'}")

        self._copy = None if path != STDIN and path.is_file() else copy_of_pipe(path, self._name, stack)
        self._count = sum(1 for _ in self._read())

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[tuple[str, str | Request]]:
        return islice(self._read(), self._count)  # a log may have grown, and end with half a line

    def _read(self) -> Iterator[tuple[str, str | Request]]:
        path = self._path
        is_required = _needs_requests(path, self._form)
        with _opened(path, self._name, self._copy) as file:
            if self._form != "text" and _has_request_lines(file, is_required=is_required):
                yield from _requests_among(items_in(file, str(path)), path, is_required=is_required)
                return

            file.seek(0)
            text = text_of(file.read(), self._name)

        if not text.strip():
            raise SettingsError(f"{self._name} is empty")
        requests = requests_in(text, path, self._form)
        yield from [(str(path), text)] if requests is None else requests.items()


def _has_request_lines(file: IO[bytes], *, is_required: bool) -> bool:
    """Whether the first line is a request or a gateway log entry. If requests are required, any object will do."""
    try:
        first = parse_json(_first_line(_unpacked(file)))
    except ValueError:
        return False
    except (gzip.BadGzipFile, EOFError, zlib.error):  # `text_of` says what is wrong
        return False
    return isinstance(first, dict) and (is_required or logged_in("", first) is not None)


class RequestLog:
    """The requests in a file, on stdin, or in the files of a folder. Can be iterated more than once.

    UTF-8 JSON lines, gzipped or not, are streamed instead of loaded whole. Stdin and pipes are buffered in a temporary
    file, which `stack` closes. Raises `SettingsError`.
    """

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self.skipped: list[Path] = []
        """The files of a folder that have no requests."""
        self._path = path
        self._name = "stdin" if path == STDIN else str(path)

        self._files: list[Path] | None = None
        self._copy: IO[bytes] | None = None
        if path != STDIN and path.is_dir():
            self._files = files_in(path)
        elif not path.is_file():
            self._copy = copy_of_pipe(path, self._name, stack)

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


def files_in(folder: Path) -> list[Path]:
    """The files in a folder and its subfolders, except hidden ones, by name, with ``2.json`` before ``10.json``."""

    def fail(error: OSError) -> None:
        raise SettingsError(f"cannot read {error.filename}: {error.strerror}")

    files = []
    for parent, folders, names in os.walk(folder, onerror=fail):
        folders[:] = [name for name in folders if not name.startswith(".")]
        files += [Path(parent, name) for name in names if not name.startswith(".")]
    return sorted(filter(Path.is_file, files), key=lambda file: re.sub(r"\d+", lambda n: n[0].zfill(32), str(file)))


def copy_of_pipe(path: Path, name: str, stack: ExitStack) -> IO[bytes]:
    """Copy a pipe into a temporary file, since it can be read only once."""
    try:
        source = sys.stdin.buffer if path == STDIN else stack.enter_context(path.open("rb"))
        copy = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        shutil.copyfileobj(source, copy)
    except OSError as error:
        raise SettingsError(f"cannot read {name}: {error.strerror}") from None
    return copy


def _read(path: Path, name: str, copy: IO[bytes] | None) -> Iterator[Logged]:
    """Yield a file's requests. Raises `NoRequestsError` unless it starts with a request or a gateway log entry."""
    is_log = has_requests = False
    with _opened(path, name, copy) as file:
        try:
            for where, item in items_in(file, name):
                requests = logged_in(where, item)
                if requests is None:
                    raise SettingsError(f"{where} is not a request: {why_no_request(item)}")
                is_log = True
                has_requests = has_requests or bool(requests)
                yield from requests
        except SettingsError as error:
            if is_log:
                raise SettingsError(str(error)) from None
            raise NoRequestsError(str(error)) from None
        except ValueError as error:
            raise NoRequestsError(f"cannot read {name}: {error}") from None

    if not has_requests:
        raise NoRequestsError(f"{name} has no requests")


@contextmanager
def _opened(path: Path, name: str, copy: IO[bytes] | None) -> Iterator[IO[bytes]]:
    """Open a file, or else use the `copy` of a pipe. A failure to read or unpack it becomes a `SettingsError`."""
    try:
        with nullcontext(copy) if copy else path.open("rb") as file:
            yield file
    except (OSError, EOFError, zlib.error) as error:
        raise SettingsError(f"cannot read {name}: {getattr(error, 'strerror', None) or error}") from None


def _unpacked(raw: IO[bytes]) -> IO[bytes] | gzip.GzipFile:
    """The content of a file that may be gzipped, from its start."""
    raw.seek(0)
    is_gzipped = raw.read(2) == b"\x1f\x8b"
    raw.seek(0)
    return gzip.GzipFile(fileobj=raw, mode="rb") if is_gzipped else raw


def _lines(file: IO[bytes] | gzip.GzipFile) -> Iterator[bytes]:
    """A file's lines. One that exceeds `UNPACKED_BYTES_MAX` is cut, and so is invalid JSON."""
    return iter(partial(file.readline, UNPACKED_BYTES_MAX), b"")


def _first_line(file: IO[bytes] | gzip.GzipFile) -> bytes:
    """The first line that is not blank."""
    return next(filter(None, map(bytes.strip, _lines(file))), b"").removeprefix(codecs.BOM_UTF8)


def items_in(raw: IO[bytes], name: str, skips: Callable[[bytes], bool] = lambda _: False) -> Iterator[tuple[str, Any]]:
    """The JSON values of a file, with their locations. `skips` says whether to tolerate an invalid JSON line."""
    file = _unpacked(raw)
    first = _first_line(file)
    file.seek(0)
    is_whole_line = first.startswith(b"{") and first.endswith(b"}")
    is_cut_trace = bool(first) and is_trace_start(first)
    if not (is_whole_line or is_cut_trace):
        yield from json_items(decode_text(file.read()), name)
        return

    for number, line in enumerate(_lines(file), 1):
        if not line.strip():
            continue
        try:
            yield f"{name}, line {number}", parse_json(line)
        except ValueError as error:
            if not skips(line):
                raise SettingsError(f"{name}, line {number}: invalid JSON: {error}") from None


def _begins_with_request(text: str) -> bool:
    """Whether the first JSON value is a request. A corrupt or truncated log must not pass as a document."""
    try:
        first, _ = json.JSONDecoder().raw_decode(text.lstrip().removeprefix("[").lstrip())
        return logged_in("", first) is not None
    except (ValueError, RecursionError):
        return False
