"""Two vLLM servers, each with its own agent, share their KV cache and give the same output as a standalone server."""

from __future__ import annotations

import json
import random
import threading
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.support.proxied_agents import beside
from tests.support.waiting import wait_until
from tests.vllm.conftest import Engines, ask_all
from tests.vllm.servers import Server

Prompts = Callable[[int], list[int]]


def settle(engines: Engines, server: Server) -> None:
    """Wait until the server has finished its saves, and no agent has an open lease."""
    wait_until(server.idle, 60, f"{server.name} is idle")
    for node in engines.proxied.nodes.values():
        node.wait_quiet(30)


def test_the_second_engine_loads_what_the_first_one_computed(engines: Engines, prompts: Prompts) -> None:
    prompt = prompts(1600)
    right = engines.plain.ask(prompt)
    first = engines.a.ask(prompt)
    wait_until(lambda: engines.proxied.nodes["a"].stats("store", "chunks") >= 6, 60, "a has saved it")
    before = engines.b.metric("vllm:external_prefix_cache_hits_total")
    second, third = engines.b.ask(prompt), engines.b.ask(prompt)

    assert first.tokens == second.tokens == third.tokens == right.tokens
    assert len(right.tokens) == 48
    assert (first.cached, second.cached, third.cached) == (0, 1536, 1536)
    # The third one came from the engine's own prefix cache: nothing more was loaded.
    assert engines.b.metric("vllm:external_prefix_cache_hits_total") - before == 1536
    assert engines.b.metric("vllm:kvmesh_fetched_bytes_total") >= 1536 * 46_080


def test_agent_death_during_load_only_delays_request(engines: Engines, prompts: Prompts) -> None:
    prompt, proxied = prompts(1600), engines.proxied
    right = engines.plain.ask(prompt)
    engines.a.ask(prompt, max_tokens=1)
    settle(engines, engines.a)
    link = proxied.proxies["a"].down
    before = link.bytes
    link.bytes_per_s = 10_000_000
    try:
        with beside(engines.b.ask, prompt) as answer:
            wait_until(lambda: link.bytes > before + 15_000_000, 60, "b has some of it")
            proxied.nodes["a"].process.kill()
            assert answer.result().tokens == right.tokens
            assert answer.result().finish == "length"
    finally:
        link.bytes_per_s = None
    # Engine a keeps serving without its agent, and reconnects to the restarted one.
    other = prompts(600)
    expected = engines.plain.ask(other, max_tokens=8).tokens
    assert engines.a.ask(other, max_tokens=8).tokens == expected
    proxied.start("a", memory="2GiB")
    proxied.wait_alive()

    def shares_again() -> bool:
        again = prompts(300)
        engines.a.ask(again, max_tokens=1)
        return bool(proxied.nodes["a"].stats("store", "chunks"))

    wait_until(shares_again, 60, "engine a saves to its new agent")


def test_concurrent_requests_match_sequential_outputs(engines: Engines, prompts: Prompts) -> None:
    rng = random.Random(7)
    heads = [prompts(900) for _ in range(3)]
    asked = [heads[n % 3][: rng.choice((256, 512, 700, 900))] + prompts(rng.randrange(20, 300)) for n in range(16)]
    right = [answer.tokens for answer in ask_all(engines.plain, asked, 16)]
    assert [answer.tokens for answer in ask_all(engines.a, asked, 16)] == right
    settle(engines, engines.a)
    before = engines.b.metric("vllm:external_prefix_cache_hits_total")
    assert [answer.tokens for answer in ask_all(engines.b, asked, 16)] == right
    assert engines.b.metric("vllm:external_prefix_cache_hits_total") - before >= 3 * 512


def test_cache_salt_isolates_cached_prefixes_between_tenants(engines: Engines, prompts: Prompts) -> None:
    prompt = prompts(600)
    engines.a.ask(prompt, max_tokens=1, cache_salt="green")
    settle(engines, engines.a)
    assert engines.b.ask(prompt, max_tokens=1).cached == 0
    assert engines.b.ask(prompt, max_tokens=1, cache_salt="blue").cached == 0
    assert engines.b.ask(prompt, max_tokens=1, cache_salt="green").cached == 512


def test_controller_select_endpoint_returns_the_engine_that_cached_the_prompt(
    engines: Engines, prompts: Prompts, model: str
) -> None:
    prompt = prompts(513)  # with more to prefill, an engine that happened to get more CPU time could win
    engines.b.ask(prompt, max_tokens=1, cache_salt="green")
    settle(engines, engines.b)
    cluster, join = engines.proxied.cluster, engines.proxied.nodes["a"].process.gossip_address
    controller = cluster.controller("router", join=[join], flags=["--http-port", "0"])

    def post(path: str, document: dict[str, Any]) -> Any:
        url = f"http://{controller.ready['http_address']}{path}"
        with urllib.request.urlopen(urllib.request.Request(url, json.dumps(document).encode()), timeout=10) as answer:
            return json.load(answer)

    def found(**salt: str) -> tuple[int, int]:
        answer = post("/select", {"model_name": model, "token_ids": prompt, **salt})
        return answer["worker_id"], answer["overlap"]["longest_matched"]

    for number, name in enumerate("ab"):
        post("/workers", {"worker_id": number, "model_name": model, "endpoint": f"http://{name}:8000"})
    wait_until(lambda: found(cache_salt="green") == (1, 512), 20, "the holder is chosen")
    assert found()[1] == 0
    controller.stop()


def test_parallel_samples_of_one_prompt_share_one_load(engines: Engines, prompts: Prompts) -> None:
    prompt = prompts(600)
    right = engines.plain.ask(prompt, max_tokens=8).tokens
    engines.a.ask(prompt, max_tokens=1)
    settle(engines, engines.a)
    before = engines.b.metric("vllm:kvmesh_loads_total")
    # Greedy answers are equal; each is a request of its own to the engine, and one load serves them.
    answers = engines.b.ask(prompt, max_tokens=8, n=3, temperature=1, top_k=1).tokens
    assert sorted(answers) == sorted(right * 3)
    assert engines.b.metric("vllm:kvmesh_loads_total") - before == 1


def test_aborted_requests_leak_nothing(engines: Engines, prompts: Prompts) -> None:
    rng = random.Random(11)

    def loads() -> float:
        return engines.b.metric("vllm:kvmesh_loads_total")

    def give_up(prompt: list[int]) -> None:
        done = threading.Event()
        document = {"prompt": prompt, "max_tokens": 64, "ignore_eos": True, "stream": True}
        response = engines.b.post("/v1/completions", document)
        done.wait(rng.random() * 0.3)
        response.close()  # vLLM aborts a request whose client disconnects

    before = loads()
    for _ in range(5):  # a busy engine has computed some of them before it could load them
        known = [prompts(800) for _ in range(8)]
        ask_all(engines.a, known, 1)
        settle(engines, engines.a)
        asked = [rng.choice(known)[: rng.randrange(260, 800)] + prompts(rng.randrange(300)) for _ in range(200)]
        with ThreadPoolExecutor(12) as pool:
            list(pool.map(give_up, asked))
        if loads() - before >= 8:
            break
    assert loads() - before >= 8
    settle(engines, engines.b)
    assert engines.b.ask(known[0], max_tokens=16).tokens == engines.plain.ask(known[0], max_tokens=16).tokens
