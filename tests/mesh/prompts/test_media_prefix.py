"""The tokens before a prompt's first image, with chat templates that refuse some conversations."""

import asyncio

import aiohttp
import msgspec
import pytest
from aiohttp import web

from kvmesh.prompts.body import CHAT, MESSAGES, RESPONSES, Body
from kvmesh.prompts.tokenizer_client import TokenizerClient
from kvmesh.prompts.tokenizing import FILLER_TOKENS_MAX, TokenPlan
from tests.support.engine import StubEngine

SYSTEM = "Describe it. " * 40
IMAGE = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:x"}}]}
REQUESTS = {
    CHAT: {"messages": [{"role": "system", "content": SYSTEM}, IMAGE]},
    MESSAGES: {
        "system": SYSTEM,
        "messages": [{"role": "user", "content": [{"type": "image", "source": {"type": "url", "url": "data:x"}}]}],
    },
    RESPONSES: {
        "instructions": SYSTEM,
        "input": [{"role": "user", "content": [{"type": "input_image", "image_url": "data:x"}]}],
    },
}


def needs_user_message(path, body):
    """Qwen3.5's rule (vllm-project/vllm issue 36432)."""
    if path == "/tokenize" and all(message["role"] != "user" for message in body["messages"]):
        return web.json_response({"error": {"message": "No user query found in messages."}}, status=400)
    return None


def refuses_with(status):
    return lambda *_: web.Response(status=status)


def tokenize(path, request, handler):
    async def ask():
        plan = TokenPlan(path, msgspec.convert(request, Body), msgspec.json.encode(request))
        async with StubEngine() as engine, aiohttp.ClientSession() as session:
            engine.handler = handler
            return await TokenizerClient(session, 20).tokens(engine.url, plan, {})

    return asyncio.run(ask())


@pytest.mark.parametrize("path", REQUESTS)
def test_system_prompt_before_an_image_gives_only_tokens_of_the_real_prompt(path):
    """A token of the filler could change the last chunk's key, which the router's self-check would count."""
    prompt = tokenize(path, REQUESTS[path], needs_user_message)

    assert f"<system>{SYSTEM}<user>".encode().startswith(bytes(prompt.token_ids))
    assert len(prompt.token_ids) >= len(f"<system>{SYSTEM}") - FILLER_TOKENS_MAX
    assert prompt.more_tokens > 0
    assert not prompt.is_whole


@pytest.mark.parametrize("path", REQUESTS)
def test_refused_prefix_counts_as_a_prompt_that_begins_with_its_image(path):
    image_alone = tokenize(CHAT, {"messages": [IMAGE]}, None)
    prompt = tokenize(path, REQUESTS[path], refuses_with(400))

    assert (prompt.token_ids, prompt.is_whole) == ([], False)
    assert prompt.more_tokens > image_alone.more_tokens


@pytest.mark.parametrize(
    ("request_", "status"),
    [(REQUESTS[CHAT], 401), (REQUESTS[CHAT], 500), ({"messages": [{"role": "user", "content": "hi"}]}, 400)],
)
def test_other_refusals_are_errors(request_, status):
    with pytest.raises(aiohttp.ClientResponseError):
        tokenize(CHAT, request_, refuses_with(status))
