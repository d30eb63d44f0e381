"""Converts a conversation in ShareGPT's form to a chat request. No I/O.

The fields ``system`` and ``tools``, and the roles ``function_call`` and ``observation``, are those of LLaMA-Factory
(data/README.md of hiyouga/LLaMA-Factory).
"""

from __future__ import annotations

import json
from itertools import count
from typing import Any, Final

from kvmesh.prompts.content import Message, tool_call

ROLES: Final = {
    "human": "user",
    "gpt": "assistant",
    "chatgpt": "assistant",
    "bard": "assistant",
    "bing": "assistant",
    "model": "assistant",
    "function_call": "assistant",
    "observation": "tool",
}


def request_of(record: dict[str, Any]) -> dict[str, Any]:
    """The request with all messages of a record, whose ``conversations`` are objects with ``from`` and ``value``."""
    messages = _messages(record["conversations"])
    system = record.get("system")
    if system and messages and messages[0]["role"] != "system":
        messages.insert(0, {"role": "system", "content": system})

    tools = tools_of(record.get("tools"))
    return {"messages": messages, "tools": tools} if tools else {"messages": messages}


def tools_of(tools: Any) -> Any:
    """A data set's tools in a request's form. They are often a JSON string, and functions without their wrapper.

    Anything else stays as it is, so that the request is refused instead of sent without its tools.
    """
    tools = _decoded(tools)
    if not isinstance(tools, list):
        return tools
    return [{"type": "function", "function": tool} if _is_named(tool) else tool for tool in tools]


def _messages(turns: list[dict[str, Any]]) -> list[Message]:
    call_ids = (f"call{number:05}" for number in count())  # Mistral's templates demand nine letters or digits
    last_call_id = ""

    messages = []
    for turn in turns:
        speaker = str(turn["from"]).lower()
        message = {"role": ROLES.get(speaker, speaker), "content": turn["value"]}

        if speaker == "function_call" and (calls := _calls(turn["value"])):
            message["content"] = None
            message["tool_calls"] = [tool_call(next(call_ids), call["name"], _arguments(call)) for call in calls]
            last_call_id = message["tool_calls"][0]["id"]
        elif message["role"] == "tool":
            message["tool_call_id"] = last_call_id
        messages.append(message)
    return messages


def _calls(value: Any) -> list[dict[str, Any]]:
    """The calls of one turn; none if it has other text, which then is the message's content."""
    decoded = _decoded(value)
    calls = decoded if isinstance(decoded, list) else [decoded]
    return calls if all(map(_is_named, calls)) else []


def _arguments(call: dict[str, Any]) -> str:
    arguments = call.get("arguments", {})
    return arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)


def _is_named(value: Any) -> bool:
    return isinstance(value, dict) and "name" in value


def _decoded(value: Any) -> Any:
    """The value in a JSON string, or else `value` itself."""
    if not isinstance(value, str):
        return value
    try:
        return json.loads(value)
    except (ValueError, RecursionError):
        return value
