"""The router extracts a request's model, cache salt and tokens, using an engine's endpoints to tokenize."""

from __future__ import annotations

import asyncio
import json
import logging
from typing import Any

import aiohttp
import pytest

from kvmesh.node.scoring.history import PromptHistories
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt import InferenceRequest
from kvmesh.router.engines.crashes import Crashes
from kvmesh.router.engines.learner import KeyLearner, ask_nobody
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.engines.self_check import SelfCheck
from kvmesh.router.prompt_reader import PromptReader
from kvmesh.router.requests.request_body import RequestBody
from tests.support.engine import StubEngine, occupy
from tests.support.ports import free_port

CHAT = "/v1/chat/completions"
HELLO = {"role": "user", "content": "hi"}


def read(
    *requests: tuple[str, Any], routes: tuple[str, ...] = ("/tokenize",)
) -> tuple[list[InferenceRequest], StubEngine]:
    """Read the requests in order. Returns the results and the engine that tokenized them."""

    async def ask() -> tuple[list[InferenceRequest], StubEngine]:
        async with StubEngine(routes=routes) as engine, aiohttp.ClientSession() as session:
            engines = EnginePool(session, [("gone", f"http://127.0.0.1:{free_port()}"), ("there", engine.url)])
            engines.loads = {"there": NodeLoad()}
            engines.all()[1].reports_keys = True
            occupy(engines.all()[1])  # so that the first engine is tried first

            histories = PromptHistories()
            learner = KeyLearner(engines, histories, SelfCheck(), ask_nobody)
            prompts = PromptReader(engines, histories, learner, Crashes(session))
            bodies = [(path, body if isinstance(body, bytes) else json.dumps(body).encode()) for path, body in requests]
            return [
                await prompts.read(path, RequestBody(body, body), {"Authorization": "Bearer x"})
                for path, body in bodies
            ], engine

    return asyncio.run(ask())


def text(request: InferenceRequest) -> str:
    assert request.tokens is not None
    return bytes(list(request.tokens)).decode()


def test_same_tools_with_different_system_prompt_do_not_reuse_cached_tokens() -> None:
    tools = [{"type": "function", "function": {"name": "f", "description": "long " * 2000}}]
    asked = [(CHAT, {"tools": tools, "messages": [{"role": "system", "content": name}, HELLO]}) for name in "ab"]
    assert text(read(*asked)[0][1]).startswith("<system>b")


def test_chat_messages_are_tokenized_with_the_engines_template() -> None:
    document = {"model": "m", "messages": [HELLO], "cache_salt": "s", "reasoning_effort": "none", "stream": True}
    (request,), engine = read((CHAT, document))
    assert (request.model, request.salt, text(request)) == ("m", "s", "<user>hi<assistant>")
    assert request.is_stream
    path, question, headers = engine.asked[-1]
    assert (path, headers["Authorization"]) == ("/tokenize", "Bearer x")
    assert question == {
        "model": "m",
        "messages": [HELLO],
        "chat_template_kwargs": {"reasoning_effort": "none", "enable_thinking": False},
    }


def test_whole_request_goes_to_the_render_endpoint_if_the_engine_has_one() -> None:
    (request,), engine = read((CHAT, {"messages": [HELLO], "max_tokens": 5}), routes=(f"{CHAT}/render",))
    assert text(request) == "<user>hi<assistant>"
    assert [(path, "max_tokens" in document) for path, document, _ in engine.asked] == [(f"{CHAT}/render", True)]


@pytest.mark.parametrize(
    ("prompt", "tokens"), [("ab", [97, 98]), (["ab", "c"], [97, 98]), ([5, 6], [5, 6]), ([[7], [8]], [7])]
)
def test_completion_prompts_are_tokenized(prompt: object, tokens: list[int]) -> None:
    (request,), engine = read(("/v1/completions", {"prompt": prompt}))
    assert list(request.tokens) == tokens
    assert bool(engine.asked) == (tokens == [97, 98])  # a prompt of token IDs needs no tokenizing


def test_responses_api_input_is_converted_to_chat_messages() -> None:
    tool = {"type": "function", "name": "f", "parameters": {}}
    document = {"instructions": "be brief", "input": "hi", "tools": [tool, {"type": "web_search"}]}
    (short, long), engine = read(("/v1/responses", document), ("/v1/responses", {"input": [HELLO, HELLO]}))
    assert text(short) == "<system>be brief<user>hi<assistant>"
    assert text(long) == "<user>hi<user>hi<assistant>"
    assert engine.asked[1][1]["tools"] == [
        {"type": "function", "function": {"name": "f", "description": None, "parameters": {}}}
    ]


