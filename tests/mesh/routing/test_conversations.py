"""Agents' conversations become the chat messages that an engine's template gets."""

import msgspec
import pytest

from kvmesh.routing.body import Body, to_tokenize, tokens_left_out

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


@pytest.mark.parametrize(
    "request_", [anthropic(), anthropic([{"type": "text", "text": "the file"}]), RESPONSES, {"messages": CHAT}]
)
def test_tool_calls_and_thinking_are_no_media(request_):
    body = msgspec.convert(request_, Body)
    question, has_media = to_tokenize(body)
    assert (question.messages, has_media, tokens_left_out(body, question)) == (CHAT, False, 0)


def test_an_image_in_a_tools_result_ends_what_is_tokenized():
    body = msgspec.convert(anthropic([{"type": "text", "text": "the file"}, IMAGE]), Body)
    question, has_media = to_tokenize(body)
    assert (question.messages, has_media, tokens_left_out(body, question) > 1000) == (CHAT[:4], True, True)


def test_blocks_without_a_system_prompt_are_recognized():
    question, _ = to_tokenize(msgspec.convert({"messages": anthropic()["messages"]}, Body))
    assert question.messages == CHAT[1:]
