"""Generates clients' requests and engines' streams for the router, and tells what a request means to an engine."""

from __future__ import annotations

import gzip
import json
from typing import Any, NamedTuple

from kvmesh.prompts import anthropic, body, conversation, responses
from kvmesh.prompts.body import CHAT
from kvmesh.prompts.breaks import parts

from .choices import Choices
from .values import changed_json, words_in

TAG_SEPARATOR = "-kvmesh-"
HANDOVER = "kvmesh_handover"
WORDS = [
    *words_in(anthropic, body, conversation, responses, parts),
    *("cache_salt", "n", "prompt", "stream", "echo", "extra_key", "lora_path", "sampling_params", "input_ids", "order"),
]

LONG_TEXT = "word " * 700
DOCUMENTS = [{"type": "text", "text": letter * 300, "order": "any"} for letter in "ab"]
TURNS = [
    {"role": "system", "content": "rules"},
    {"role": "user", "content": LONG_TEXT},
    {"role": "assistant", "content": "yes", "tool_calls": [{"id": "1", "function": {"name": "f", "arguments": "{}"}}]},
    {"role": "user", "content": [*DOCUMENTS, {"type": "image_url"}]},
]
ANTHROPIC_BLOCKS = [
    {"type": "thinking", "thinking": "t"},
    {"type": "tool_use", "id": "1", "name": "f", "input": {}},
    {"type": "tool_result", "content": [{"type": "text", "text": "r"}, {"type": "tool_reference", "name": "f"}]},
]
RESPONSES_ITEMS = [
    {"role": "user", "content": [{"type": "input_text", "text": LONG_TEXT}]},
    {"type": "reasoning", "summary": [{"text": "t"}]},
    {"type": "function_call", "name": "f", "call_id": "1", "arguments": "{}"},
    {"type": "tool_search_output", "tools": [{"type": "namespace", "name": "n", "tools": [{"type": "custom"}]}]},
]
TOOLS = [{"type": "function", "name": name, "function": {"name": name}, "input_schema": {}} for name in "gf"]
HINTS = {"kvmesh": {"label": "l"}, HANDOVER: {"tp": 1}}
REQUESTS = [
    (CHAT, {"messages": TURNS[:2], "stream": True}),
    (CHAT, {"messages": TURNS, "tools": TOOLS}),
    (CHAT, {"messages": TURNS[:3], "cache_salt": "s", "session_id": "s", "kv_transfer_params": HINTS}),
    ("/v1/completions", {"prompt": LONG_TEXT, "n": 2, "max_tokens": 5}),
    ("/v1/completions", {"prompt": list(range(600))}),
    ("/v1/completions", {"prompt": [[1, 2, 3], [1, 2, 4]]}),
    ("/v1/completions", {"prompt": [LONG_TEXT, "b"]}),
    ("/v1/messages", {"system": "s", "tools": TOOLS, "messages": [{"role": "user", "content": ANTHROPIC_BLOCKS}]}),
    ("/v1/responses", {"input": RESPONSES_ITEMS, "tools": TOOLS, "instructions": "i"}),
    ("/generate", {"text": LONG_TEXT, "sampling_params": {"n": 1}, "routing_key": "k"}),
    ("/v1/embeddings", {"input": ["a", "b"]}),
]
HEADERS = [
    {},
    {"X-Session-ID": "s"},
    {"X-Session-ID": f"s{TAG_SEPARATOR}"},
    {"Authorization": "Bearer k"},
    {"X-Title": "café"},
    {"X-Data-Parallel-Rank": "x"},
    {"Content-Encoding": "identity"},
]
FORM = b"--b\r\nContent-Disposition: form-data; name=\"model\"; filename*=utf-8''a\r\n\r\nm\r\n--b--\r\n"

EVENTS = [
    {"choices": [{"delta": {"role": "assistant", "content": ""}}]},
    {"choices": [{"delta": {"content": "word"}, "finish_reason": None}]},
    {"type": "response.created", "response": {"id": "resp_1"}},
    {"usage": {"completion_tokens": 3, "prompt_tokens_details": {"cached_tokens": 9}}, "choices": []},
    {"type": "message_delta", "delta": {"stop_reason": "end"}, "usage": {"output_tokens": 1, "input_tokens": 2}},
]
EVENT_WORDS = ["choices", "delta", "content", "usage", "type", "id", "response", "cached_tokens", "text"]


class Request(NamedTuple):
    path: str
    headers: dict[str, str]
    body: bytes
    """As it is sent, which may be compressed."""
    plain_body: bytes


def any_request(choices: Choices) -> Request:
    path, fields = choices.of(REQUESTS)
    document = {"model": "m", **fields}
    for _ in range(choices.below(4)):
        document = changed_json(choices, document, WORDS)

    headers = {"Content-Type": "application/json", **choices.of(HEADERS)}
    data = json.dumps(document, ensure_ascii=choices.one_in(2)).encode()
    match choices.of(("as it is",) * 8 + ("damaged", "form", "gzip", "nested")):
        case "damaged":
            data = choices.damaged(data)
        case "form":
            headers["Content-Type"] = "multipart/form-data; boundary=b"
            data = choices.damaged(FORM)
        case "gzip":
            return Request(path, headers | {"Content-Encoding": "gzip"}, gzip.compress(data), data)
        case "nested":
            # Each is two levels: around the recursion limit of Python functions, and far beyond it.
            depth = choices.of((450, 450, 4000)) + choices.below(60)
            data = data.replace(choices.of((b'"yes"', b'"r"', b'"t"')), b'[{"content":' * depth + b"0" + b"}]" * depth)
    return Request(path, headers, data, data)


def any_stream(choices: Choices) -> bytes:
    def event() -> bytes:
        document = choices.of(EVENTS)
        if choices.one_in(3):
            document = changed_json(choices, document, EVENT_WORDS)
        return choices.maybe_damaged(b"data: %s\n\n" % json.dumps(document).encode(), 8)

    return b"".join(choices.some(event, fewest=1)) + b"data: [DONE]\n\n"


def is_json(data: bytes) -> bool:
    """Whether vLLM can parse `data`, which it does with Python's `json`."""
    try:
        json.loads(data)
    except ValueError:
        return False
    return True


def has_handover(data: bytes) -> bool:
    match is_json(data) and json.loads(data):
        case {"kv_transfer_params": dict(parameters)}:
            return HANDOVER in parameters
    return False


def meaning(data: bytes) -> Any:
    """A request's JSON without what the router may change: its tag, a handover, and the order of marked documents."""
    document = json.loads(data)
    if not isinstance(document, dict):
        return document

    for name in ("session_id", "routing_key"):
        if isinstance(document.get(name), str):
            document[name] = document[name].partition(TAG_SEPARATOR)[0]
    if isinstance(document.get("kv_transfer_params"), dict):
        document["kv_transfer_params"].pop(HANDOVER, None)

    for messages in (document.get("messages"), document.get("input")):
        for message in messages if isinstance(messages, list) else ():
            if isinstance(message, dict) and isinstance(message.get("content"), list):
                message["content"] = sorted(map(_unmarked, message["content"]))
    return document


def _unmarked(part: Any) -> str:
    if isinstance(part, dict):
        part = {name: value for name, value in part.items() if name != "order"}
    return json.dumps(part, sort_keys=True)