def test_claude_code_request_is_converted_to_chat_messages() -> None:
    tool = {"name": "f", "description": "d", "input_schema": {"type": "object"}}
    system = [{"type": "text", "text": "x-anthropic-billing-header: 1"}, {"type": "text", "text": "be brief"}]
    turns = [HELLO, {"role": "assistant", "content": [{"type": "tool_use", "name": "f", "input": {}}]}, HELLO]
    (long, short), engine = read(
        ("/v1/messages", {"system": system, "messages": turns, "tools": [tool]}),
        ("/v1/messages", {"system": "be brief", "messages": [HELLO]}),
    )
    assert text(long) == "<system>be brief<user>hi<assistant><user>hi<assistant>"
    assert text(short) == "<system>be brief<user>hi<assistant>"
    function = {"name": "f", "description": "d", "parameters": {"type": "object"}}
    tools = [document["tools"] for path, document, _ in engine.asked if path == "/tokenize" and "tools" in document]
    assert tools == [[{"type": "function", "function": function}]]


def test_prompt_is_tokenized_only_up_to_first_image() -> None:
    image = {"role": "user", "content": [{"type": "text", "text": "?"}, {"type": "image_url", "image_url": {}}]}
    (request,), engine = read((CHAT, {"messages": [HELLO, image, HELLO]}), routes=("/tokenize", f"{CHAT}/render"))
    assert text(request) == "<user>hi"
    assert engine.paths() == ["/tokenize"]


IMAGE = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:" + "x" * 9999}}]}
ANSWER = {"role": "assistant", "content": "x" * 9999}


@pytest.mark.parametrize(
    ("path", "document", "known", "more"),
    [
        (CHAT, {"messages": [HELLO, IMAGE, HELLO]}, 8, 1000),
        (CHAT, {"messages": [IMAGE]}, 0, 1000),
        (CHAT, {"messages": [HELLO, IMAGE, ANSWER, IMAGE, IMAGE]}, 8, 2000),  # the first image counts as cached
        (CHAT, {"messages": [HELLO]}, 19, 0),
        ("/v1/responses", {"input": [HELLO, {"type": "computer_call", "input": "x" * 9999},
                                     {"type": "function_call_output", "output": "x" * 8000}]}, 8, 2000),
    ],
)  # fmt: skip
def test_token_count_of_untokenized_content_is_estimated(
    path: str, document: dict[str, Any], known: int, more: int
) -> None:
    (request,), _ = read((path, document))
    assert request.tokens is not None
    assert (len(request.tokens), request.more_tokens) == (known, pytest.approx(more, abs=20))


def test_missing_tokenizer_route_is_not_queried_for_each_request(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        requests, engine = read(*[(CHAT, {"model": "m", "messages": [HELLO]})] * 3, routes=())
    assert [(request.tokens, request.fallback) for request in requests] == [(None, "no_tokenizer")] * 3
    assert engine.paths() == [f"{CHAT}/render", "/tokenize"]
    assert [record.getMessage() for record in caplog.records if "is down" not in record.message] == [
        f"{engine.url} has no /tokenize endpoint: such requests are routed by load only"
    ]


@pytest.mark.parametrize(
    "body",
    [b"", b"\xff", b"[]", b"[" * 100_000, {"messages": "x"}, {"prompt": {}},
     {"previous_response_id": "r", "input": "x"}, {"input": [{"type": "item_reference"}]}],
)  # fmt: skip
def test_malformed_request_is_left_untokenized(body: object) -> None:
    (request,), _ = read((CHAT, body))
    assert request.tokens is None


def test_tokenizer_timeout_grows_with_prompt_size_and_is_logged_once(monkeypatch, caplog) -> None:
    handle = StubEngine._handle

    async def slowly(self, request):
        await asyncio.sleep(0.1)
        return await handle(self, request)

    monkeypatch.setattr(StubEngine, "_handle", slowly)
    monkeypatch.setattr("kvmesh.router.prompt_reader.ANSWER_TIMEOUT_S", 0.02)
    monkeypatch.setattr("kvmesh.prompts.tokenizer_client.BYTES_PER_S_MIN", 1e4)
    requests, _ = read(*[("/v1/completions", {"prompt": "x" * size}) for size in (1, 1, 100_000)])
    assert [request.fallback for request in requests] == ["tokenizer_timeout", "tokenizer_timeout", ""]
    assert caplog.text.count("did not tokenize a prompt in time") == 1


def test_responses_api_input_is_tokenized_up_to_an_unknown_item() -> None:
    document = {"input": [HELLO, {"type": "item_reference", "id": "f"}, HELLO]}
    (request,), _ = read(("/v1/responses", document))
    assert text(request) == "<user>hi"


def test_embeddings_request_is_not_tokenized() -> None:
    requests, engine = read(("/v1/embeddings", {"model": "m", "input": ["x"]}))
    assert (requests[0].tokens, requests[0].is_inference, requests[0].fallback, engine.asked) == (
        None,
        True,
        "no_text",
        [],
    )
