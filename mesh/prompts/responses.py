"""Converts a request to ``/v1/responses`` to chat messages and tools, as vLLM's ``construct_input_messages`` and
``construct_tool_dicts`` do."""

from __future__ import annotations

import json
from typing import Any, Final

from kvmesh.prompts.body import Body
from kvmesh.prompts.content import Message, function_tool, parts_in, texts_in, tool_call

_CUSTOM_TOOL_SCHEMA: Final = {
    "type": "object",
    "properties": {"input": {"type": "string", "description": "The freeform text payload for this tool."}},
    "required": ["input"],
    "additionalProperties": False,
}
"""vLLM shows a custom tool to the model as a function with these parameters."""


def messages_of(request: Body) -> list[Message]:
    """The chat messages of a request. An item of an unknown type stays as it is, and has no role."""
    messages: list[Message] = []
    if request.instructions:
        messages.append({"role": "system", "content": request.instructions})
    if isinstance(request.input, str):
        return [*messages, {"role": "user", "content": request.input}]

    for item in request.input or ():
        match item.get("type"):
            case "function_call":
                name = _flat_name(item.get("namespace"), item.get("name"))
                _add_call(messages, tool_call(item.get("call_id"), name, item.get("arguments")))
            case "custom_tool_call":
                arguments = json.dumps({"input": item.get("input") or ""}, ensure_ascii=False)
                _add_call(messages, tool_call(item.get("call_id"), item.get("name"), arguments))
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


def tools_of(request: Body) -> list[Message]:
    """The functions that the model is shown. Hosted tools, such as a web search, are not among them."""
    tools = []
    for tool in request.tools or ():
        match tool.get("type"):
            case "function":
                tools.append(function_tool(tool.get("name"), tool.get("parameters"), tool))
            case "custom":
                described = {"description": tool.get("description")}
                tools.append(function_tool(tool.get("name"), _CUSTOM_TOOL_SCHEMA, described))
            case "namespace":
                for member in parts_in(tool.get("tools")):
                    if member.get("type") == "function":
                        name = _flat_name(tool.get("name"), member.get("name"))
                        tools.append(function_tool(name, member.get("parameters"), member))
    return tools


def is_unfinished(request: Body) -> bool:
    """Whether the model is to continue the last item instead of answering it."""
    if not (isinstance(request.input, list) and request.input):
        return False

    last = request.input[-1]
    is_text = last.get("type", "message") in ("message", "reasoning")
    return is_text and last.get("status") in ("in_progress", "incomplete")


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


def _flat_name(namespace: Any, name: Any) -> Any:
    return f"{namespace}__{name}" if namespace else name
