"""The fields of an inference request on which its prompt depends, in all four APIs. No I/O."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from kvmesh.prompts.content import Message, parts_in

CHAT: Final = "/v1/chat/completions"
COMPLETIONS: Final = "/v1/completions"
RESPONSES: Final = "/v1/responses"
MESSAGES: Final = "/v1/messages"
PATHS: Final = (CHAT, COMPLETIONS, RESPONSES, MESSAGES)
"""The paths whose requests have a prompt."""

_ANTHROPIC_BLOCKS: Final = ("tool_use", "tool_result", "thinking", "redacted_thinking")


class Body(msgspec.Struct, omit_defaults=True):
    """A request to one of `PATHS`, or to ``/tokenize``."""

    model: str | None = None
    prompt: str | list[Any] | None = None
    messages: list[Message] | None = None
    tools: list[dict[str, Any]] | None = None
    add_generation_prompt: bool | None = None
    continue_final_message: bool | None = None
    add_special_tokens: bool | None = None
    chat_template: str | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    # /tokenize does not have the following fields.
    documents: list[Any] | None = None
    reasoning_effort: str | None = None
    system: str | list[dict[str, Any]] | None = None
    input: str | list[Message] | None = None
    instructions: str | None = None
    reasoning: dict[str, Any] | None = None
    previous_response_id: str | None = None
    output_config: dict[str, Any] | None = None
    thinking: Any = None


def path_of(request: Body) -> str:
    """Infer the API path of a request from its body, for logs that omit the path.

    A plain chat looks the same in the OpenAI and Anthropic APIs, and is treated as `CHAT`.
    """
    if request.messages is None:
        return COMPLETIONS if request.input is None else RESPONSES

    has_schemas = any("input_schema" in tool for tool in request.tools or ())
    blocks = (block for message in request.messages for block in parts_in(message.get("content")))
    has_blocks = any(block.get("type") in _ANTHROPIC_BLOCKS or "source" in block for block in blocks)
    if request.system is not None or has_schemas or has_blocks:
        return MESSAGES
    return CHAT


def first_prompt(prompt: str | list[Any] | None) -> Any:
    """The first of several prompts: a text, or a list of tokens."""
    if isinstance(prompt, list) and prompt and not isinstance(prompt[0], int):
        return prompt[0]
    return prompt


def has_several_prompts(request: Body) -> bool:
    """Whether a request to ``/v1/completions`` is a batch."""
    prompt = request.prompt
    return isinstance(prompt, list) and len(prompt) > 1 and not isinstance(prompt[0], int)
