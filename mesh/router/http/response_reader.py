"""Reads from an engine's response whether it has generated output or has failed.

Status 200 proves nothing. vLLM sends ``response.created`` before its engine has the request, reports errors as events,
and during its shutdown ends new requests with the finish reason ``abort``. Events are parsed only up to the first
output; later ones are searched for errors. No I/O.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

FAILED: Final = frozenset((500, 502, 503, 504))
"""The statuses that may be an engine's fault. Other errors are the client's."""
PARSED_BYTES_MAX: Final = 1 << 20
"""An event longer than this is not parsed, and is assumed to be output. The limit is large because ``response.created``
repeats the request's instructions and tools."""
ABORTED: Final = "the engine aborted the request before its first token"
ERROR_EVENT: Final = "an error event"
_PREAMBLE: Final = ("response.created", "response.queued", "response.in_progress", "message_start", "ping")
_CLIENT_ERRORS: Final = ("invalid_request_error", "invalid_prompt", "BadRequestError")
_MAY_BE_ERROR: Final = re.compile(rb'"(?:error|response\.failed)"')
_MAY_BE_ABORT: Final = re.compile(rb'"(?:abort|cancelled)"|"output_tokens": ?0\b')


class ResponseReader:
    """The state of one response, which is fed piece by piece."""

    def __init__(self, status: int, headers: Mapping[str, str]) -> None:
        self.status = status
        self.has_output = False
        self.fault = f"status {status}" if status in FAILED else ""
        """An error that may be the engine's fault."""
        self.is_refusal = not self.fault and not 200 <= status < 300
        """The request itself is at fault, so the response says nothing about the engine's health."""

        is_plain = "content-encoding" not in headers
        self._has_events = is_plain and headers.get("content-type", "").startswith("text/event-stream")
        self._rest = b""
        self._is_streaming = False
        """The response has had output, and the next bytes begin a line."""

    @property
    def is_decided(self) -> bool:
        """Whether the response has shown either generated output or an error."""
        return self.has_output or self.is_refusal or bool(self.fault)

    def feed(self, data: bytes) -> bool:
        """Process the next bytes of the response. Returns whether they show that the engine is generating output."""
        if self.fault or self.is_refusal:
            return False
        if self._is_streaming and data.endswith(b"\n") and not _MAY_BE_ERROR.search(data):
            return b"data:" in data and b"event: ping" not in data  # fast path for most events

        if self._has_events:
            return self._feed_events(data)
        if not self.has_output and len(data) < PARSED_BYTES_MAX and _MAY_BE_ABORT.search(data):
            self._read(data)
        self.has_output = not self.fault
        return self.has_output

    def _feed_events(self, data: bytes) -> bool:
        lines, _, self._rest = (self._rest + data).rpartition(b"\n")
        if len(self._rest) > PARSED_BYTES_MAX:
            self._rest = b""
            self.has_output = True

        if not self.has_output or _MAY_BE_ERROR.search(lines):
            for line in lines.splitlines():
                if line.startswith(b"data:") and not (self.fault or self.is_refusal):
                    self._read(line[5:])

        self._is_streaming = self.has_output and not self._rest
        return self.has_output and b"data:" in lines and b"event: ping" not in lines

    def _read(self, text: bytes) -> None:
        if text.strip() == b"[DONE]":  # vLLM's /v1/completions sends no event for an abort before the first token
            self.fault = "" if self.has_output else ABORTED
            return

        try:
            self._read_event(msgspec.json.decode(text))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, AttributeError, TypeError):
            self.has_output = True  # an API that this module does not know

    def _read_event(self, event: Any) -> None:
        response = event.get("response") or event
        choices = event.get("choices") or ()
        reasons = [choice.get("finish_reason") for choice in choices]

        if response.get("error") or event.get("type") in ("error", "response.failed") or "error" in reasons:
            self.is_refusal = _is_clients_fault(response.get("error") or event)
            self.fault = "" if self.is_refusal else ERROR_EVENT
        elif self.has_output or any(map(_has_text, choices)):
            self.has_output = True
        elif "abort" in reasons or _is_empty_end(response):
            self.fault = ABORTED
        elif choices:
            self.has_output = any(reasons)
        else:
            self.has_output = event.get("type") not in _PREAMBLE


def _has_text(choice: dict[str, Any]) -> bool:
    """Whether a choice has output. A chat stream's first delta has only the role, which is not output. After that,
    even an empty delta represents a token."""
    message = choice.get("delta") or choice.get("message") or {}
    if "role" not in message and not choice.get("finish_reason"):
        return True
    return bool(choice.get("text")) or any(value for name, value in message.items() if name != "role")


def _is_empty_end(response: dict[str, Any]) -> bool:
    """Whether a response ends without output, which is how ``/v1/responses`` and ``/v1/messages`` show an abort."""
    if (response.get("usage") or {}).get("output_tokens"):
        return False

    has_no_reason = not (response.get("delta") or response).get("stop_reason")
    if response.get("status") == "cancelled":
        return True
    return response.get("type") in ("message", "message_delta") and has_no_reason


def _is_clients_fault(error: Any) -> bool:
    if not isinstance(error, dict):
        return False

    code = error.get("code")
    if isinstance(code, int):
        return 400 <= code < 500
    return code in _CLIENT_ERRORS or error.get("type") in _CLIENT_ERRORS
