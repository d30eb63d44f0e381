"""Reads the files of ``kvmesh replay``: traces of routers, Mooncake and WEKA, request logs, and conversations.

JSON lines are streamed, and only ids are kept of a log's texts.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Any, Final

import msgspec

from kvmesh.base.errors import SettingsError
from kvmesh.cli.inputs.agent_sessions import SessionReader, is_session
from kvmesh.cli.inputs.files import STDIN
from kvmesh.cli.inputs.request_files import copy_of_pipe, files_in, items_in
from kvmesh.prompts.gateway_logs import Logged
from kvmesh.prompts.records import ENVELOPES, ends_with_response, logged_in, why_no_request
from kvmesh.prompts.trace_format import VERSION_FIELD, TraceLine, is_trace_start
from kvmesh.tools.replay.defaults import TRACE_CHUNK_TOKENS
from kvmesh.tools.replay.logs import LoggedLines, lines_of_conversation
from kvmesh.tools.replay.model import TracedRequest

FORM: Final = (
    "a trace is JSON lines with timestamp, input_length, output_length and hash_ids, as `kvmesh router --trace` "
    "writes them, or a request log, or conversations, or sessions in WEKA's format"
)
PROMPT_FIELDS: Final = frozenset(("messages", "conversations", "input", "prompt", *ENVELOPES))
EPOCH_S: Final = (1e9, 1e10)
"""The range in which a number looks like a Unix time."""
UNTIMED_GAP_MS: Final = 1000.0
SESSION_GAP_MS: Final = 60_000.0
LIVE_CONVERSATIONS: Final = 200
"""So many conversations of a data set take turns. If each ran alone, all its turns would hit in the GPUs' caches."""

CUT: Final = "incomplete lines skipped"
NO_REQUESTS: Final = "files without requests skipped"
NO_PROMPT: Final = "logged requests skipped, since their prompt is missing, redacted or stored by the engine"
PARTIAL: Final = "logged requests that lack their tools or system prompt, and so count as too short"
UNTIMED: Final = 'logged requests without a "timestamp", assumed to be one second apart (see --load)'
SESSIONS: Final = "sessions, assumed to start a minute apart (see --load), and to pause for five minutes at most"
CONVERSATIONS: Final = (
    f"conversations, replayed turn by turn, with up to {LIVE_CONVERSATIONS} at once and a request a second (see --load)"
)
ONE_TURN: Final = "conversations without a message from gpt or assistant, which count as one request"
PREFILLED: Final = (
    "logged requests that end with the assistant's message, and count as one each (a whole conversation must have "
    'only "messages" and "tools")'
)
NO_USAGE: Final = 'logged requests without "usage", whose responses are estimated from the next turns'


