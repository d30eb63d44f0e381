"""Starts a real SGLang server, an agent and a router for each deployment mode. Run by ``make test-newest-sglang``."""

import json
import random
import urllib.error
import urllib.request
from importlib.metadata import version

import pytest
from transformers import LlamaForCausalLM, Qwen3ForCausalLM

from kvmesh.keys.prompts import prompt_chain
from kvmesh.protocol.queries.views import LoadQuery
from tests.sglang.purges import check_engine_follows_purge
from tests.sglang.servers import SGLang, save_model, text, words
from tests.support.ports import free_port
from tests.support.proxied_agents import ProxiedAgents
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.timeout(900),
    pytest.mark.skipif(version("sglang").startswith("0."), reason="it needs SGLang 1.0: make test-newest-sglang"),
]

FLAGS = {
    "tp": ["--tp-size", 2],
    "pp": ["--pp-size", 2],
    "dp_attention": ["--tp-size", 2, "--attn-dp-size", 2],
    "buffer_only": ["--hicache-host-memory-mode", "buffer_only"],
    "rust": [],
}


@pytest.fixture(autouse=True)
def _nothing_leaks():
    """Disable the leak check: agents open connections through the proxies at any time."""


def post(url, **body):
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=120) as response:
        return response.headers, json.load(response)


def is_loaded_with_an_equal_answer(server, mesh):
    prompt = text(400)
    first = server.ask(prompt, 4)

    def is_saved():
        return "m" in (spaces := mesh.models()) and mesh.lookup(*prompt_chain(spaces["m"], prompt)).chunks == 6

    try:
        wait_until(is_saved, 5, "it is saved")
    except AssertionError:
        return False

    server.flush()
    second = server.ask(prompt, 4)
    assert first.tokens == second.tokens
    assert second.logprobs == pytest.approx(first.logprobs, abs=1e-3)
    return second.cached == 384


def second_turns(router, send):
    """Run eight conversations of two turns. Returns each turn's headers, and the second turn's cache hit details."""
    prompts = [words(400) for _ in range(8)]
    firsts = {prompt: send(router, prompt)[0] for prompt in prompts}
    return [(firsts[prompt], *send(router, f"{prompt} {words(20)}")) for prompt in random.sample(prompts, 8)]


def reported(mesh, field):
    """The values of a field in the reports of an agent's engines."""
    return {relayed["report"].get(field) for relayed in mesh._ask(LoadQuery())["reports"]}


def complete(router, prompt):
    body = {"model": "m", "prompt": prompt, "max_tokens": 1, "return_cached_tokens_details": True}
    headers, answer = post(f"{router}/v1/completions", **body)
    return headers, (answer.get("sglext") or {}).get("cached_tokens_details") or {}


def serves(router):
    try:
        return bool(complete(router, "w1"))
    except urllib.error.HTTPError as error:
        error.close()
        return False


def generate(router, prompt):
    headers, answer = post(f"{router}/generate", text=prompt, sampling_params={"max_new_tokens": 1})
    return headers, answer["meta_info"].get("cached_tokens_details") or {}


@pytest.mark.parametrize("case", FLAGS)
def test_cache_loading_and_routing_work_in_each_deployment_mode(case, tmp_path, monkeypatch):
    monkeypatch.setenv("SGLANG_CPU_OMP_THREADS_BIND", "0|1")
    monkeypatch.setenv("SGLANG_RUST_SERVER", str(int(case == "rust")))
    has_ranks = case == "dp_attention"
    flags = FLAGS[case] + ["--dist-init-addr", f"127.0.0.1:{free_port()}"] * has_ranks
    model = save_model(tmp_path / "model", 0, Qwen3ForCausalLM if has_ranks else LlamaForCausalLM)

    with ProxiedAgents(tmp_path) as proxied:
        [agent] = proxied.agents("a", memory="256MiB")
        router = proxied.cluster.router("r", join=[agent.process.gossip_address], flags=["--port", "0"])
        server = SGLang(case, tmp_path, model, agent.process.socket, flags)
        try:
            server.wait_ready()
            # SGLang's first lookup compiles its hash function.
            wait_until(lambda: is_loaded_with_an_equal_answer(server, agent.mesh), 240, "a prompt is loaded")
            wait_until(lambda: serves(f"http://{router.ready['proxy_address']}"), 60, "the router has found it up")

            for send in (complete, generate):
                turns = second_turns(f"http://{router.ready['proxy_address']}", send)
                assert all("chunks cached" in second["x-kvmesh-reason"] for _, second, _ in turns)
                if has_ranks:
                    same = sum(first["x-kvmesh-rank"] == second["x-kvmesh-rank"] for first, second, _ in turns)
                    on_gpu = sum(details.get("device", 0) >= 384 for *_, details in turns)
                    print(f"{send.__name__}: {same} of 8 second turns keep their rank, and {on_gpu} hit its GPU cache")
                    assert min(same, on_gpu) >= 7

            ranks = 2 if case in ("tp", "pp") else 1
            check_engine_follows_purge(server, agent.mesh, ranks=ranks)

            if case != "rust":
                server.call("/pause_generation", mode="in_place")
                wait_until(lambda: reported(agent.mesh, "is_paused") == {True}, 10, "all ranks report the pause")
                server.call("/continue_generation")
            wait_until(lambda: reported(agent.mesh, "is_paused") == {False}, 10, "no rank reports a pause")
            assert reported(agent.mesh, "port") == {int(server.url.rpartition(":")[2])}
        finally:
            server.stop()
    assert "internal error" not in server.log
