"""Extracts the parts of a chat request that affect its prompt tokens, as text normalized across the three chat APIs.

Fields that usually do not affect the tokens are omitted: sampling settings, ``cache_control``, ids, the order of a
message's keys, and reasoning, which a chat template may or may not render.
"""

from __future__ import annotations

import itertools
from typing import Any, NamedTuple

import msgspec
import xxhash

from kvmesh.prompts.body import Body
from kvmesh.prompts.content import SYSTEM_ROLES, Message
from kvmesh.prompts.conversation import conversation_of


class Parts(NamedTuple):
    """The parts of one chat request that affect its prompt tokens."""

    model: bytes
    settings: bytes
    system: bytes
    tools: list[bytes]
    sorted_tools: bytes
    """The tools in canonical form: independent of the order of the tools and of the keys in their schemas."""
    roles: list[str]
    messages: list[bytes]
    """The messages after the system prompt."""

    def text(self, part: str) -> str:
        """The text of the part named as in `Break.part`, such as "system" or "message 3"."""
        name, _, number = part.partition(" ")
        text: bytes
        if number:  # a tool or a message, which this request may lack
            items = getattr(self, f"{name}s")
            text = b"".join(items[int(number) - 1 : int(number)])
        else:
            text = getattr(self, name)
        return text.decode(errors="replace")


def parts_of(path: str, request: Body) -> Parts:
    """The parts of a request to `path`. Raises `UnicodeError` or `RecursionError` for input that engines reject too."""
    messages, tools, keywords, *_ = conversation_of(path, request)
    system = [*itertools.takewhile(lambda message: message.get("role") in SYSTEM_ROLES, messages)]
    functions = [_fields(tool, "name", "description", "parameters", "strict", "defer_loading") for tool in tools]
    settings = dict(keywords)
    if request.chat_template:
        settings["chat_template"] = request.chat_template

    return Parts(
        model=(request.model or "").encode(),
        settings=_sorted(settings),
        system=b"\n".join(map(_text, system)),
        tools=[*map(msgspec.json.encode, functions)],
        sorted_tools=b"".join(sorted(map(_sorted, functions))),
        roles=[str(message.get("role")) for message in messages[len(system) :]],
        messages=[*map(_text, messages[len(system) :])],
    )


def _text(message: Message) -> bytes:
    content = message.get("content") or ""
    if isinstance(content, list):
        content = "\n".join(map(_part, content))
    text = str(content).encode(errors="replace")

    calls = message.get("tool_calls")
    if calls and isinstance(calls, list):
        text += msgspec.json.encode([_fields(call, "name", "arguments") for call in calls])
    return text


def _part(part: Any) -> str:
    """The text of one content part of a message. Non-text parts, such as images, are hashed without being decoded."""
    if not isinstance(part, dict):
        return str(part)
    if "text" in part:
        return str(part["text"])
    return f"<{part.get('type')} {xxhash.xxh3_64_hexdigest(_sorted(part | {'cache_control': None}))}>"


def _fields(tool: Any, *names: str) -> Any:
    function = tool.get("function", tool) if isinstance(tool, dict) else tool
    if not isinstance(function, dict):
        return function
    return {name: function[name] for name in names if function.get(name) is not None}


def _sorted(value: Any) -> bytes:
    return msgspec.json.encode(value, order="sorted")