class TraceFiles:
    """The content of all files and folders in `paths`. Raises `SettingsError`, with the location of an invalid line.

    `unit_ms`: the unit of those times in logs that are neither dates nor Unix times.
    `on_read`: called with the bytes that were read since its last call. They add up to about `size_of`.
    """

    def __init__(
        self, paths: Iterable[Path], unit_ms: float = 1.0, on_read: Callable[[int], None] = lambda _: None
    ) -> None:
        self.published: list[TracedRequest] = []
        """The requests in Mooncake's format."""
        self.recorded: list[TraceLine] = []
        """The requests from routers, logs and sessions."""
        self.remarks = Counter[str]()
        self._unit_ms = unit_ms
        self._on_read = on_read
        self._ids: dict[int, int] = {}
        """One object for each id: every turn repeats those of its history."""
        self._sessions = SessionReader(TRACE_CHUNK_TOKENS)
        self._logged = LoggedLines()
        self._conversation_turns = 0
        self._read_paths: set[Path] = set()

        paths = list(paths)
        for path in paths:
            if path != STDIN and path.is_dir():
                self._read_folder(path)
            else:
                self._read_file(path)

        if not self._requests:
            raise SettingsError("; ".join([f"TRACE {' '.join(map(str, paths))} has no requests", *self.remarks]))
        if self.published and self.recorded:
            raise SettingsError(
                "traces in Mooncake's format do not mix with routers' traces, logs or sessions: replay them apart"
            )
        self.published.sort(key=lambda request: request.timestamp)

        if estimated := self._logged.estimate_responses():
            self.remarks[NO_USAGE] = estimated

    @property
    def _requests(self) -> int:
        return len(self.published) + len(self.recorded)

    def _read_folder(self, folder: Path) -> None:
        for path in files_in(folder):
            before = self._requests, self.remarks[SESSIONS]
            try:
                self._read_file(path)
            except SettingsError:
                if (self._requests, self.remarks[SESSIONS]) != before:
                    raise
                self.remarks[NO_REQUESTS] += 1

    def _read_file(self, path: Path) -> None:
        if path.resolve() in self._read_paths:  # each of its requests would hit
            return
        self._read_paths.add(path.resolve())

        name = f"TRACE {path}"
        try:
            with ExitStack() as stack:
                is_file = path != STDIN and path.is_file()
                file = stack.enter_context(path.open("rb")) if is_file else copy_of_pipe(path, name, stack)
                _check_not_csv(file, name)

                read_bytes = 0
                for where, item in items_in(file, name, self._skips):
                    self._add(where, item)
                    if is_file:
                        self._on_read(file.tell() - read_bytes)
                        read_bytes = file.tell()
        except SettingsError:
            raise
        except (OSError, EOFError, zlib.error, ValueError) as error:
            raise SettingsError(f"cannot read {name}: {getattr(error, 'strerror', None) or error}") from None

    def _skips(self, line: bytes) -> bool:
        """Whether to skip an invalid line: a router's crash has cut it, or it was still being written."""
        if b"\r" in line.strip():
            raise ValueError("its lines end with CR alone: save it with LF or CRLF")

        is_cut = is_trace_start(line) or line == b"{\n" or not line.endswith(b"\n")
        if is_cut:
            self.remarks[CUT] += 1
        return is_cut

    def _add(self, where: str, item: Any) -> None:
        fields = item if isinstance(item, dict) else {}
        logged = None if "hash_ids" in fields else logged_in(where, item)
        try:
            if VERSION_FIELD in fields:
                self._add_line(msgspec.convert(item, TraceLine, strict=False))
            elif is_session(fields):
                self._add_session(fields)
            elif logged is not None:
                for request in logged:
                    self._add_logged(request)
            elif fields.keys() & PROMPT_FIELDS and "hash_ids" not in fields:
                raise SettingsError(f"{where} is not a request: {why_no_request(item)}")
            else:  # not strict, since some exporters write integers as 27.0
                self.published.append(msgspec.convert(item, TracedRequest, strict=False))
        except msgspec.ValidationError as error:
            raise SettingsError(f"{where}: {error}; {FORM}") from None

    def _add_line(self, line: TraceLine) -> None:
        line.hash_ids = list(map(self._ids.setdefault, line.hash_ids, line.hash_ids))
        self.recorded.append(line)

    def _add_session(self, fields: dict[str, Any]) -> None:
        start_ms = self.remarks[SESSIONS] * SESSION_GAP_MS
        self.remarks[SESSIONS] += 1
        for conversation in self._sessions.conversations(fields):
            for line in conversation:
                line.timestamp += start_ms
            self.recorded += conversation

    def _add_logged(self, logged: Logged) -> None:
        if logged.request is None or logged.request.get("previous_response_id"):
            self.remarks[NO_PROMPT] += 1
            return
        if logged.is_conversation:
            self._add_conversation(logged)
            return

        if logged.gap in ("no_tools", "no_system"):
            self.remarks[PARTIAL] += 1
        if ends_with_response(logged.request):
            self.remarks[PREFILLED] += 1

        if logged.time is None:
            self.remarks[UNTIMED] += 1
            timestamp = self.recorded[-1].timestamp + UNTIMED_GAP_MS if self.recorded else 0.0
        else:
            timestamp = _milliseconds(logged, self._unit_ms)
        self._add_line(self._logged.line_of(logged, timestamp))

    def _add_conversation(self, logged: Logged) -> None:
        """A conversation starts one gap later for each turn of those before it, which keeps the request rate even."""
        lines = lines_of_conversation(logged)
        for turn, line in enumerate(lines):
            line.timestamp = (self._conversation_turns + turn * LIVE_CONVERSATIONS) * UNTIMED_GAP_MS
        self._conversation_turns += len(lines)
        self.recorded += lines

        if not lines:
            self.remarks[NO_PROMPT] += 1
        elif any(line.output_length for line in lines):
            self.remarks[CONVERSATIONS] += 1
        else:
            self.remarks[ONE_TURN] += 1


def size_of(paths: Iterable[Path]) -> int:
    """The bytes of these files and folders, without pipes. `TraceFiles` reports those that cannot be read."""
    size_bytes = 0
    for path in paths:
        with suppress(OSError):
            if path != STDIN:
                size_bytes += sum(file.stat().st_size for file in (files_in(path) if path.is_dir() else [path]))
    return size_bytes


def _check_not_csv(file: IO[bytes], name: str) -> None:
    file.seek(0)
    first = file.readline(4096).decode("utf-8-sig", "replace").strip()
    if first.lstrip('"')[:1].isalnum():
        kind = "CSV" if any(mark in first for mark in ",;\t") else "not JSON"
        raise SettingsError(f"{name}, line 1, is {kind}: {FORM}")


def _milliseconds(logged: Logged, unit_ms: float) -> float:
    """The time of a logged request: a Unix time from seconds to nanoseconds, another number, or an ISO 8601 date."""
    text = str(logged.time).strip()
    with suppress(ValueError):
        number = float(text)
        for per_s in (1, 1e3, 1e6, 1e9):
            if EPOCH_S[0] < number / per_s < EPOCH_S[1]:
                return number / per_s * 1000
        if 0 <= number < 1e20:
            return number * unit_ms

    try:
        date = datetime.fromisoformat(text)
    except ValueError:
        raise SettingsError(
            f"{logged.where}: {text[:40]!r} is not a time: use Unix time, or ISO 8601 as in 2026-01-31T12:00:00Z"
        ) from None
    return date.replace(tzinfo=date.tzinfo or UTC).timestamp() * 1000
