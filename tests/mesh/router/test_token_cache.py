"""Routing by the tokens of earlier prompts, without a wait for a tokenizer."""

import asyncio
import json
import random

import aiohttp
import pytest

from kvmesh.router import prompt_reader, token_cache
from kvmesh.router.engine import Engine
from kvmesh.router.prompt_reader import PromptReader
from kvmesh.router.token_cache import BLOCK_BYTES, TokenCache
from tests.support.engine import StubEngine, tokens_of

CHAT = "/v1/chat/completions"


def words(chars, seed=0):
    return "".join(random.Random(seed).choices("abcdefgh ", k=chars))


def chat(*lengths, **more):
    messages = [{"role": "user", "content": words(chars, seed)} for seed, chars in enumerate(lengths)]
    return {"model": "m", "messages": messages} | more


def read(*documents, path=CHAT, keys=None, is_exact=False):
    """Each request, and whether the engine was asked before it could be routed."""

    async def ask():
        async with StubEngine() as stub, aiohttp.ClientSession() as session:
            reader, engine, results = PromptReader(session), Engine("a", stub.url), []
            for number, document in enumerate(documents):
                headers, asked = {"Authorization": keys[number] if keys else "x"}, len(stub.asked)
                body = json.dumps(document).encode()
                request = await reader.read(path, body, lambda _: engine, headers, is_exact=is_exact)
                results.append((request, len(stub.asked) > asked))
                await asyncio.gather(*reader._learning)
            return results

    return asyncio.run(ask())


def waited(*documents, **how):
    return [has_waited for _, has_waited in read(*documents, **how)]


def test_later_turns_are_routed_by_the_turn_before_without_a_wait():
    turns = [chat(*[6000] + [3000] * turn) for turn in range(5)]
    results = read(*turns)
    assert [has_waited for _, has_waited in results] == [True, False, False, False, False]
    for before, turn, (request, _) in zip(turns, turns[1:], results[1:], strict=False):
        known, whole = list(request.tokens), tokens_of(turn)
        assert known == whole[: len(known)]
        assert len(known) > len(tokens_of(before)) - 2 * BLOCK_BYTES
        assert len(known) + request.more_tokens == pytest.approx(len(whole), rel=0.02)


@pytest.mark.parametrize("form", ["chat", "completion", "thinking", "repetitive"])
def test_only_the_end_of_a_later_turn_is_tokenized(monkeypatch, form):
    turns, tokenized, learned = [chat(*[2000] * turn) for turn in range(1, 12)], [], []
    if form in ("completion", "repetitive"):
        text = words(22_000) if form == "completion" else "ab" * 11_000
        turns = [{"model": "m", "prompt": text[: 2000 * turn]} for turn in range(1, 12)]
    for turn in turns if form == "thinking" else ():
        turn["messages"][0]["content"] += "</think>"
    post, add = prompt_reader.TokenizerClient.post, TokenCache.add
    monkeypatch.setattr(prompt_reader, "LEARN_DELAY_S", 0)
    monkeypatch.setattr(prompt_reader.TokenizerClient, "post", lambda *args: tokenized.append(args[2]) or post(*args))
    monkeypatch.setattr(TokenCache, "add", lambda *args: learned.append(args[3]) or add(*args))
    assert waited(*turns, path=CHAT if "messages" in turns[0] else "/v1/completions") == [True] + [False] * 10
    assert learned == [*map(tokens_of, turns)]
    assert (max(map(len, tokenized)) < 5000) == (form in ("chat", "completion"))


def test_completions_with_a_shared_prefix_do_not_wait():
    prompts = [{"model": "m", "prompt": words(6000) + words(300, seed)} for seed in (1, 2)]
    assert waited(*prompts, path="/v1/completions") == [True, False]


@pytest.mark.parametrize(
    "second",
    [
        chat(3000, 7000),
        chat(6000, model="other"),
        chat(6000, cache_salt="other"),
        chat(6000, tools=[{"type": "function", "function": {"name": "f"}}]),
        chat(6000, chat_template_kwargs={"enable_thinking": False}),
    ],
    ids=["mostly new", "model", "salt", "tools", "template"],
)
def test_token_cache_misses_if_tokens_may_differ(second):
    assert waited(chat(6000), second) == [True, True]


def test_clients_with_different_keys_share_nothing():
    assert waited(*[chat(6000)] * 3, keys="aba") == [True, True, False]


def test_short_prompts_and_disaggregated_ones_are_tokenized():
    assert waited(chat(500), chat(500)) == waited(chat(6000), chat(6000), is_exact=True) == [True, True]


def test_close_ends_the_requests_that_no_client_waits_for(monkeypatch):
    monkeypatch.setattr(prompt_reader, "LEARN_DELAY_S", 1000.0)

    async def ask():
        async with StubEngine() as stub, aiohttp.ClientSession() as session:
            reader = PromptReader(session)
            for document in (chat(6000), chat(6000, 3000)):
                await reader.read(CHAT, json.dumps(document).encode(), lambda _: Engine("a", stub.url))
            (task,) = reader._learning
            await reader.close()
            assert task.cancelled()

    asyncio.run(ask())


def test_the_least_recently_used_prompt_leaves(monkeypatch):
    monkeypatch.setattr(token_cache, "CACHE_BYTES_MAX", 50_000)
    cache, texts = TokenCache(), [words(5000, seed).encode() for seed in range(3)]
    for text in texts:
        cache.add(b"", text, list(text))
        assert cache.find(b"", texts[0]) is not None
    assert [cache.find(b"", text) is not None for text in texts] == [True, False, True]


def test_a_prefix_outlives_the_older_one_of_two_prompts_that_have_it(monkeypatch):
    monkeypatch.setattr(token_cache, "CACHE_BYTES_MAX", 30_000)
    cache, prefix = TokenCache(), words(5000).encode()
    for text in (prefix + b"x" * 600, prefix + b"y" * 600):
        cache.add(b"", text, list(text))
    assert bytes(cache.find(b"", prefix + b"x" * 600).tokens) == prefix[: 19 * BLOCK_BYTES]
