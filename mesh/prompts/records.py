"""Finds the requests in one JSON value of a user's file, and tells whole conversations from logged requests. No I/O.

A value may be a body for OpenAI's or Anthropic's API, a line of their batch files, a gateway's log entry
(`gateway_logs`), or a conversation in ShareGPT's form (`sharegpt`) or in OpenAI's form for fine-tuning.
"""

from __future__ import annotations

from typing import Any, Final

from kvmesh.prompts import sharegpt
from kvmesh.prompts.gateway_logs import Logged, Request, gateway_requests, output_tokens_in, time_in

ENVELOPES: Final = ("body", "params", "request")
"""The fields in which batch files and logs wrap a request."""
PROMPT_PATHS: Final = ("/completions", "/responses", "/messages")
REQUEST_FIELDS: Final = ("max_tokens", "max_completion_tokens", "stream", "continue_final_message")
"""A request that ends with the beginning of the assistant's message has one of these, and a data set has none."""


def logged_in(where: str, item: Any) -> list[Logged] | None:
    """The requests in one JSON value; None if the value is neither a request nor a gateway log entry."""
    entries = gateway_requests(where, item)
    if entries is not None:
        return entries

    request = _request(item)
    if request is None:
        return None

    logged = Logged(where, request, time=time_in(item), output_tokens=output_tokens_in(item))
    return [logged._replace(is_conversation=_is_conversation(item, logged))]


def why_no_request(item: Any) -> str:
    """Why `logged_in` has found no request in a JSON value."""
    if not isinstance(item, dict):
        return "it is not a JSON object"
    if not _has_prompt_url(item):
        return f'its "url" ends with none of {", ".join(PROMPT_PATHS)}'

    body = _unwrapped(item)
    if "messages" in body:
        return 'its "messages" must be a list of objects with a "role"'
    if "conversations" in body:
        return 'its "conversations" must be a list of objects with "from" and "value"'
    if "input" in body:
        return 'it has "input", but no "model"; add that, or rename a plain text to "prompt"'
    if "prompt" in body:
        return 'its "prompt" must be a text or a list'
    return 'it has no "messages", "input" or "prompt"'


def ends_with_response(request: Request) -> bool:
    """Whether the last message of a chat is the assistant's."""
    match request.get("messages"):
        case [*_, {"role": "assistant"}]:
            return True
    return False


def _request(item: Any) -> Request | None:
    if not isinstance(item, dict) or not _has_prompt_url(item):
        return None

    body = _unwrapped(item)
    if _is_sharegpt(body):
        return sharegpt.request_of(body)

    is_chat = _are_objects_with(body.get("messages"), {"role"})
    if is_chat and isinstance(body.get("tools"), str):
        return body | {"tools": sharegpt.tools_of(body["tools"]) or None}

    is_response = "input" in body and ("model" in body or "instructions" in body or "url" in item)
    is_completion = isinstance(body.get("prompt"), str | list)
    return body if is_chat or is_response or is_completion else None


def _is_conversation(item: dict[str, Any], logged: Logged) -> bool:
    is_answered = ends_with_response(logged.request or {})
    if _is_sharegpt(item):
        return is_answered or logged.time is None

    is_in_log = logged.time is not None or logged.output_tokens > 0 or _unwrapped(item) is not item
    return is_answered and not is_in_log and not any(item.get(name) for name in REQUEST_FIELDS)


def _is_sharegpt(body: dict[str, Any]) -> bool:
    return _are_objects_with(body.get("conversations"), {"from", "value"})


def _has_prompt_url(item: dict[str, Any]) -> bool:
    return str(item.get("url", "/completions")).endswith(PROMPT_PATHS)


def _unwrapped(item: dict[str, Any]) -> dict[str, Any]:
    """The request body inside a line of a batch file or a log, or else `item` itself."""
    if "messages" in item or "prompt" in item:
        return item
    return next((item[name] for name in ENVELOPES if isinstance(item.get(name), dict)), item)


def _are_objects_with(value: Any, fields: set[str]) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) and fields <= item.keys() for item in value)
