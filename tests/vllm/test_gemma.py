"""Gemma, a real model with sliding-window layers: a cache hit needs their KV cache at the end of the prefix."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

import kvmesh
from kvmesh.keys import descriptions
from kvmesh.keys.heads import PAGES
from kvmesh.keys.namespace import TensorSpec
from tests.support.answers import assert_all_passed, check
from tests.support.cluster import Cluster
from tests.support.gemma import gemma
from tests.support.ports import free_port
from tests.support.proxied_agents import ProxiedAgents
from tests.support.waiting import wait_until
from tests.vllm.servers import PYTHON, Servers

FLAGS = ("--skip-tokenizer-init", "--max-num-batched-tokens", "1024", "--max-model-len", "4096")
TOKENS = 2600
BLOCKS = 2
"""The number of vLLM's blocks in a chunk of 256 tokens."""


def window_space(mesh: kvmesh.Mesh) -> kvmesh.Namespace | None:
    """The namespace of the sliding-window layers; None until it is in the agent's index."""
    for row in mesh.map()["namespaces"]:
        if "SlidingWindow" in row["layout"]:
            fields = {name: row[name] for name in (*descriptions.COMPARED, "model", "tenant")}
            head_bytes = row["bytes"] // row["chunks"] // row["layers"] // BLOCKS
            pages = TensorSpec("uint8", (1, row["layers"], BLOCKS, head_bytes))
            space = kvmesh.Namespace(**fields, tensors={PAGES: pages})
            assert space.id == row["id"]
            return space
    return None


def test_sliding_window_cache_loads_from_peer_and_affects_output(
    tmp_path: Path, prompts: Callable[[int], list[int]]
) -> None:
    with ProxiedAgents(tmp_path) as proxied, Servers(tmp_path, gemma(PYTHON)) as servers:
        nodes = proxied.agents("ab", memory="1GiB")
        start = functools.partial(servers.start, flags=FLAGS, extra={"deadline_s": 60}, wait=False)
        a, b = (start(node.name, node.process.socket) for node in nodes)
        for server in (a, b):
            server.wait_ready()
        prompt, mesh = prompts(TOKENS), nodes[1].mesh
        ask = functools.partial(b.ask, prompt, 16, logprobs=1, return_tokens_as_token_ids=True)
        computed = a.ask(prompt, 16, logprobs=1, return_tokens_as_token_ids=True)
        assert computed.cached == 0
        wait_until(a.idle, 60, "all is saved")
        windows = wait_until(lambda: window_space(mesh), 10, "b has heard of it")

        chain, zeros = windows.chain(prompt), torch.zeros(windows.tensors[PAGES].shape, dtype=torch.uint8)
        assert mesh.put(windows, dict.fromkeys(chain, zeros)).stored == len(chain)
        wrong = ask()
        assert wrong.cached == TOKENS // 256 * 256
        assert wrong.tokens != computed.tokens

        assert mesh.delete(chain) == len(chain)
        b.post("/reset_prefix_cache").close()
        right = ask()
        assert right.cached == TOKENS // 256 * 256
        assert right.tokens == computed.tokens
        assert right.logprobs == pytest.approx(computed.logprobs, abs=1e-4)


def test_doctor_passes_the_answers_of_healthy_replicas(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, Servers(tmp_path, gemma(PYTHON)) as servers:
        engines = []
        for name in "ab":
            port = free_port()
            seeds = [process.gossip_address for process in cluster.processes]
            agent = cluster.agent(name, memory="1GiB", join=seeds, flags=["--engine", f"http://127.0.0.1:{port}"])
            engines.append(servers.start(name, agent.socket, flags=("--max-model-len", "4096"), port=port, wait=False))

        for engine in engines:
            engine.wait_ready()
            wait_until(lambda engine=engine: "has read the weights" in engine.log, 60, "the engine shares")
        with kvmesh.connect(agent.socket) as mesh:
            wait_until(lambda: sum(len(model.engine_urls) for model in mesh.cluster_models()) == 2, 60, "both report")

        assert_all_passed(*check(cluster, agent))
