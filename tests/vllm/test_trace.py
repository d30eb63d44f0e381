"""``kvmesh replay`` predicts, from the traces of two routers, the hit rate of real vLLM with a full cache."""

import json
import urllib.request
from random import Random

import pytest

import kvmesh
from kvmesh.client.controller_client import ControllerClient
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.vllm import scripted_model
from tests.vllm.servers import REQUEST_TIMEOUT_S, Servers

MEMORY = "12MiB"
"""49,000 tokens: about half of what the live conversations have, and four times vLLM's own cache."""
FLAGS = (
    "--served-model-name",
    "m",
    "--max-model-len",
    "12000",
    "--block-size",
    "128",
    "--num-gpu-blocks-override",
    "96",
)
CONVERSATIONS = 16
REQUESTS = 150


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """One engine for all cases. Each starts its own agent at the engine's socket."""
    folder = tmp_path_factory.mktemp("trace")
    with Cluster(folder) as cluster, Servers(folder, scripted_model.save_model(folder / "model")) as servers:
        agent = cluster.agent("a", memory=MEMORY)
        port = free_port()
        extra = {"engine_url": f"http://127.0.0.1:{port}", "tails": True}
        servers.start("a", agent.socket, port=port, flags=FLAGS, extra=extra)
        agent.kill()
        yield cluster


def wait_for_engine(router):
    with ControllerClient(router.address) as client:
        wait_until(
            lambda: [engine["state"] for engine in client.stats()["router"]["engines"]] == ["up"], 60, "it is up"
        )


def complete(router, prompt):
    body = {"model": "m", "prompt": prompt, "max_tokens": 8, "ignore_eos": True, "return_token_ids": True}
    url = f"http://{router.ready['proxy_address']}/v1/completions"
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=REQUEST_TIMEOUT_S) as response:
        return json.load(response)


def live_hit_rate(routers, rng):
    """Conversations with one system prompt take turns at random. A new one replaces each that ends."""
    system = list(rng.randbytes(600))
    histories = {}
    cached_tokens = prompt_tokens = 0

    for _ in range(REQUESTS):
        user = rng.randrange(CONVERSATIONS)
        history = histories.pop(user, None) or system + list(rng.randbytes(rng.randrange(2000, 5000)))
        prompt = history + list(rng.randbytes(rng.randrange(200, 900)))
        response = complete(rng.choice(routers), prompt)

        prompt_tokens += len(prompt)
        cached_tokens += (response["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)
        if len(prompt) < 8000:
            histories[user] = prompt + response["choices"][0]["token_ids"]
    return cached_tokens / prompt_tokens


@pytest.mark.parametrize("disk_write", [None, "asked", "all"])
def test_replay_of_recorded_traces_is_within_5_points_of_the_live_hit_rate(site, tmp_path, disk_write):
    disk = ["--disk", f"{tmp_path}:64MiB", "--disk-write", disk_write] if disk_write else []
    agent = site.agent("a", memory=MEMORY, flags=disk)
    traces = [str(tmp_path / f"{name}.jsonl") for name in "rs"]
    routers = [
        site.router(name, join=[agent.gossip_address], flags=["--port", "0", "--trace", trace])
        for name, trace in zip("rs", traces, strict=True)
    ]
    try:
        for router in routers:
            wait_for_engine(router)
        live = live_hit_rate(routers, Random(str(disk_write)))
        with kvmesh.connect(agent.socket) as mesh:
            assert mesh.stats()["store"]["evicted"] > 0
    finally:
        for router in routers:
            router.stop()
        agent.kill()

    engine = ["--nodes=1", "--prefill=1000000", "--output-token-ms=1"]
    sizes = [f"--memory={MEMORY}", "--disk=0,64MiB", f"--disk-write={disk_write or 'asked'}"]
    done = site.command("replay", *traces, *engine, *sizes, "--json")
    without_disk, with_disk = json.loads(done.stdout)["runs"]
    replayed = with_disk if disk_write else without_disk

    print(f"\ndisk {disk_write}: live {live:.1%}, replayed {replayed['hit_rate']:.1%}")
    assert (done.stderr, replayed["requests"]) == ("", REQUESTS)
    assert replayed["kv_bytes_per_token"] == 2 * scripted_model.WIDTH * 4
    assert with_disk["hit_rate"] - without_disk["hit_rate"] > 0.15
    assert replayed["hit_rate"] == pytest.approx(live, abs=0.05)
