"""Prefill/decode disaggregation with real vLLM servers: one prefills and hands the KV cache over to the other."""

import copy
import dataclasses
import functools
import json
import os
import random
import subprocess
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from tests.support.http_errors import ignoring_failure
from tests.support.ports import free_port
from tests.support.proxied_agents import ProxiedAgents
from tests.support.waiting import wait_until
from tests.vllm import hybrid_models
from tests.vllm.hybrid_servers import CASES, FLAGS, Case, Hybrids, answer_of
from tests.vllm.reference import Reference
from tests.vllm.servers import PYTHON, Servers

TO_PREFILL = {"do_remote_decode": True, "do_remote_prefill": False, "remote_engine_id": None, "remote_block_ids": None}
BLOCK = 32
PROMPTS = random.Random()
BATCH_INVARIANT = ("--worker-extension-cls", "tests.vllm.batch_invariant.Extension")
KINDS = {
    "llama": Case(lambda: hybrid_models.llama(2), torch.float32, 256, 1e-4, ("--block-size", str(BLOCK))),
    "gpt_oss": dataclasses.replace(CASES["gpt_oss"], chunk_tokens=256),
    "qwen3_next": dataclasses.replace(CASES["qwen3_next"], flags=(*CASES["qwen3_next"].flags, *BATCH_INVARIANT)),
}


@pytest.fixture(scope="module", params=list(KINDS))
def deployment(request, tmp_path_factory):
    """The servers, of which `a` prefills and `b` decodes, and their router as a `Server`."""
    case, folder = KINDS[request.param], tmp_path_factory.mktemp(request.param)
    torch.manual_seed(0)
    model = hybrid_models.save(case.make(), folder / "model", case.dtype)
    flags = (*FLAGS, "--dtype", str(case.dtype).removeprefix("torch."), "--served-model-name", "m", *case.flags)
    with ProxiedAgents(folder) as proxied, Servers(folder, model) as servers:
        a, b = (agent.process.socket for agent in proxied.agents("ab", memory="512MiB"))
        extra = {"chunk_tokens": case.chunk_tokens, "tails": True}
        start = functools.partial(servers.start, flags=flags, extra=extra, wait=False)

        def with_role(name, socket, role):
            port = free_port()
            own = extra | {"role": role, "engine_url": f"http://127.0.0.1:{port}"}
            return start(name, socket, port=port, extra=own)

        keeps_states = ("--prefix-cache-retention-interval", str(case.chunk_tokens)) * bool(case.states)
        plain_flags = (*flags, *keeps_states)
        plain = Reference(lambda: start("plain", None, flags=plain_flags), folder, plain_flags)
        started = [with_role("a", a, "prefill"), with_role("b", b, "decode"), plain]
        for server in started:
            server.wait_ready()
        hybrids = Hybrids(case, proxied, start, flags, *started)
        for server in started[:2]:
            wait_until(lambda server=server: prefill(server, probe()), 60, "it has read its weights")
        process = proxied.cluster.router("r", join=[proxied.nodes["b"].process.gossip_address], flags=["--port", "0"])
        routed = copy.copy(hybrids.b)
        routed.url = f"http://{process.ready['proxy_address']}"
        wait_until(lambda: prefill_node(routed, probe()) == "a", 60, "it disaggregates")
        yield hybrids, routed


@pytest.fixture
def pair(deployment):
    return deployment[0]


@pytest.fixture
def router(deployment):
    return deployment[1]


def is_llama(pair):
    return pair.case is KINDS["llama"]


def prompt_count(pair):
    return 100 if is_llama(pair) else 12


def prefill_node(router, prompt):
    with ignoring_failure(), router.post("/v1/completions", {"prompt": prompt, "max_tokens": 2}) as response:
        return response.headers.get("x-kvmesh-prefill-node", "")
    return None


@pytest.fixture(autouse=True)
def _same_prompts_in_each_run(rng):
    """Seed the prompts, so that the reference server's responses can be cached."""
    PROMPTS.seed(rng.random())


def text(source=PROMPTS):
    return source.choices(range(1000), k=source.randint(770, 1000))


def probe():
    """A prompt for polling. The number of polls varies, and must not change a test's other prompts."""
    return text(random.Random())


def prefill(server, prompt):
    body = {"prompt": prompt, "max_tokens": 1, "kv_transfer_params": TO_PREFILL}
    with server.post("/v1/completions", body) as response:
        return json.load(response).get("kv_transfer_params")


