"""Converts a request to ``/v1/responses`` to chat messages, as vLLM's ``construct_input_messages`` does."""

from __future__ import annotations

import json
from typing import Any, Final

from kvmesh.prompts.body import Body
from kvmesh.prompts.content import Message, parts_in, texts_in, tool_call
from kvmesh.prompts.responses_tools import flat_name, search_result
from kvmesh.prompts.vllm_release import CUSTOM_GRAMMARS, TOOL_SEARCH, Release

_RELEASE_DEPENDENT_TYPES: Final = (
    "custom",
    "custom_tool_call",
    "tool_search",
    "tool_search_call",
    "tool_search_output",
    "additional_tools",
)


def messages_of(request: Body, release: Release) -> list[Message]:
    """The chat messages of a request. An item of an unknown type stays as it is, and has no role."""
    messages: list[Message] = []
    if request.instructions:
        messages.append({"role": "system", "content": request.instructions})
    if isinstance(request.input, str):
        return [*messages, {"role": "user", "content": request.input}]

    items = request.input or []
    if release >= TOOL_SEARCH:
        items = [_search_as_function(item, release) for item in items if item.get("type") != "additional_tools"]

    for item in items:
        match item.get("type"):
            case "function_call":
                name = flat_name(item.get("namespace"), item.get("name"))
                _add_call(messages, tool_call(item.get("call_id"), name, item.get("arguments")))
            case "custom_tool_call":
                _add_call(messages, _custom_call(item, release))
            case "function_call_output" | "custom_tool_call_output":
                content = _chat_content(item.get("output"))
                messages.append({"role": "tool", "tool_call_id": item.get("call_id") or "", "content": content})
            case "reasoning":
                texts = texts_in(item.get("content")) or texts_in(item.get("summary"))
                _add_to_answer(messages, "reasoning", "".join(texts[:1]))
            case _ if item.get("role") == "assistant":
                given = item.get("content")
                text = given if isinstance(given, str) else "".join(texts_in(given)[:1])
                _add_to_answer(messages, "content", text)
            case _ if "role" in item:
                messages.append({"role": item["role"], "content": _chat_content(item.get("content"))})
            case _:
                messages.append(item)
    return messages


def depends_on_release(request: Body) -> bool:
    """Whether a request has a tool or an item that vLLM's releases convert differently."""
    tools = request.tools or []
    members = [member for tool in tools for member in parts_in(tool.get("tools"))]
    return any(part.get("type") in _RELEASE_DEPENDENT_TYPES for part in [*tools, *members, *parts_in(request.input)])


def is_unfinished(request: Body) -> bool:
    """Whether the model is to continue the last item instead of answering it."""
    if not (isinstance(request.input, list) and request.input):
        return False

    last = request.input[-1]
    is_text = last.get("type", "message") in ("message", "reasoning")
    return is_text and last.get("status") in ("in_progress", "incomplete")


def _search_as_function(item: Message, release: Release) -> Message:
    """A tool search's call or result as that of a function. Any other item stays as it is."""
    call_id = item.get("call_id") or item.get("id")
    match item.get("type"):
        case "tool_search_call":
            arguments = item.get("arguments")
            if not isinstance(arguments, str):
                arguments = json.dumps(arguments or {}, ensure_ascii=False)
            return {"type": "function_call", "call_id": call_id, "name": "tool_search", "arguments": arguments}
        case "tool_search_output":
            return {"type": "function_call_output", "call_id": call_id, "output": search_result(item, release)}
        case _:
            return item


def _custom_call(item: Message, release: Release) -> Message:
    name = item.get("name")
    if release >= CUSTOM_GRAMMARS:
        name = flat_name(item.get("namespace"), name)

    arguments = json.dumps({"input": item.get("input") or ""}, ensure_ascii=False)
    return tool_call(item.get("call_id"), name, arguments)


def _add_call(messages: list[Message], call: Message) -> None:
    if not messages or messages[-1].get("role") != "assistant":
        messages.append({"role": "assistant"})
    messages[-1].setdefault("tool_calls", []).append(call)


def _add_to_answer(messages: list[Message], field: str, text: str) -> None:
    """Set `field` on the trailing assistant message. Starts a new one if there is none, or it already has `field`."""
    if not messages or messages[-1].get("role") != "assistant" or field in messages[-1]:
        messages.append({"role": "assistant"})
    messages[-1][field] = text


def _chat_content(content: Any) -> Any:
    """Convert Responses API text parts to the chat format, since ``/tokenize`` rejects them otherwise."""
    if not isinstance(content, list):
        return content
    return [_chat_part(part) for part in parts_in(content)]


def _chat_part(part: Message) -> Message:
    if part.get("type") in ("input_text", "output_text"):
        return {"type": "text", "text": part.get("text")}
    return part
