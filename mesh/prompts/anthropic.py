"""Converts a request to ``/v1/messages`` to chat messages and tools, as vLLM's ``AnthropicServingMessages`` does."""

from __future__ import annotations

import json
from typing import Any

from kvmesh.prompts.body import Body
from kvmesh.prompts.content import BILLING_LINE, Message, function_tool, is_media, parts_in, tool_call


def messages_of(request: Body, *, merges_system: bool) -> list[Message]:
    """The chat messages of a request. `merges_system`: later system messages join the first, as for a template that
    allows only one."""
    given = request.messages or []
    system = request.system if isinstance(request.system, str) else _system_text(request.system)
    if merges_system:
        system += "".join(_system_text(message.get("content")) for message in given if message.get("role") == "system")

    messages: list[Message] = []
    if system:
        messages.append({"role": "system", "content": system})
    for message in given:
        content = message.get("content")
        if message.get("role") == "system":
            if not merges_system and (text := _system_text(content)):
                messages.append({"role": "system", "content": text})
        elif isinstance(content, list):
            messages += _from_blocks(message.get("role"), parts_in(content))
        else:
            messages.append({"role": message.get("role"), "content": content})
    return messages


def tools_of(request: Body) -> list[Message]:
    """The tools that are in effect at the end of the conversation, after its additions and removals."""
    tools = request.tools or []
    blocks = (block for message in request.messages or () for block in parts_in(message.get("content")))
    changes = [block for block in blocks if block.get("type") in ("tool_addition", "tool_removal")]
    if changes:
        tools = _changed(tools, changes)
    return [function_tool(tool.get("name"), _schema(tool.get("input_schema")), tool) for tool in tools]


def effort_of(request: Body) -> Any:
    """The ``reasoning_effort``. For a template that cannot disable thinking, vLLM uses "low" in place of "none"."""
    if isinstance(request.thinking, dict) and request.thinking.get("type") in ("disabled", "between_tools"):
        return "none"
    return (request.output_config or {}).get("effort")


def _system_text(content: Any) -> str:
    texts = [content] if isinstance(content, str) else _texts(parts_in(content))
    return "".join(text for text in texts if not text.startswith(BILLING_LINE))


def _from_blocks(role: Any, blocks: list[Message]) -> list[Message]:
    """The chat messages for the blocks of one message. Tool results become messages of their own, before the rest."""
    results: list[Message] = []
    message: Message = {"role": role}
    parts: list[Message] = []
    thoughts: list[str] = []
    for block in blocks:
        match block.get("type"):
            case "thinking" if block.get("thinking") is not None:
                message.setdefault("reasoning", "")  # a template may show the fields in their order
                thoughts.append(str(block["thinking"]))
            case "tool_use":
                call = tool_call(block.get("id"), block.get("name"), json.dumps(block.get("input") or {}))
                message.setdefault("tool_calls", []).append(call)
            case "tool_result" if role == "user":
                results += _from_result(block)
            case "tool_result":
                parts.append({"type": "text", "text": f"Tool result: {block.get('content') or ''}"})
            case "text" if block.get("text"):
                parts.append({"type": "text", "text": block["text"]})
            case _ if is_media(block):
                parts.append(block)

    if thoughts:
        message["reasoning"] = "".join(thoughts)
    if parts:
        is_one_text = len(parts) == 1 and not is_media(parts[0])
        message["content"] = parts[0]["text"] if is_one_text else parts
    elif role == "user":
        return results
    return [*results, message]


def _from_result(block: Message) -> list[Message]:
    """The messages for a tool result: a tool message with its text, a user message with its images, and another tool
    message with the tools that it has loaded."""
    content = block.get("content")
    parts = parts_in(content)
    text = content if isinstance(content, str) else "\n".join(_texts(parts))
    result = {"role": "tool", "tool_call_id": block.get("tool_use_id") or "", "content": text}

    messages = [result]
    media = [part for part in parts if is_media(part)]
    if media:
        messages.append({"role": "user", "content": media})

    names = [part.get("tool_name") or part.get("name") for part in parts if part.get("type") == "tool_reference"]
    references = [{"type": "tool_reference", "name": name} for name in names if name]
    if references:
        messages.append(result | {"content": references})
    return messages


def _changed(declared: list[Message], changes: list[Message]) -> list[Message]:
    tools = {str(tool.get("name")): tool for tool in declared}
    removed: set[str] = set()
    for block in changes:
        change = block.get("tool")
        if not isinstance(change, dict):
            continue

        is_addition = block["type"] == "tool_addition"
        definition = change.get("definition")
        if isinstance(definition, dict):
            name = str(definition.get("name"))
            tools[name] = definition
        else:
            name = str(change.get("name"))
            if name in tools and is_addition:
                tools[name] = tools[name] | {"defer_loading": None}

        if is_addition:
            removed.discard(name)
        else:
            removed.add(name)
    return [tool for name, tool in tools.items() if name not in removed]


def _schema(schema: Any) -> Any:
    if isinstance(schema, dict) and "type" not in schema:
        return schema | {"type": "object"}
    return schema


def _texts(blocks: list[Message]) -> list[str]:
    return [str(block.get("text") or "") for block in blocks if block.get("type") == "text"]
