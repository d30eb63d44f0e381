"""Sharing multimodal encoder outputs: ``python -m benchmarks.engines.encoder [--json] [--rounds N] [--only SECTION]``.

- *served*: TTFT on two vLLM servers with SmolVLM-256M and one core each, which share encoder outputs but no KV cache.
- *hooks*: the latency of the connector calls that vLLM's scheduler makes, with real agents and without vLLM.
"""

from __future__ import annotations

import os
import signal
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch

from benchmarks.support.agents import Agent, agents
from benchmarks.support.figures import Figure, Skip, main
from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.vllm.encoder.outputs import OUTPUT_DEADLINE_S, EncoderOutputs, Medium, OutputLookups
from tests.vllm.images import MODEL, ask, encoded, encoder_flags, wait_sharing
from tests.vllm.servers import PYTHON, Servers

TITLE = "encoder: sharing multimodal encoder outputs"
ROUNDS_MAX = 5
PIXELS, OUTPUT = (4096, 1176), (1024, 3584)
"""The input and output shapes of Qwen2.5-VL-7B's encoder for an image of 896 by 896 pixels."""
PROPAGATION_S = 1.0
"""How long to wait after a save until peers know of the new chunks. An agent advertises them four times a second."""


def served(rounds: int) -> list[Figure]:
    """TTFT for a new image on the server that encodes it, and then on the server that loads the encoder output."""
    if not PYTHON:
        raise Skip("vLLM is not installed: run make test-vllm, and set KVMESH_VLLM to its interpreter")
    with (
        tempfile.TemporaryDirectory(prefix="kvmesh-bench-") as folder,
        agents(["a", "b"], memory="256MiB") as nodes,
        Servers(Path(folder), MODEL) as servers,
    ):
        first, second = (
            servers.start(node.name, None, core=core, flags=encoder_flags(node.mesh.socket), wait=False)
            for core, node in enumerate(nodes)
        )
        wait_sharing(first)
        wait_sharing(second)

        times = []
        for number in range(1 + min(rounds, ROUNDS_MAX)):
            answer, encoding_s = ask(first, number)
            time.sleep(PROPAGATION_S)
            again, loading_s = ask(second, number)
            assert (again, encoded(second)) == (answer, 0)
            times.append((loading_s, encoding_s))

    value, base = map(statistics.median, zip(*times[1:], strict=True))
    name = "TTFT with an image that a peer has encoded"
    return [Figure(name, value, "s", "encoding it locally", base, goal_ratio=4)]


def hooks(rounds: int, images: int = 8) -> list[Figure]:
    """How long vLLM's scheduler waits for images' encoder outputs: from a peer, and while the local agent hangs."""
    inputs = {"pixel_values": SimpleNamespace(data=torch.rand(PIXELS).bfloat16())}
    output = torch.rand(OUTPUT).bfloat16()
    with (
        agents(["a", "b"], memory="256MiB") as (holder, reader),
        _outputs(holder) as saved,
        _outputs(reader) as loaded,
        closing(OutputLookups(partial(loaded.load, "1"), deadline_s=OUTPUT_DEADLINE_S)) as lookups,
    ):
        times = []
        for turn in range(1 + rounds):
            media = [Medium(f"{turn} {number}", len(output), len(output), inputs) for number in range(images)]
            assert all(saved.save("1", medium.digest(), output, "") for medium in media)
            time.sleep(PROPAGATION_S)
            times.append(_schedule(lookups, media))
        assert reader.mesh.stats()["store"]["chunk_bytes"] >= output.nbytes, "no encoder output was received"

        os.kill(reader.pid, signal.SIGSTOP)
        try:
            hanging_s, _ = _schedule(lookups, [Medium("new", len(output), len(output), inputs)])
        finally:
            os.kill(reader.pid, signal.SIGCONT)

    waited_s, longest_s = zip(*times[1:], strict=True)
    return [
        Figure(f"wait for the encoder outputs of {images} images", 1000 * statistics.median(waited_s), "ms"),
        Figure("longest call of vLLM's scheduler for encoder outputs", 1000 * max(longest_s), "ms", goal=10),
        Figure("wait for an encoder output while the agent hangs", hanging_s, "s", goal=1.3),
    ]


@contextmanager
def _outputs(agent: Agent) -> Iterator[EncoderOutputs]:
    with closing(AgentLink(connect_to(agent.mesh.socket))) as link:
        yield EncoderOutputs(link, model="benchmark", tenant="", dtype=torch.bfloat16, deadline_s=OUTPUT_DEADLINE_S)


def _schedule(lookups: OutputLookups, media: Sequence[Medium]) -> tuple[float, float]:
    """Poll for the encoder outputs of `media` each millisecond, as vLLM's scheduler does.

    Returns the seconds until all lookups have finished, and the seconds of the slowest poll.
    """
    start = time.perf_counter()
    longest_s = 0.0
    plan = list[object]()
    while not plan:
        time.sleep(0.001)
        called = time.perf_counter()
        if lookups.are_known(media, 0, ""):
            plan = [(lookups.promise(medium.identifier), lookups.take(medium.identifier)) for medium in media]
        longest_s = max(longest_s, time.perf_counter() - called)
    return time.perf_counter() - start, longest_s


if __name__ == "__main__":
    main({"served": served, "hooks": hooks}, TITLE)
