"""Tells requests from documents in the files of ``warm`` and ``explain``, by their content.

Requests are one JSON object, a JSON list or JSON lines: bodies for OpenAI's or Anthropic's API, lines of their batch
files, or conversations in ShareGPT's form. JSON without any request is a document.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from kvmesh.cli.files import json_items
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