def decode(server, prompt, params):
    """Without the prefiller's count of cached tokens, `cached` is the decoder's own."""
    params = {name: value for name, value in params.items() if name != "remote_prefill_cached_tokens"}
    return server.ask(prompt, 4, logprobs=1, return_tokens_as_token_ids=True, kv_transfer_params=params)


def loadable(pair, prompt):
    """The number of prompt tokens that a decoder can load: all but the last block."""
    block = pair.case.chunk_tokens if pair.case.states else BLOCK
    return (len(prompt) - 1) // block * block


def check(pair, prompt, answer, cached=None):
    cached = loadable(pair, prompt) if cached is None else cached
    assert answer.cached == cached
    pair.check(answer, pair.right(prompt, 4))


def loaded_by_decoder(pair, requests):
    """For each of the decoder's last requests: its prompt tokens, and how many of them were cached."""
    rows = [row["prompt_tokens"] for row in pair.proxied.nodes["b"].mesh.last_gets(requests)["gets"]]
    return sorted((sum(row.values()), sum(row.values()) - row["computed"]) for row in rows)


def check_some(pair, prompts, answers, cached=None):
    step = 5 if len(prompts) > 20 else 2
    for prompt, answer in zip(prompts[::step], answers[::step], strict=True):
        check(pair, prompt, answer, cached)


def test_decoder_loads_the_kv_cache_of_sequential_and_concurrent_handovers(pair):
    prompts = [text() for _ in range(prompt_count(pair))]

    def hand_over(prompt):
        return decode(pair.b, prompt, prefill(pair.a, prompt))

    with ThreadPoolExecutor(8) as pool:
        answers = [*map(hand_over, prompts[::2]), *pool.map(hand_over, prompts[1::2])]
    assert [answer.cached for answer in answers] == [loadable(pair, sent) for sent in (*prompts[::2], *prompts[1::2])]
    check_some(pair, [*prompts[::2], *prompts[1::2]], answers)
    pair.empty(pair.a)  # vLLM refuses this while any block is held


def test_handover_works_behind_kvmesh_router(pair, router):
    def counted():
        return [pair.proxied.nodes[name].stats("gets", "requests") for name in "ab"]

    at_a, at_b = counted()
    prompts = [text() for _ in range(prompt_count(pair))]
    half, ask = len(prompts) // 2, functools.partial(answer_of, router, max_tokens=4)
    with ThreadPoolExecutor(3 if pair.case.states else 32) as pool:  # on a CPU, such a model prefills for seconds
        answers = [*map(ask, prompts[:half]), *pool.map(ask, prompts[half:])]
    assert [answer.cached for answer in answers] == [0] * len(prompts)
    handed_over = sorted((len(prompt), loadable(pair, prompt)) for prompt in prompts)
    wait_until(lambda: loaded_by_decoder(pair, len(prompts)) == handed_over, 10, "the decoder has loaded all")
    wait_until(lambda: counted() == [at_a + len(prompts), at_b], 10, "only the prefiller has counted the prompts")
    check_some(pair, prompts, answers, 0)
    pair.empty(pair.a)
    assert prefill_node(router, prompts[0] + text()[:100]) == "", "a cached prompt skips the prefiller"


def test_prefiller_loads_the_decoders_kv_cache_on_the_next_turn(pair, router):
    prompt = text()
    turn = [*prompt, *answer_of(router, prompt, 400).tokens]
    if pair.case.states:  # decoding rounds a state differently from a prefill, so `plain` must decode it, too
        assert answer_of(pair.plain, prompt, 400).tokens == turn[len(prompt) :]
    pair.empty(pair.b)
    pair.empty(pair.a)
    a, b = pair.proxied.nodes["a"].mesh, pair.proxied.nodes["b"].mesh
    wait_until(lambda: a.map()["entries"] == b.map()["entries"], 10, "the map has the decoder's chunks")
    assert pair.ask(pair.a, [*turn, 1, 2], 4).cached == loadable(pair, turn)


