"""Hollow models with full caches on the GPU and in the agent, under aborts, preemptions, a killed agent and sleep."""

import contextlib
import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError

import pytest

import kvmesh
from tests.cuda.hosts import prompt
from tests.support.waiting import wait_until

CLIENTS = 6
CASES = {"llama": (66, "128MiB"), "gpt_oss": (140, "48MiB"), "qwen3_5_text": (22, "192MiB")}
"""By model type: the GPU's blocks, which hold about two conversations, and the agent's memory."""


def converse(engine, seed):
    """Three turns. The client leaves a first attempt at one of them."""
    rng = random.Random(seed)
    tokens = prompt(seed % 2, 1000) + prompt(seed, rng.randint(300, 1300))
    for turn in range(3):
        if turn == seed % 3:
            with contextlib.suppress(TimeoutError):
                body = {"prompt": tokens, "max_tokens": 200, "ignore_eos": True}
                engine.post("/v1/completions", body, timeout_s=rng.uniform(0.05, 1)).close()

        answer = engine.ask(tokens, rng.randint(1, 8))
        assert answer.finish == "length"
        tokens += answer.tokens + prompt(rng.random(), rng.randint(1, 700))


@contextlib.contextmanager
def traffic(engine, first_seed):
    """Conversations that are loading when the block begins, and go on until it ends. All requests must succeed."""
    loads = engine.metric("vllm:kvmesh_loads_total")
    has_ended = threading.Event()

    def run_client(seed):
        for next_seed in itertools.count(seed, 101):
            converse(engine, next_seed)
            if has_ended.is_set():
                return

    with ThreadPoolExecutor(CLIENTS) as threads:
        results = [threads.submit(run_client, first_seed + client) for client in range(CLIENTS)]
        try:
            wait_until(lambda: engine.metric("vllm:kvmesh_loads_total") > loads, 120, "a load begins", every_s=0.1)
            yield
        finally:
            has_ended.set()

    for result in results:
        result.result()


@pytest.mark.parametrize("model_type", CASES)
def test_no_request_fails_and_no_byte_is_wrong(hosts, model_type):
    blocks, memory = CASES[model_type]
    agent = hosts.agent("a", memory=memory)
    flags = ("--num-gpu-blocks-override", blocks, "--max-model-len", "4096", "--enable-sleep-mode")
    engine = hosts.hollow(agent, model_type, *flags, SOFTCUDA_LAG_MS="20")
    hosts.wait_ready()

    with traffic(engine, 10):
        agent.kill()
        agent = hosts.agent("a", memory=memory)

    engine.ask(prompt(5, 3000), 1)  # its saves are still running
    engine.post("/sleep?level=1").close()
    engine.post("/wake_up").close()

    with traffic(engine, 20):
        preemptions = engine.metric("vllm:num_preemptions_total")

        def preempt_all():
            try:
                engine.post("/reset_prefix_cache?reset_running_requests=true").close()
            except HTTPError as refusal:  # vLLM refuses the reset while a load holds blocks
                refusal.close()
            return engine.metric("vllm:num_preemptions_total") >= preemptions + 3

        wait_until(preempt_all, 120, "running requests are preempted", every_s=1)

    [counts] = engine.probe("counts")
    assert counts["compared"] > counts["wrong"] == 0
    with kvmesh.connect(agent.socket) as mesh:
        assert mesh.stats()["store"]["evicted"], "the agent was full"


def test_requests_that_outgrow_the_cache_are_preempted_and_resume_with_right_bytes(hosts):
    flags = ("--num-gpu-blocks-override", "135", "--block-size", "16", "--max-model-len", "2048")
    engine = hosts.hollow(hosts.agent("a"), "llama", *flags, SOFTCUDA_LAG_MS="20")
    hosts.wait_ready()

    with ThreadPoolExecutor(8) as threads:  # four prompts fit, but not their responses
        answers = list(threads.map(lambda seed: engine.ask(prompt(seed, 512), 60), range(8)))

    assert {len(answer.tokens) for answer in answers} == {60}
    assert engine.metric("vllm:num_preemptions_total") >= 2
    assert engine.metric("vllm:kvmesh_loads_total"), "no prompt repeats, so a preempted request has loaded"
    [counts] = engine.probe("counts")
    assert counts["compared"] > counts["wrong"] == 0
