"""The content of messages, in any API: its texts, its media, and its estimated length. No I/O."""

from __future__ import annotations

from typing import Any, Final

type Message = dict[str, Any]

CHARS_PER_TOKEN: Final = 4
MEDIA_TOKENS: Final = 1000
"""The assumed token count of an image. An error by a factor of two barely affects routing quality."""
BILLING_LINE: Final = "x-anthropic-billing-header"
"""Claude Code's system prompt begins with such a line. It differs in each request, so vLLM drops it."""
SYSTEM_ROLES: Final = ("system", "developer")

_MEDIA: Final = ("image", "audio", "video", "file", "document", "prompt_embeds")
"""A content part is media if its type starts with one of these, optionally after ``input_`` (``input_image``)."""


def parts_in(content: Any) -> list[Message]:
    """The parts of a message's content; none if it is a plain text."""
    if not isinstance(content, list):
        return []
    return [part for part in content if isinstance(part, dict)]


def texts_in(content: Any) -> list[str]:
    """The texts of the parts of a message's content."""
    return [str(part["text"]) for part in parts_in(content) if "text" in part]


def is_media(part: Any) -> bool:
    """Whether a part of a message is an image or the like. Some clients leave the type out."""
    if not isinstance(part, dict):
        return False
    return any(str(name).removeprefix("input_").startswith(_MEDIA) for name in (part.get("type"), *part))


def has_media(message: Message) -> bool:
    """Whether a message contains media, including inside a tool result."""
    parts = parts_in(message.get("content") or message.get("output"))
    return any(is_media(part) or has_media(part) for part in parts)


def is_answer(message: Message) -> bool:
    """Whether the model wrote a message. In ``/v1/responses``, neither tool calls nor tool results have a role."""
    return message.get("role", "assistant") == "assistant" and not str(message.get("type")).endswith("_output")


def without_billing_line(content: Any) -> Any:
    """The content of a system message as vLLM gives it to the template (``_strip_claude_code_billing_header``)."""
    if isinstance(content, str):
        return content.partition("\n")[2] if content.startswith(BILLING_LINE) else content
    if not isinstance(content, list):
        return content

    kept = []
    for part in content:
        text = part.get("text") if isinstance(part, dict) else None
        if not (isinstance(text, str) and text.startswith(BILLING_LINE)):
            kept.append(part)
        elif rest := without_billing_line(text):
            kept.append(part | {"text": rest})
    return kept


def estimated_tokens(value: Any) -> int:
    """The estimated number of tokens in a message, or in any part of one."""
    if isinstance(value, str):
        return MEDIA_TOKENS if value.startswith("data:") else len(value) // CHARS_PER_TOKEN
    if isinstance(value, dict):
        return MEDIA_TOKENS if is_media(value) else sum(map(estimated_tokens, value.values()))
    if isinstance(value, list):
        return sum(map(estimated_tokens, value))
    return 0


def tool_call(call_id: Any, name: Any, arguments: Any) -> Message:
    """An entry of a chat message's ``tool_calls``."""
    return {"id": call_id or "", "type": "function", "function": {"name": name or "", "arguments": arguments}}


def function_tool(name: Any, parameters: Any, tool: Message) -> Message:
    """A tool in the form of chat requests, with the other fields of `tool` that a template sees."""
    function = {"name": name, "description": tool.get("description"), "parameters": parameters}
    function |= {field: tool[field] for field in ("strict", "defer_loading") if tool.get(field) is not None}
    return {"type": "function", "function": function}
