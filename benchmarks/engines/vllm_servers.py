"""The connector's gain and overhead on real vLLM servers: ``python -m benchmarks.engines.vllm_servers``.

The servers run SmolLM2-135M in float32 on one core, and get requests in turns. The agents run on other cores, since a
GPU host has cores to spare. ``make test-vllm`` installs vLLM; ``KVMESH_VLLM`` names its interpreter.
"""

from __future__ import annotations

import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from benchmarks.engines.crossover import model_folder
from benchmarks.support.agents import Agent, agents
from benchmarks.support.cores import READING
from benchmarks.support.figures import Figure, Skip, main, samples
from tests.support.gemma import gemma
from tests.support.waiting import wait_until
from tests.vllm.servers import PYTHON, Server, Servers

LOAD_US = "vllm:kvmesh_load_us_total"
PROMPT_TOKENS = 1600
SMALL_CACHE = ("--num-gpu-blocks-override", "60", "--max-model-len", "2048")
LONG_TOKENS = 2600
LONG_CACHE = ("--num-gpu-blocks-override", "200", "--max-model-len", "4096", "--skip-tokenizer-init")
SAVED_S = 60.0
FILLING = 6
"""The number of warm-up prompts after which all cache memory has been written once, and causes no more page faults."""
PROMPTS = 32
SHORT_TOKENS = 300
ROUNDS_MAX = 5
"""The limit on benchmark rounds, since one round takes half a minute."""
TITLE = "engines: vLLM with the connector"


def sharing(rounds: int) -> list[Figure]:
    """TTFT with a remote cache hit, compared with a full prefill."""
    computed, loaded, loading = _shared(rounds, PROMPT_TOKENS)
    name = f"TTFT, {PROMPT_TOKENS}-token prompt, remote cache hit"
    hidden = "of which loading: the most that layer-wise loading could hide"
    return [
        Figure(name, loaded, "s", "full prefill", computed, goal_ratio=3),
        Figure(hidden, loading, "s", "the whole TTFT", loaded),
    ]


def windows(rounds: int) -> list[Figure]:
    """TTFT with a remote cache hit for Gemma 3 270M, in which five layers of six have a 512-token sliding window."""
    computed, loaded, _ = _shared(rounds, LONG_TOKENS, LONG_CACHE, lambda: gemma(PYTHON))
    name = f"TTFT, {LONG_TOKENS}-token prompt, Gemma 3, remote cache hit"
    return [Figure(name, loaded, "s", "full prefill", computed, goal_ratio=5)]


def _shared(
    rounds: int, tokens: int, flags: Sequence[str] = SMALL_CACHE, model: Callable[[], Path] = model_folder
) -> tuple[float, float, float]:
    """Median seconds of: TTFT with a full prefill, TTFT with a remote cache hit, and that hit's KV cache load.

    Both caches are small, and are filled first: page faults on untouched memory would dominate a load's time.
    """
    computed = []
    loaded = []
    loading = []
    with _servers("ab", memory="512MiB", flags=flags, model=model) as (servers, _):
        for turn in range(FILLING + min(rounds, ROUNDS_MAX)):
            prompt = _prompt(tokens)
            first = servers["a"].ask(prompt, max_tokens=1)
            wait_until(servers["a"].idle, SAVED_S, "the first node has stored its engine's KV cache")
            time.sleep(1.0)  # wait until node b knows of the new chunks: agents advertise them four times a second

            before = servers["b"].metric(LOAD_US)
            second = servers["b"].ask(prompt, max_tokens=1)
            assert second.cached == tokens // 256 * 256, f"{second.cached} tokens came from the peer"
            if turn >= FILLING:
                computed.append(first.first_s)
                loaded.append(second.first_s)
                loading.append((_grown(servers["b"], LOAD_US, before) - before) / 1e6)
    return statistics.median(computed), statistics.median(loaded), statistics.median(loading)


def overhead(rounds: int) -> list[Figure]:
    """Throughput with and without the connector, for uncached prompts that are all prefilled and saved."""
    with _servers("a", memory="3GiB", plain=True) as (servers, _):

        def ask_all(server: Server) -> None:
            with ThreadPoolExecutor(PROMPTS) as pool:
                list(pool.map(lambda _: server.ask(_prompt(SHORT_TOKENS), max_tokens=8), range(PROMPTS)))

        connected = servers["a"]
        plain = servers["plain"]
        times = samples(lambda: ask_all(connected), lambda: ask_all(plain), rounds=min(rounds, ROUNDS_MAX))
    rates = [PROMPTS * SHORT_TOKENS / statistics.median(taken) for taken in times]
    name = f"throughput of {PROMPTS} new prompts of {SHORT_TOKENS} tokens"
    return [Figure(name, rates[0], "tokens/s", "without the connector", rates[1], goal_ratio=0.97)]


@contextmanager
def _servers(
    names: str,
    *,
    memory: str,
    flags: Sequence[str] = (),
    plain: bool = False,
    model: Callable[[], Path] = model_folder,
) -> Iterator[tuple[dict[str, Server], list[Agent]]]:
    """Start a vLLM server and an agent for each letter of `names`. `plain` adds a server without the connector."""
    if not PYTHON:
        raise Skip("vLLM is not installed: run make test-vllm, and set KVMESH_VLLM to its interpreter")

    cores = dict.fromkeys(names, READING)
    with (
        tempfile.TemporaryDirectory(prefix="kvmesh-bench-") as folder,
        agents(list(names), memory=memory, cores=cores) as nodes,
        Servers(Path(folder), model()) as servers,
    ):
        started = {
            node.name: servers.start(node.name, Path(node.mesh.socket), core=0, flags=flags, wait=False)
            for node in nodes
        }
        if plain:
            started["plain"] = servers.start("plain", None, core=0, wait=False)
        for server in started.values():
            server.wait_ready()
        yield started, nodes


def _grown(server: Server, name: str, before: float) -> float:
    """Wait until the server's Prometheus counter `name` exceeds `before`, and return its value.

    Sends short requests meanwhile, since vLLM publishes the connector's counters only in a later engine step.
    """
    for _ in range(300):
        if (now := server.metric(name)) > before:
            return now
        time.sleep(0.1)
        server.ask([1, 2, 3], max_tokens=1)
    raise TimeoutError(f"{name} does not grow")


def _prompt(tokens: int) -> list[int]:
    return random.choices(range(1000, 40_000), k=tokens)


if __name__ == "__main__":
    main({"sharing": sharing, "windows": windows, "overhead": overhead}, TITLE)
