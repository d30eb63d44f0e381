"""KV cache reuse for RAG: ``python -m benchmarks.engines.state [--json] [--rounds N] [--only SECTION]``.

- *order*: the token hit rate of prompts whose documents' popularity follows Zipf's law, in the retriever's order and
  reordered for the longest cached prefix by `Mesh.order`. No model runs.
- *served*: the TTFT of both orders on real vLLM servers behind the router.
- *splice*: the accuracy and TTFT of non-prefix KV reuse with ``--model``, against a full prefill (state_splice.py).
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import sys
import tempfile
import time
import urllib.request
from functools import partial
from itertools import accumulate
from pathlib import Path

import kvmesh
from benchmarks.engines.crossover import model_folder
from benchmarks.engines.state_splice import MODEL, splice
from benchmarks.engines.state_texts import DOCUMENTS as TEXTS
from benchmarks.support.agents import agents
from benchmarks.support.figures import Figure, Section, Skip, main
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.vllm.servers import PYTHON, Server, Servers

TITLE = "state: document reordering for RAG, and non-prefix KV reuse"
DOCUMENTS = 300
DOCUMENT_TOKENS = (300, 700)
REQUESTS = 400
PROMPT_DOCUMENTS = 5
SYSTEM_PROMPT = [7] * 120
CHUNKS = (256, 64)
SERVED_TEXTS = 12
SERVED_PROMPT_TEXTS = 4
SERVED_REQUESTS = 16


def order(rounds: int, requests: int = REQUESTS) -> list[Figure]:
    """The token hit rate of RAG prompts with and without document reordering, and the latency of `Mesh.order`."""
    rows = []
    with agents(["a"], memory="64MiB") as (agent,):
        for chunk_tokens in CHUNKS:
            ordered, plain = (_hit_rate(agent.mesh, chunk_tokens, requests, is_ordered) for is_ordered in (True, False))
            name = f"token hit rate, reordered, chunks of {chunk_tokens}"
            rows.append(Figure(name, 100 * ordered, "%", "as retrieved", 100 * plain, goal_ratio=1.8))

        rng = random.Random(5)
        space = _space(CHUNKS[0], "ordered")
        times = []
        for _ in range(10 * rounds):
            texts = [[rng.randrange(40_000) for _ in range(500)] for _ in range(8)]
            agent.mesh.put(space, dict.fromkeys(space.chain([*SYSTEM_PROMPT, *texts[3], *texts[5]]), _write_nothing))
            start = time.perf_counter()
            found = agent.mesh.order(space, SYSTEM_PROMPT, texts)
            times.append(time.perf_counter() - start)
            assert found[0] == 3
    return [*rows, Figure("reordering 8 documents of 500 tokens", 1000 * statistics.median(times), "ms", goal=5)]


def _hit_rate(mesh: kvmesh.Mesh, chunk_tokens: int, requests: int, is_ordered: bool) -> float:
    """The share of all prompt tokens that are cached when their request arrives."""
    rng = random.Random(3)
    space = _space(chunk_tokens, "ordered" if is_ordered else "as retrieved")
    texts = [[rng.randrange(40_000) for _ in range(rng.randrange(*DOCUMENT_TOKENS))] for _ in range(DOCUMENTS)]
    weights = list(accumulate(1 / (rank + 1) for rank in range(DOCUMENTS)))

    cached = total = 0
    for _ in range(requests):
        wanted: list[int] = []
        while len(wanted) < PROMPT_DOCUMENTS:
            [text] = rng.choices(range(DOCUMENTS), cum_weights=weights)
            if text not in wanted:
                wanted.append(text)
        if is_ordered:
            wanted = [wanted[index] for index in mesh.order(space, SYSTEM_PROMPT, [texts[text] for text in wanted])]

        tokens = [*SYSTEM_PROMPT, *(token for text in wanted for token in texts[text])]
        chain = space.chain(tokens)
        cached += mesh.lookup(space, chain).chunks * chunk_tokens
        total += len(tokens)
        mesh.put(space, dict.fromkeys(chain, _write_nothing))
    return cached / total


def _space(chunk_tokens: int, name: str) -> kvmesh.Namespace:
    return kvmesh.Namespace(
        model=name, revision="1", dtype="uint8", layers=1, kv_heads=1, head_dim=1, chunk_tokens=chunk_tokens
    )


def _write_nothing(_: object) -> None:
    """A chunk writer for puts whose content does not matter."""


def served(_: int) -> list[Figure]:
    """Median TTFT of RAG prompts on two vLLM servers, with and without the router's document reordering.

    The two cases use different documents, so that neither gets cache hits from the other.
    """
    if not PYTHON:
        raise Skip("vLLM is not installed: run make test-vllm, and set KVMESH_VLLM to its interpreter")
    with (
        tempfile.TemporaryDirectory(prefix="kvmesh-bench-") as name,
        Cluster(folder := Path(name)) as cluster,
        Servers(folder, model_folder()) as servers,
    ):
        started: list[Server] = []
        gossip: list[str] = []
        for core, node in enumerate("ab"):
            agent = cluster.agent(node, memory="1GiB", join=gossip)
            port = free_port()
            gossip = [agent.gossip_address]
            extra = {"engine_url": f"http://127.0.0.1:{port}/v1"}
            started.append(servers.start(node, agent.socket, core=core, port=port, extra=extra, wait=False))
        for server in started:
            server.wait_ready()

        router = cluster.router("r", join=gossip, flags=["--port", "0"])
        url = f"http://{router.ready['proxy_address']}/v1"
        wait_until(lambda: _responds(f"{url}/models"), 30, "the router has discovered the engines")

        times: dict[bool, list[float]] = {True: [], False: []}
        for number in range(SERVED_REQUESTS):
            for is_ordered, taken in times.items():
                taken.append(_ttft_s(f"{url}/chat/completions", number, is_ordered))

    ordered, plain = (statistics.median(times[is_ordered]) for is_ordered in (True, False))
    name = f"TTFT behind the router, {SERVED_PROMPT_TEXTS} of {SERVED_TEXTS} documents, reordered"
    return [Figure(name, ordered, "s", "as retrieved", plain)]


def _responds(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=5):
            return True
    except OSError:
        return False


def _ttft_s(url: str, number: int, is_ordered: bool) -> float:
    """Send a RAG request and return its TTFT. With `is_ordered`, the router may reorder the documents.

    `number` seeds the choice of documents, whose popularity follows Zipf's law.
    """
    rng = random.Random(number)
    weights = [1 / (rank + 1) for rank in range(SERVED_TEXTS)]
    wanted = sorted(range(SERVED_TEXTS), key=lambda text: rng.random() ** (1 / weights[text]), reverse=True)

    parts: list[dict[str, str]] = []
    for text in wanted[:SERVED_PROMPT_TEXTS]:
        words = random.Random(f"{text} {is_ordered}").choices(" ".join(TEXTS.values()).split(), k=250)
        parts.append({"type": "text", "text": " ".join(words)} | ({"order": "any"} if is_ordered else {}))
    messages = [{"role": "user", "content": [*parts, {"type": "text", "text": f"Question {number}?"}]}]
    body = json.dumps({"messages": messages, "max_tokens": 2, "stream": True}).encode()

    start = time.perf_counter()
    with urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json"})) as response:
        for line in response:
            if line.startswith(b"data: {") and json.loads(line[6:])["choices"][0]["delta"].get("content"):
                return time.perf_counter() - start
    raise RuntimeError("the engine returned no token")


SECTIONS: dict[str, Section] = {"order": order, "served": served, "splice": splice}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--model", default=MODEL)
    options, sys.argv[1:] = parser.parse_known_args()
    SECTIONS["splice"] = partial(splice, name=options.model)
    main(SECTIONS, TITLE)
