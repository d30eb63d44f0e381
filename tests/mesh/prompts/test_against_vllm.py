"""kvmesh's ``/tokenize`` query gives the chat template the same input as the original request does.

Both inputs are computed with vLLM's own functions."""

import copy
import inspect
import json
from types import SimpleNamespace

import msgspec
import pytest

pytest.importorskip("vllm", reason="vLLM is not installed here: make test-vllm")

if True:  # these imports need vLLM, so they follow the skip
    import tests.mesh.engines.vllm.real_scheduler  # noqa: F401 - this import selects vLLM's CPU platform

    # isort: split
    import vllm
    from vllm.config import ModelConfig
    from vllm.entrypoints.anthropic.protocol import AnthropicMessagesRequest
    from vllm.entrypoints.anthropic.serving import AnthropicServingMessages
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
    from vllm.entrypoints.openai.responses.protocol import ResponsesRequest
    from vllm.entrypoints.openai.responses.utils import construct_input_messages, construct_tool_dicts
    from vllm.entrypoints.serve.tokenize.protocol import TokenizeChatRequest
    from vllm.renderers.base import BaseRenderer
    from vllm.renderers.chat_utils import parse_chat_messages

    from kvmesh.prompts.body import CHAT, MESSAGES, RESPONSES, Body
    from kvmesh.prompts.tokenizing import TOKENIZE, TokenPlan
    from kvmesh.prompts.vllm_release import release_in
    from tests.mesh.prompts import tool_requests
    from tests.support import sessions
    from tests.support.sessions import SCHEMA
    from tests.vllm.scripted_model import save_model


def last(session):
    return list(session)[-1]


def user(*parts):
    return {"role": "user", "content": list(parts)}


def words(text):
    return {"type": "text", "text": text}


BILLING = "x-anthropic-billing-header: cch=1;"
TOOL = {"name": "f", "input_schema": SCHEMA}
RESULT = {"type": "tool_result", "tool_use_id": "c"}
CALL = {"role": "assistant", "content": [words("Now."), {"type": "tool_use", "id": "c", "name": "f", "input": {}}]}
ANSWER = {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "Yes."}]}
HELLO = {"role": "user", "content": "hi"}
CASES = {
    "chat": (CHAT, last(sessions.chat())),
    "chat with a billing line": (CHAT, {"messages": [{"role": "system", "content": [words(BILLING), words("x")]}]}),
    "chat with an effort": (CHAT, {"messages": [HELLO], "reasoning_effort": "none"}),
    "responses": (RESPONSES, last(sessions.responses())),
    "responses of a text": (RESPONSES, {"input": "hi", "instructions": "x", "reasoning": {"effort": "low"}}),
    "responses with answers": (RESPONSES, {"input": [HELLO, ANSWER, ANSWER, HELLO]}),
    "responses with a summary": (
        RESPONSES,
        {"input": [HELLO, {"type": "reasoning", "id": "r", "summary": [{"type": "summary_text", "text": "hm"}]}]},
    ),
    "responses with a hosted tool": (
        RESPONSES,
        {"input": "hi", "tools": [{"type": "web_search"}, {"type": "function", "name": "f", "parameters": SCHEMA}]},
    ),
    "messages": (MESSAGES, last(sessions.messages())),
    "messages with reminders": (MESSAGES, last(sessions.messages(reminds=True))),
    "messages with a deferred tool": (MESSAGES, {"messages": [HELLO], "tools": [TOOL | {"defer_loading": True}]}),
    "messages with an untyped schema": (MESSAGES, {"messages": [HELLO], "tools": [TOOL | {"input_schema": {}}]}),
    "messages with text after results": (
        MESSAGES,
        {"messages": [HELLO, CALL, user(RESULT | {"content": [words("a"), words("b")]}, words("c"), words("d"))]},
    ),
    "messages without thinking": (MESSAGES, {"messages": [HELLO], "thinking": {"type": "disabled"}}),
}
RELEASE = release_in(msgspec.json.encode({"version": vllm.__version__}))
CASES |= {name: (RESPONSES, body) for name, body in tool_requests.accepted_by(RELEASE).items()}
if RELEASE >= (0, 36):
    CASES["messages with thinking between tools"] = (
        MESSAGES,
        {"messages": [HELLO], "thinking": {"type": "between_tools"}},
    )


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    return ModelConfig(str(save_model(tmp_path_factory.mktemp("vllm") / "model")), dtype="float32")


def dumped(tools):
    return [tool.model_dump() for tool in tools] if tools else None


def of_request(path, body, *, merges_system):
    """Convert a request as vLLM does. Returns its messages, its tools, and the object with the template's arguments."""
    if path == RESPONSES:
        request = ResponsesRequest.model_validate(body)
        messages = construct_input_messages(request_instructions=request.instructions, request_input=request.input)
        tools = request.template_tools() if RELEASE >= (0, 35) else request.tools
        return messages, construct_tool_dicts(tools, request.tool_choice), request

    if path == MESSAGES:
        given = AnthropicMessagesRequest.model_validate(body)
        request = AnthropicServingMessages.to_chat_completion_request(given, merge_inline_system=merges_system)
    else:
        request = ChatCompletionRequest.model_validate(body)
    return request.messages, dumped(request.tools), request


def chat_params(request):
    if inspect.signature(request.build_chat_params).parameters:
        return request.build_chat_params(None, "auto")

    # In vLLM 0.36, the renderer applies the server's defaults and the reasoning effort.
    renderer = SimpleNamespace(chat_template_config=None)
    return BaseRenderer.resolve_chat_params(renderer, request.build_chat_params())


def for_template(config, content_format, messages, tools, request):
    conversation, *_ = parse_chat_messages(messages, config, content_format)
    keywords = chat_params(request).chat_template_kwargs
    names = ("reasoning_effort", "enable_thinking", "add_generation_prompt", "continue_final_message")
    # JSON preserves the order of a tool's keys.
    return conversation, json.dumps(tools), [keywords.get(name) for name in names]


@pytest.mark.parametrize("content_format", ["string", "openai"])
@pytest.mark.parametrize("case", CASES)
def test_conversion_gives_the_chat_template_the_same_input_as_vllm(config, case, content_format):
    path, body = CASES[case]
    body = body | {"model": "m", "max_tokens": 1}
    plan = TokenPlan(path, msgspec.convert(body, Body), b"")
    if plan.depends_on_release:
        plan = plan.for_release(RELEASE)

    queries = [query for query in plan.queries() if query.path == TOKENIZE]
    assert len(queries) == 1 + ("reminders" in case)

    for merges_system, query in zip((False, True), queries, strict=False):
        ours = TokenizeChatRequest.model_validate_json(query.body)
        theirs = of_request(path, copy.deepcopy(body), merges_system=merges_system)
        expected = for_template(config, content_format, *theirs)
        assert for_template(config, content_format, ours.messages, dumped(ours.tools), ours) == expected
