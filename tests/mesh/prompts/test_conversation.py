"""Converting LLM agents' conversations into the chat messages that an engine's chat template receives."""

import msgspec
import pytest

from kvmesh.prompts.body import Body, path_of
from kvmesh.prompts.tokenizing import TOKENIZE, TokenPlan

CALL = {"id": "t1", "type": "function", "function": {"name": "read", "arguments": '{"path": "a.py"}'}}
CHAT = [
    {"role": "system", "content": "rules"},
    {"role": "user", "content": "fix it"},
    {"role": "assistant", "reasoning": "hm", "content": "Reading.", "tool_calls": [CALL]},
    {"role": "tool", "tool_call_id": "t1", "content": "the file"},
    {"role": "user", "content": "and the test?"},
]
IMAGE = {"type": "image", "source": {"type": "base64", "data": "AAAA"}}


def anthropic(result="the file"):
    answer = [
        {"type": "thinking", "thinking": "hm", "signature": "x"}, {"type": "redacted_thinking", "data": "x"},
        {"type": "text", "text": "Reading."},
        {"type": "tool_use", "id": "t1", "name": "read", "input": {"path": "a.py"}},
    ]  # fmt: skip
    back = [{"type": "tool_result", "tool_use_id": "t1", "content": result}, {"type": "text", "text": "and the test?"}]
    messages = [CHAT[1], {"role": "assistant", "content": answer}, {"role": "user", "content": back}]
    return {"system": [{"type": "text", "text": "rules", "cache_control": {}}], "messages": messages}


RESPONSES = {
    "instructions": "rules",
    "input": [
        CHAT[1],
        {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "hm"}]},
        {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "Reading."}]},
        {"type": "function_call", "call_id": "t1", **CALL["function"]},
        {"type": "function_call_output", "call_id": "t1", "output": "the file"},
        CHAT[4],
    ],
}


def tokenized(request, number=0):
    """The ``/tokenize`` request of the plan's query `number`, and how the plan reads the response."""
    body = msgspec.convert(request, Body)
    plan = TokenPlan(path_of(body), body, b"")
    query = [query for query in plan.queries() if query.path == TOKENIZE][number]
    return msgspec.json.decode(query.body), plan.read(query, b'{"tokens": [1]}')


@pytest.mark.parametrize(
    "request_", [anthropic(), anthropic([{"type": "text", "text": "the file"}]), RESPONSES, {"messages": CHAT}]
)
def test_tool_calls_and_thinking_blocks_are_tokenized_and_not_treated_as_media(request_):
    assert tokenized(request_) == ({"messages": CHAT}, ([1], 0, True))


def test_tokenization_stops_at_an_image_in_a_tool_result():
    query, tokens = tokenized(anthropic([{"type": "text", "text": "the file"}, IMAGE]))
    assert (query["messages"], tokens.is_whole, tokens.more_tokens > 1000) == (CHAT[:4], False, True)


def test_anthropic_request_without_system_prompt_is_recognized_by_its_blocks():
    assert tokenized({"messages": anthropic()["messages"]})[0]["messages"] == CHAT[1:]


def test_responses_api_input_text_parts_are_converted_to_chat_text_parts():
    query, _ = tokenized({"input": [{"role": "user", "content": [{"type": "input_text", "text": "hi"}]}]})
    assert query["messages"] == [{"role": "user", "content": [{"type": "text", "text": "hi"}]}]


def test_reasoning_content_field_is_passed_to_the_chat_template_as_reasoning():
    query, _ = tokenized({"messages": [{"role": "assistant", "reasoning_content": "hm"}]})
    assert query["messages"][0]["reasoning"] == "hm"


def test_namespaced_and_custom_tools_are_converted_to_function_tools():
    group = {"type": "namespace", "name": "fs", "tools": [{"type": "function", "name": "read"}]}
    query, _ = tokenized({"input": "hi", "tools": [group, {"type": "custom", "name": "patch"}, {"type": "web_search"}]})
    assert [tool["function"]["name"] for tool in query["tools"]] == ["fs__read", "patch"]


def test_mid_conversation_system_message_is_merged_only_if_the_template_rejects_it():
    request = {"system": "rules", "messages": [CHAT[1], {"role": "system", "content": ", reminder"}]}
    assert [message["content"] for message in tokenized(request)[0]["messages"]] == ["rules", "fix it", ", reminder"]
    assert [message["content"] for message in tokenized(request, 1)[0]["messages"]] == ["rules, reminder", "fix it"]
