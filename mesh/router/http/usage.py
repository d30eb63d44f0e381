"""Corrects the cached-token count in the response of a decode engine.

That engine counts a handed-over prompt as cached, and gateways bill cached tokens at a lower price. So the count is
lowered to the tokens that were cached before the request. All other fields are unchanged. No I/O.

| API | field of ``usage`` |
|---|---|
| completions, chat | ``prompt_tokens_details.cached_tokens`` |
| responses | ``input_tokens_details.cached_tokens``, and the first of ``cached_tokens_per_turn`` |
| messages | ``cache_read_input_tokens``; ``input_tokens`` excludes it, and grows by the difference |
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

_MARK: Final = re.compile(rb'"cache(?:d_tokens|_read_input_tokens)"')
_EVENT: Final = b"data:"
_ENVELOPES: Final = ("response", "message")
"""The fields under which stream events nest their ``usage``."""
_INVALID: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


class UsageCorrector:
    """Filters the body of one response. `cached_before` gives the true count; it is called only when needed."""

    def __init__(self, cached_before: Callable[[], Awaitable[int]], *, is_stream: bool) -> None:
        self._cached_before = cached_before
        self._is_stream = is_stream
        self._pending = bytearray()

    def may_skip(self, data: bytes) -> bool:
        """Whether `feed` would return `data` as it is, and keep nothing of it."""
        return self._is_stream and not self._pending and data.endswith(b"\n") and not _MARK.search(data)

    async def feed(self, data: bytes) -> bytes:
        """Buffer `data` and return the corrected bytes that are ready to forward. Empty `data` ends the body.

        A stream is forwarded in complete lines; any other body is held back until its end.
        """
        end = 0
        if not data:
            end = len(self._pending)
        elif self._is_stream and b"\n" in data:
            end = len(self._pending) + data.rfind(b"\n") + 1

        self._pending += data
        ready = bytes(self._pending[:end])
        del self._pending[:end]
        if not _MARK.search(ready):
            return ready

        cached = await self._cached_before()
        if not self._is_stream:
            return _corrected(ready, cached)
        return b"".join(_corrected_line(line, cached) for line in ready.splitlines(keepends=True))


def _corrected_line(line: bytes, cached: int) -> bytes:
    if not line.startswith(_EVENT) or not _MARK.search(line):
        return line
    text = line.removeprefix(_EVENT).strip()
    return line.replace(text, _corrected(text, cached), 1)


def _corrected(text: bytes, cached: int, *, is_outer: bool = True) -> bytes:
    try:
        fields: dict[str, Any] = _fields.decode(text)
        if "usage" in fields:
            fields["usage"] = _lowered(msgspec.json.decode(fields["usage"], type=dict[str, Any]), cached)
        if is_outer:
            for name in _ENVELOPES:
                if name in fields:
                    fields[name] = msgspec.Raw(_corrected(bytes(fields[name]), cached, is_outer=False))
        return msgspec.json.encode(fields)
    except _INVALID:
        return text


def _lowered(usage: dict[str, Any], cached: int) -> dict[str, Any]:
    for details in (usage.get("prompt_tokens_details"), usage.get("input_tokens_details")):
        if isinstance(details, dict):
            _lower_details(details, cached)

    reported = usage.get("cache_read_input_tokens")
    if isinstance(reported, int) and isinstance(usage.get("input_tokens"), int):
        usage["cache_read_input_tokens"] = min(reported, cached)
        usage["input_tokens"] += reported - min(reported, cached)
    return usage


def _lower_details(details: dict[str, Any], cached: int) -> None:
    reported = details.get("cached_tokens")
    if not isinstance(reported, int):
        return

    turns = details.get("cached_tokens_per_turn")
    if not (isinstance(turns, list) and turns and isinstance(turns[0], int)):
        turns = [reported]

    excess = max(turns[0] - cached, 0)  # only the first turn: turns after built-in tool calls are real cache hits
    turns[0] -= excess
    details["cached_tokens"] = reported - excess
