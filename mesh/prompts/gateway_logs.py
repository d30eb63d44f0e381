"""Finds the requests in LiteLLM's standard logging payloads, and in HAR files such as mitmproxy writes.

Such logs contain other entries too, and some omit parts of a request. Failed calls and calls without a prompt are
skipped. For the rest, any omitted part is flagged (`Gap`), so that no analysis assumes it to be unchanged. No I/O.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import urlsplit

from kvmesh.prompts.body import CHAT, COMPLETIONS, MESSAGES, PATHS, RESPONSES

type Request = dict[str, Any]
type Gap = Literal["no_body", "redacted", "no_tools", "no_system", "no_settings"]
"""What a log omits from a request, respectively: the whole body, its texts, its tools, its system prompt, or its salt
and template arguments."""

_LITELLM_PATHS: Final = {
    "completion": CHAT,
    "text_completion": COMPLETIONS,
    "responses": RESPONSES,
    "anthropic_messages": MESSAGES,
}
"""The API of each ``call_type``. The type of an asynchronous call has the prefix "a"."""
_LITELLM_REDACTED: Final = "redacted-by-litellm"
_LITELLM_SETTINGS: Final = ("tools", "instructions", "reasoning", "reasoning_effort", "previous_response_id")
_TIME_FIELDS: Final = ("startTime", "startedDateTime", "start_time", "timestamp", "@timestamp", "time", "created_at")
_OUTPUT_TOKENS_MAX: Final = 1 << 24


class Logged(NamedTuple):
    """One request of a log."""

    where: str
    request: Request | None
    """The request's body; None if it cannot be read, and `gap` says why."""
    path: str = ""
    """The request's API, if the log names it."""
    gap: Gap | None = None
    time: object = None
    """When the request arrived, as the log has written it."""
    output_tokens: int = 0
    """The length of the response; 0 if the log lacks it."""
    is_conversation: bool = False
    """Whether `request` is a whole conversation from a data set, each of whose responses stands for a request."""


def time_in(entry: dict[str, Any]) -> object:
    """The time of a log's entry, in any form; None if it has none."""
    return next((entry[name] for name in _TIME_FIELDS if entry.get(name) not in (None, "")), None)


def output_tokens_in(entry: dict[str, Any]) -> int:
    """The length of the response in a log's entry; 0 if it has none."""
    for usage in (entry, _object(entry, "usage"), _object(_object(entry, "response"), "usage")):
        with suppress(TypeError, ValueError, OverflowError):
            tokens = float(usage.get("completion_tokens") or usage.get("output_tokens") or 0)  # it may be a string
            if 0 < tokens < _OUTPUT_TOKENS_MAX:
                return int(tokens)
    return 0


def gateway_requests(where: str, item: Any) -> list[Logged] | None:
    """The requests in one JSON value of a log. None if the value is not in a gateway's format."""
    if not isinstance(item, dict):
        return None
    if "call_type" in item and "messages" in item:
        return list(_from_litellm(where, item))

    entries = _object(item, "log").get("entries")
    if isinstance(entries, list) and all(isinstance(entry, dict) and "request" in entry for entry in entries):
        return list(_from_har(where, entries))
    return None


def _from_litellm(where: str, payload: dict[str, Any]) -> Iterator[Logged]:
    call_type = str(payload["call_type"])
    path = _LITELLM_PATHS.get(call_type) or _LITELLM_PATHS.get(call_type.removeprefix("a"))
    if path is None or payload.get("status") == "failure" or payload.get("cache_hit") is True:
        return

    messages = payload.get("messages")
    if not (messages and isinstance(messages, list | str)):
        yield Logged(where, None, path, "no_body")
        return
    if _is_redacted(messages):
        yield Logged(where, None, path, "redacted")
        return

    gap: Gap = "no_settings"
    if "model_parameters" not in payload:
        gap = "no_tools"
    elif path == MESSAGES:
        gap = "no_system"
    yield Logged(
        where, _litellm_request(payload, path, messages), path, gap, time_in(payload), output_tokens_in(payload)
    )


def _litellm_request(payload: dict[str, Any], path: str, messages: Any) -> Request:
    """Rebuild the request to `path` from its logged parts."""
    parameters = _object(payload, "model_parameters")
    request = {name: parameters[name] for name in _LITELLM_SETTINGS if parameters.get(name) is not None}
    request["model"] = payload.get("model_group") or payload.get("model")
    tools = request.get("tools")
    if path == MESSAGES and isinstance(tools, list):
        request["tools"] = [_anthropic_tool(tool) for tool in tools]

    field = {RESPONSES: "input", COMPLETIONS: "prompt"}.get(path, "messages")
    if path == COMPLETIONS and isinstance(messages, list) and isinstance(messages[0], dict):
        messages = messages[0].get("content")
    return request | {field: messages}


def _is_redacted(messages: list[Any] | str) -> bool:
    first = messages[0] if isinstance(messages, list) else messages
    if isinstance(first, dict):
        first = first.get("content")
    return bool(first == _LITELLM_REDACTED)


def _anthropic_tool(tool: Any) -> Any:
    """Convert a tool back: LiteLLM logs the tools of ``/v1/messages`` in the format in which it forwards them."""
    function = _object(tool, "function") if isinstance(tool, dict) else {}
    if not function:
        return tool

    rest = {name: value for name, value in function.items() if name != "parameters"}
    return rest | {"input_schema": function.get("parameters")}


def _from_har(where: str, entries: list[dict[str, Any]]) -> Iterator[Logged]:
    """Yield the requests sorted by start time, since a HAR file need not be in order
    (http://www.softwareishard.com/blog/har-12-spec/#entries)."""
    numbered = sorted(enumerate(entries, 1), key=lambda pair: str(pair[1].get("startedDateTime", "")))
    for number, entry in numbered:
        request = _object(entry, "request")
        status = _object(entry, "response").get("status")
        path = _api_of(str(request.get("url")))
        if request.get("method") != "POST" or path is None or (isinstance(status, int) and status >= 400):
            continue

        try:
            body = json.loads(_object(request, "postData")["text"])
        except (KeyError, TypeError, ValueError, RecursionError):
            body = None

        place = f"{where.removesuffix(', line 1')}, entry {number}"
        if isinstance(body, dict):
            yield Logged(place, body, path, time=time_in(entry))
        else:
            yield Logged(place, None, path, "no_body")


def _api_of(url: str) -> str | None:
    """The entry of `PATHS` that matches the end of a URL, ignoring ``/v1``: gateways also use other path prefixes."""
    try:
        given = urlsplit(url).path
    except ValueError:
        return None
    return next((path for path in PATHS if given.endswith(path.removeprefix("/v1"))), None)


def _object(parent: dict[str, Any], name: str) -> dict[str, Any]:
    value = parent.get(name)
    return value if isinstance(value, dict) else {}
