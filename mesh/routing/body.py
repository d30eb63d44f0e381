"""The body of a request for inference, and the request to vLLM's ``/tokenize`` for the tokens of the same prompt.

If a conversation has an image, only the messages before it are tokenized. Otherwise the engine would load the image
twice. The length of the rest is estimated: with a short text before each image, all engines would seem to be idle.
"""

from __future__ import annotations

import itertools
from typing import Any, Final

import msgspec

from kvmesh.routing.conversations import from_anthropic, from_responses, has_anthropic_blocks, has_media, is_media

MEDIA_TOKENS: Final = 1000
"""An image is counted as so many. If it has half or twice as many, the choice is hardly worse."""
CHARS_OF_TOKEN: Final = 4
SLEEP_PATHS: Final = ("/is_sleeping", "/is_paused", "/ready")
"""Where engines say that they do not work on requests: vLLM's two, and SGLang's."""


class Body(msgspec.Struct, omit_defaults=True):
    """The fields on which a prompt depends, of OpenAI's requests and of ``/tokenize``."""

    model: str | None = None
    prompt: str | list[Any] | None = None
    messages: list[dict[str, Any]] | None = None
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
    input: str | list[dict[str, Any]] | None = None
    instructions: str | None = None
    reasoning: dict[str, Any] | None = None
    previous_response_id: str | None = None
    output_config: dict[str, Any] | None = None


class Tokenized(msgspec.Struct):
    """The answer of ``/tokenize``."""

    tokens: list[int]


def to_tokenize(request: Body) -> tuple[Body, bool]:
    """The request to ``/tokenize`` for the prompt of `request`, and whether the prompt has media. The messages from the
    first media on are left out."""
    if request.prompt is not None:
        return Body(request.model, first_prompt(request.prompt), add_special_tokens=request.add_special_tokens), False
    messages, (tools, keywords) = conversation_of(request), template_inputs(request)
    texts = list(itertools.takewhile(lambda message: "role" in message and not has_media(message), messages))
    is_complete = len(texts) == len(messages)
    tokenize = Body(
        request.model,
        messages=texts,
        tools=tools or None,
        add_generation_prompt=request.add_generation_prompt if is_complete else False,
        continue_final_message=request.continue_final_message if is_complete else None,
        add_special_tokens=request.add_special_tokens,
        chat_template=request.chat_template,
        chat_template_kwargs=keywords or None,
    )
    return tokenize, any(map(has_media, messages))


def template_inputs(request: Body) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """The tools and the keyword arguments that a chat template gets."""
    tools, effort = request.tools, request.reasoning_effort
    if request.input is not None:  # /v1/responses
        tools = [_nested(tool) for tool in tools or () if tool.get("type") == "function"]
        effort = (request.reasoning or {}).get("effort")
    elif request.output_config is not None:  # /v1/messages
        effort = request.output_config.get("effort", effort)
    tools = [_from_messages(tool) if "input_schema" in tool else tool for tool in tools or ()]
    more: dict[str, Any] = {"documents": request.documents} if request.documents else {}
    if effort:
        more |= {"reasoning_effort": effort, "enable_thinking": effort != "none"}
    return tools, more | (request.chat_template_kwargs or {})


def tokens_left_out(request: Body, question: Body) -> int:
    """About how many tokens an engine has to compute beyond those of `question`, which `to_tokenize` made. What is
    before the model's last answer was computed for that."""
    left_out = conversation_of(request)[len(question.messages or ()) :]
    return sum(map(_estimated, itertools.takewhile(lambda message: not _is_answer(message), reversed(left_out))))


def says_asleep(path: str, status: int, answer: bytes) -> bool | None:
    """What the answer from one of `SLEEP_PATHS` means. None: the engine does not have the path."""
    if path == "/ready":
        return status == 503 if status in (200, 503) and not answer else None
    return b"true" in answer if status == 200 and path[1:].encode() in answer else None


def first_prompt(prompt: str | list[Any] | None) -> Any:
    """The first of several prompts: a text, or a list of tokens."""
    return prompt[0] if isinstance(prompt, list) and prompt and not isinstance(prompt[0], int) else prompt


def conversation_of(request: Body) -> list[dict[str, Any]]:
    """The messages of a prompt, as chat templates take them."""
    if request.input is not None:
        return from_responses(request.instructions, request.input)
    messages = request.messages or []
    is_anthropic = request.system is not None or has_anthropic_blocks(messages)
    return from_anthropic(request.system, messages) if is_anthropic else messages


def _is_answer(message: dict[str, Any]) -> bool:
    """Whether the model wrote it. Its calls in /v1/responses have no role, and neither have their results."""
    return message.get("role", "assistant") == "assistant" and not str(message.get("type")).endswith("_output")


def _estimated(value: Any) -> int:
    """The tokens of a message or of a part of it."""
    if isinstance(value, str):
        return MEDIA_TOKENS if value.startswith("data:") else len(value) // CHARS_OF_TOKEN
    if isinstance(value, dict):
        return MEDIA_TOKENS if is_media(value) else sum(map(_estimated, value.values()))
    return sum(map(_estimated, value)) if isinstance(value, list) else 0


def _nested(tool: dict[str, Any]) -> dict[str, Any]:
    """A tool of /v1/responses in the form of chat templates."""
    return {"type": "function", "function": {name: value for name, value in tool.items() if name != "type"}}


def _from_messages(tool: dict[str, Any]) -> dict[str, Any]:
    """A tool of /v1/messages in the form of chat templates."""
    fields = {"name": tool.get("name"), "description": tool.get("description"), "parameters": tool["input_schema"]}
    return {"type": "function", "function": fields}