def test_handover_works_behind_vllm_router(pair, tmp_path):
    if not is_llama(pair) or subprocess.run([PYTHON, "-c", "import vllm_router_rs"], check=False).returncode:
        pytest.skip("it needs vllm-router, and runs once")
    port, hits = free_port(), "vllm:external_prefix_cache_hits_total"
    command = [PYTHON, "-m", "vllm_router.launch_router", "--vllm-pd-disaggregation", "--policy", "round_robin"]
    command += ["--prefill", pair.a.url, "--decode", pair.b.url, "--host", "127.0.0.1", "--port", str(port)]
    command += ["--prometheus-host", "127.0.0.1", "--prometheus-port", str(free_port())]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ask(prompt):
        body = {
            "model": "m",
            "prompt": prompt,
            "max_tokens": 4,
            "temperature": 0,
            "ignore_eos": True,
            "return_token_ids": True,
        }
        request = urllib.request.Request(
            f"http://127.0.0.1:{port}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        with ignoring_failure(), opener.open(request, timeout=120) as response:
            return json.load(response)["choices"][0]["token_ids"]
        return None

    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    with (
        (tmp_path / "router.log").open("w") as log,
        subprocess.Popen(command, stdout=log, stderr=log, env=environment) as router,
    ):
        try:
            wait_until(lambda: ask([1, 2, 3]), 60, "the router serves")
            before, prompts = pair.b.metric(hits), [text() for _ in range(100)]
            with ThreadPoolExecutor(8) as pool:
                answers = [*map(ask, prompts[:50]), *pool.map(ask, prompts[50:])]
        finally:
            router.kill()
    assert pair.b.metric(hits) - before == sum(loadable(pair, prompt) for prompt in prompts)
    assert answers[::10] == [answer_of(pair.plain, prompt, 4).tokens for prompt in prompts[::10]]


def test_handover_works_across_tensor_parallel_sizes(pair):
    if not is_llama(pair):
        pytest.skip("it runs once; recurrent states are not shared across sizes")
    flags = (*pair.flags, "--tensor-parallel-size", "2")
    two = pair.start("two", pair.proxied.nodes["b"].process.socket, flags=flags, wait=True)
    wait_until(lambda: prefill(two, probe()), 60, "it has read its weights")
    for prefiller, decoder in ((pair.a, two), (two, pair.a)):
        check(pair, prompt := text(), decode(decoder, prompt, prefill(prefiller, prompt)))
    two.stop()


def test_decoder_falls_back_to_local_prefill_on_forged_handover_parameters(pair):
    params = prefill(pair.a, text())
    chains = params["kvmesh_handover"]["chains"]
    for forged in (chains, [[tag, "127.0.0.1:9", 9] for tag, *_ in chains], [["other", "a", 9]]):
        answer = decode(pair.b, prompt := text(), {**params, "kvmesh_handover": {"tp": 1, "chains": forged}})
        check(pair, prompt, answer, 0)
    assert "other weights" in pair.b.log


@pytest.mark.parametrize("fault", ["pause", pytest.param("kill", marks=pytest.mark.changes_servers(1))])
def test_requests_succeed_when_the_prefillers_agent_fails(pair, fault):
    agent, prompt = pair.proxied.nodes["a"].process, text()
    params = wait_until(lambda: prefill(pair.a, prompt), 30, "it hands over")
    getattr(agent, fault)()
    try:
        check(pair, prompt, decode(pair.b, prompt, params), 0)
        prefill(pair.a, text())
        wait_until(lambda: json.load(pair.a.post("/reset_prefix_cache"))["success"], 20, "no block is held")
    finally:
        if fault == "pause":
            agent.resume()


@pytest.mark.parametrize(
    "victim",
    [
        pytest.param("agent", marks=pytest.mark.changes_servers(2)),
        pytest.param("engine", marks=pytest.mark.changes_servers(3)),
    ],
)
def test_requests_succeed_when_the_prefiller_is_killed_under_load(pair, router, victim):
    if not pair.proxied.nodes["a"].process.alive:
        pair.proxied.start("a", memory="512MiB")
    wait_until(lambda: prefill_node(router, probe()) == "a", 60, "it disaggregates again")
    is_killed = threading.Event()

    def ask_until_the_kill(prompt):
        answered = [(prompt, answer_of(router, prompt, 4))]
        while not is_killed.is_set():
            prompt = probe()
            answered.append((prompt, answer_of(router, prompt, 4)))
        return answered

    with ThreadPoolExecutor(24) as pool:
        clients = [pool.submit(ask_until_the_kill, text()) for _ in range(6 if pair.case.states else 24)]
        try:
            wait_until(lambda: pair.a.metric("vllm:num_requests_running"), 60, "it prefills")
            (pair.a if victim == "engine" else pair.proxied.nodes["a"].process).kill()
        finally:
            is_killed.set()

    # The seeded prompts come first, since the reference's cached responses depend on all earlier requests.
    by_client = [client.result() for client in clients]
    answered = [first for first, *_ in by_client] + [later for _, *others in by_client for later in others]
    for prompt, answer in answered:
        check(pair, prompt, answer, 0)
    assert any(loaded < loadable(pair, range(tokens)) for tokens, loaded in loaded_by_decoder(pair, len(answered)))
