"""Tiny models with a real forward pass: a hit from a peer gives the log probabilities of a hit in vLLM's own cache."""

import json
import string
import urllib.request

import pytest
import torch
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from tokenizers.pre_tokenizers import Split
from transformers import PreTrainedTokenizerFast

from kvmesh.cli.launch.engines import engine_command
from tests.cuda.hosts import PHYSICAL_GPUS, prompt
from tests.support.http_errors import ignoring_failure
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.vllm import hybrid_models
from tests.vllm.servers import transfer_config

IS_EMULATED = not PHYSICAL_GPUS
PROMPT = prompt(0, 1025)


def tiny(make, folder):
    torch.manual_seed(0)
    model = hybrid_models.save(make(), folder / "model", torch.bfloat16)

    vocabulary = [*string.ascii_letters, *map(str, range(1024))][:1024]
    words = Tokenizer(WordLevel({word: number for number, word in enumerate(vocabulary)}, "0"))
    words.pre_tokenizer = Split("", "isolated")
    PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(model)
    return model


def readme_flags():
    """What the README's `kvmesh run` adds to vLLM's command."""
    return engine_command(["vllm", "serve"]).words("0.0.0.0")[2:]


def is_ready(router):
    with (
        ignoring_failure(),
        urllib.request.urlopen(f"http://{router.ready['proxy_address']}/v1/models") as got,
    ):
        return json.load(got)["data"]


def through(router, model):
    """Send `PROMPT`. Returns the node that has served it, its cached tokens, and the log probabilities."""
    body = {"model": str(model), "prompt": PROMPT, "max_tokens": 4, "temperature": 0, "ignore_eos": True}
    body |= {"logprobs": 0, "return_tokens_as_token_ids": True}
    url = f"http://{router.ready['proxy_address']}/v1/completions"
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})

    with urllib.request.urlopen(request, timeout=180) as response:
        completion = json.load(response)
    cached = (completion["usage"].get("prompt_tokens_details") or {}).get("cached_tokens", 0)
    return response.headers["X-Kvmesh-Node"], cached, completion["choices"][0]["logprobs"]["token_logprobs"]


def test_readme_commands_behind_the_router_give_equal_log_probabilities_after_a_peers_hit(hosts):
    model = tiny(hybrid_models.llama, hosts.folder)
    flags = readme_flags()
    if not IS_EMULATED:  # a GPU prefills this model faster than any fetch
        flags += ["--kv-transfer-config", json.dumps(transfer_config({"deadline_s": 30}))]

    engines = {}
    for name in ("node1", "node2"):
        port = free_port()
        agent = hosts.agent(name, "--engine", f"http://127.0.0.1:{port}")
        engines[name] = hosts.serve(agent, [model, *flags], is_emulated=IS_EMULATED, port=port)
    hosts.wait_ready()
    wait_until(lambda: all("has read the weights" in engine.log for engine in hosts.engines), 60, "both can share")
    for seed, engine in enumerate(hosts.engines, 1):
        engine.answer(prompt(seed, 1025))  # the first step begins to pin the agent's memory
    router = hosts.cluster.router("router", join=[agent.gossip_address], flags=["--port", "0"])
    wait_until(lambda: is_ready(router), 60, "the router has found the engines")

    first, cold_tokens, _ = through(router, model)
    own_hit = engines[first].answer(PROMPT)
    engines[first].stop()
    second, loaded_tokens, logprobs = through(router, model)

    assert second != first
    assert (cold_tokens, own_hit.cached, loaded_tokens) == (0, 1024, 1024)
    assert logprobs == own_hit.logprobs
    if IS_EMULATED:
        [counts] = engines[second].probe("counts")
        assert counts["replays"], "decoding has used CUDA graphs"


@pytest.mark.parametrize("case", ["sliding windows", "EAGLE-3"])
def test_peers_hit_equals_vllms_own_hit(hosts, case):
    flags = []
    if case == "sliding windows":
        model = tiny(hybrid_models.gemma3, hosts.folder)
    else:
        model = tiny(lambda: hybrid_models.llama(4), hosts.folder)
        draft = {"method": "eagle3", "model": str(hybrid_models.eagle3(model, hosts.folder / "draft"))}
        flags = ["--speculative-config", json.dumps(draft | {"num_speculative_tokens": 2})]
    writer, reader = (hosts.engine(hosts.agent(name), model, *flags, is_emulated=IS_EMULATED) for name in "ab")
    hosts.wait_ready()

    tokens = prompt(0, 1030)
    writer.answer(tokens)
    own_hit = writer.answer(tokens)
    loaded = reader.answer(tokens)

    assert loaded.cached == own_hit.cached > 0
    assert loaded.logprobs == own_hit.logprobs


def test_tensor_parallel_sizes_share_in_both_directions(hosts):
    model = tiny(hybrid_models.llama, hosts.folder)
    is_emulated = PHYSICAL_GPUS < 2  # gloo, which stands for NCCL there, cannot be captured in a graph
    for name, size in (("whole", 1), ("split", 2)):
        port = free_port()
        agent = hosts.agent(name, "--engine", f"http://127.0.0.1:{port}")
        flags = ("--enforce-eager", "-tp", size, "--max-model-len", "1200")
        hosts.engine(agent, model, *flags, is_emulated=is_emulated, port=port)
    hosts.wait_ready()
    whole, split = hosts.engines
    for engine in hosts.engines:
        engine.answer(prompt(9, 10), 1)

    ran = hosts.cluster.command("doctor", "--answers", "--json", "--agent", str(agent.socket), timeout_s=600)
    rows = json.loads(ran.stdout)["pairs"]
    assert {(row["reader"]["shards"], row["loaded_tokens"]) for row in rows} == {(1, 1024), (2, 1024)}, ran.stdout
    assert all(row["distance"] < row["sensitivity"] / 4 for row in rows), ran.stdout

    for seed, (writer, reader) in enumerate([(split, whole), (whole, split)]):
        computed = writer.answer(prompt(seed, 1025), 1)
        loaded = reader.answer(prompt(seed, 1025), 1)

        assert loaded.cached == 1024
        assert loaded.logprobs == pytest.approx(computed.logprobs, abs=0.1)  # the sizes round differently
