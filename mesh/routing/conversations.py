"""Turns the conversations of ``/v1/messages`` and ``/v1/responses`` into chat messages, as vLLM does before it applies
a chat template (``vllm/entrypoints/anthropic/serving.py``, ``vllm/entrypoints/openai/responses/utils.py``).

Where this differs from an engine, only the routing suffers: the tokens before the difference still count. No I/O.
"""

from __future__ import annotations

import json
from typing import Any, Final

Message = dict[str, Any]

MEDIA: Final = ("image", "audio", "video", "file", "document", "prompt_embeds")
"""The types of parts that are no text begin so, perhaps after ``input_``."""
ANTHROPIC_BLOCKS: Final = ("tool_use", "tool_result", "thinking", "redacted_thinking")
_BILLING: Final = "x-anthropic-billing-header"


def is_media(part: Any) -> bool:
    """Whether a part of a message is an image or the like. Some clients leave the type out."""
    if not isinstance(part, dict):
        return False
    return any(str(name).removeprefix("input_").startswith(MEDIA) for name in (part.get("type"), *part))


def has_media(message: Message) -> bool:
    """Whether a chat message has media."""
    return any(map(is_media, _parts(message.get("content"))))


def has_anthropic_blocks(messages: list[Any]) -> bool:
    """Whether only ``/v1/messages`` takes these messages."""
    parts = (part for one in messages if isinstance(one, dict) for part in _parts(one.get("content")))
    return any(part.get("type") in ANTHROPIC_BLOCKS or "source" in part for part in parts)


def from_anthropic(system: str | list[Message] | None, messages: list[Message]) -> list[Message]:
    """The chat messages of a request to ``/v1/messages``."""
    if isinstance(system, list):  # without the line of Claude Code that differs each time
        system = "".join(text for text in _texts(system) if not text.startswith(_BILLING))
    found: list[Message] = [{"role": "system", "content": system}] if system else []
    for message in messages:
        if not isinstance(message.get("content"), list):
            found.append(message)
            continue
        own: Message = {"role": message.get("role")}
        parts: list[Message] = []
        for block in _parts(message["content"]):
            kind = block.get("type")
            if kind == "thinking":
                own["reasoning"] = own.get("reasoning", "") + str(block.get("thinking") or "")
            elif kind == "tool_use":
                call = _call(block.get("id"), block.get("name"), json.dumps(block.get("input") or {}))
                own.setdefault("tool_calls", []).append(call)
            elif kind == "tool_result":
                found += _result(block.get("tool_use_id"), block.get("content"))
            elif is_media(block) or block.get("text"):
                parts.append(block if is_media(block) else {"type": "text", "text": block["text"]})
        if parts:
            own["content"] = parts[0]["text"] if len(parts) == 1 and not is_media(parts[0]) else parts
        if parts or own["role"] != "user":
            found.append(own)
    return found


def from_responses(instructions: str | None, items: str | list[Message]) -> list[Message]:
    """The chat messages of a request to ``/v1/responses``. An item of an unknown type stays, and has no role."""
    found: list[Message] = [{"role": "system", "content": instructions}] if instructions else []
    for item in items if isinstance(items, list) else [{"role": "user", "content": items}]:
        kind = item.get("type")
        if kind == "function_call_output":
            found += _result(item.get("call_id"), item.get("output"))
        elif kind == "function_call":
            call = _call(item.get("call_id"), item.get("name"), item.get("arguments"))
            _answer(found, before="").setdefault("tool_calls", []).append(call)
        elif kind == "reasoning":
            texts = _texts(item.get("content")) or _texts(item.get("summary"))
            found.append({"role": "assistant", "reasoning": "".join(texts[:1])})
        elif item.get("role") == "assistant" and isinstance(item.get("content"), list):
            _answer(found, before="content")["content"] = "".join(_texts(item["content"])[:1])
        else:
            found.append(item)
    return found


def _answer(messages: list[Message], before: str) -> Message:
    """The model's message that the next item belongs to: the last one, unless it has the field `before` already."""
    if not messages or messages[-1].get("role") != "assistant" or before in messages[-1]:
        messages.append({"role": "assistant"})
    messages[-1] = dict(messages[-1])  # it may be the client's own
    return messages[-1]


def _call(call_id: Any, name: Any, arguments: Any) -> Message:
    return {"id": call_id or "", "type": "function", "function": {"name": name or "", "arguments": arguments}}


def _result(call_id: Any, content: Any) -> list[Message]:
    """A tool's message, and a user's with its images."""
    text = content if isinstance(content, str) else "\n".join(_texts(content))
    media = list(filter(is_media, _parts(content)))
    result = {"role": "tool", "tool_call_id": call_id or "", "content": text}
    return [result, {"role": "user", "content": media}] if media else [result]


def _parts(content: Any) -> list[Message]:
    return [part for part in content if isinstance(part, dict)] if isinstance(content, list) else []


def _texts(content: Any) -> list[str]:
    return [str(part["text"]) for part in _parts(content) if "text" in part]
