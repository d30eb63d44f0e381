"""Converts a request in any of the three chat APIs to the inputs of a chat template, as vLLM does. No I/O.

``tests/mesh/prompts/test_against_vllm.py`` compares this with vLLM's own functions. Where an engine differs, only the
first turn of a conversation is routed worse: later ones are routed by the keys that the engine has reported.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from kvmesh.prompts import anthropic, responses, responses_tools
from kvmesh.prompts.body import MESSAGES, RESPONSES, Body
from kvmesh.prompts.content import Message, without_billing_line
from kvmesh.prompts.vllm_release import OLDEST, Release


class Conversation(NamedTuple):
    """The inputs of a chat template."""

    messages: list[Message]
    tools: list[Message]
    keywords: dict[str, Any]
    add_generation_prompt: bool | None = None
    continue_final_message: bool | None = None


def conversation_of(
    path: str, request: Body, *, merges_system: bool = False, release: Release = OLDEST
) -> Conversation:
    """The conversation of a request to `path`, in vLLM's `release`. `merges_system`: see `anthropic.messages_of`."""
    if path == RESPONSES:
        keywords = _keywords(request, (request.reasoning or {}).get("effort"))
        messages = responses.messages_of(request, release)
        conversation = Conversation(messages, responses_tools.tools_of(request, release), keywords)
        if responses.is_unfinished(request):
            return conversation._replace(add_generation_prompt=False, continue_final_message=True)
        return conversation

    if path == MESSAGES:
        messages = anthropic.messages_of(request, merges_system=merges_system)
        return Conversation(messages, anthropic.tools_of(request), _keywords(request, anthropic.effort_of(request)))

    keywords = _keywords(request, request.reasoning_effort)
    if request.documents:
        keywords["documents"] = request.documents
    messages = [_chat_message(message) for message in request.messages or ()]
    return Conversation(
        messages, request.tools or [], keywords, request.add_generation_prompt, request.continue_final_message
    )


def _keywords(request: Body, effort: Any) -> dict[str, Any]:
    keywords = dict(request.chat_template_kwargs or {})
    if effort:
        keywords["reasoning_effort"] = effort
        keywords.setdefault("enable_thinking", effort != "none")
    return keywords


def _chat_message(message: Message) -> Message:
    """A message for the template. vLLM's chat API renames ``reasoning_content``, but its ``/tokenize`` does not. SGLang
    reads the old name."""
    if message.get("reasoning_content") is not None and message.get("reasoning") is None:
        return message | {"reasoning": message["reasoning_content"]}
    if message.get("role") == "system":
        return message | {"content": without_billing_line(message.get("content"))}
    return message
