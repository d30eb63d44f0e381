"""The individual measurements of the long-context benchmark, `benchmarks.engines.context`.

``python -m benchmarks.engines.context_cases NAME [ARGUMENT …]`` runs the function NAME and prints its result as JSON.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

from benchmarks.support.agents import ZMQ_ONLY, Agent, agents
from benchmarks.support.throttled_link import throttled
from tests.support.long_engine import CHUNK, CHUNK_BYTES, LLAMA_70B, TP, LongEngine, Pace, text
from tests.support.ports import free_port

MILLION: Final = 1_000_000
USUAL: Final = 100_000
TURN: Final = 2000
SHORT: Final = 20_000
"""The length, in tokens, of the warm-up prompts from which an engine measures its prefill throughput, and an agent its
network bandwidth."""
WAIT_S: Final = 600.0


def _bytes_of(tokens: int) -> int:
    return tokens // CHUNK * TP * CHUNK_BYTES


def _size(tokens: int) -> str:
    return f"{_bytes_of(tokens) >> 10}KiB"


def _wait(condition: Callable[[], object]) -> None:
    end = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError("the agent did not reach the expected state")
        time.sleep(0.2)


@contextmanager
def _node(tokens: int, *flags: str) -> Iterator[Agent]:
    """Start an agent whose RAM cache holds the KV cache of `tokens` tokens, plus `USUAL` tokens of headroom."""
    with agents(["a"], memory=_size(tokens + USUAL), flags=flags) as (agent,):
        _wait(lambda: not flags or agent.mesh.stats()["disk"]["states"]["used"])
        yield agent


def _wait_written(agent: Agent) -> None:
    # Wait for the engine's background thread to report the request to the agent, which can trigger disk writes.
    time.sleep(1.0)
    _wait(lambda: not agent.mesh.stats().get("disk", {}).get("unwritten_chunks"))


def disk_hit(tokens: int) -> float:
    """The fraction of a prompt that is loaded from the disk tier after three requests for it and an agent restart."""
    prompt = text(tokens)
    with tempfile.TemporaryDirectory() as folder:
        flags = ("--disk", f"{folder}:{_size(tokens + USUAL)}")
        with _node(tokens, *flags) as agent, closing(LongEngine(agent.mesh.socket, tokens, pace=LLAMA_70B)) as engine:
            for gpu_tokens in (0, tokens - CHUNK, tokens - CHUNK):
                engine.answer(prompt, gpu_tokens=gpu_tokens)
                _wait_written(agent)

        with _node(tokens, *flags) as agent, closing(LongEngine(agent.mesh.socket, tokens)) as engine:
            _wait(lambda: agent.mesh.stats()["disk"]["disks"][0]["loaded"])
            time.sleep(2.0)  # wait for the restarted agent to add the chunks on its disk to the index
            return engine.answer(prompt).hit


@contextmanager
def _reader(prompts: list[list[int]], memory_tokens: int, bytes_per_s: float) -> Iterator[Agent]:
    """Start two agents, cache `prompts` on the first, and yield the second. It has RAM for `memory_tokens` tokens, and
    fetches from the first over a link throttled to `bytes_per_s`."""
    with ExitStack() as stack:
        port = free_port()
        ports = {"a": (port, stack.enter_context(throttled(port, bytes_per_s)))}
        memory = _size(sum(map(len, prompts)) + USUAL)
        own = {"b": ["--memory", _size(memory_tokens)]}
        both = agents(["a", "b"], memory=memory, transports=ZMQ_ONLY, mesh_ports=ports, own_flags=own)
        holder, reader = stack.enter_context(both)

        with closing(LongEngine(holder.mesh.socket, max(map(len, prompts)))) as engine:
            for prompt in prompts:
                engine.answer(prompt)
        _wait(lambda: reader.mesh.stats()["discovery"]["map_entries"] >= holder.mesh.stats()["store"]["chunks"])
        yield reader


def remote_hit(loads: int, memory_tokens: int, load_s: float, prefill_s: float) -> float:
    """The lowest hit rate among `loads` requests that concurrently load their KV cache from a peer. `load_s`: one
    prompt's transfer time on an otherwise idle link. `prefill_s`: one prompt's prefill time, or 0 for an engine that
    has not measured its prefill throughput."""
    prompts = [text(USUAL, seed) for seed in range(loads)]
    pace = Pace(prefill_s / USUAL) if prefill_s else None
    with (
        _reader(prompts, memory_tokens, _bytes_of(USUAL) / load_s) as reader,
        closing(LongEngine(reader.mesh.socket, USUAL, slots=loads, pace=pace)) as engine,
    ):
        engine.answer(text(SHORT, loads))
        requests = [engine.ask(prompt, slot=slot) for slot, prompt in enumerate(prompts)]
        engine.run()
        return min(request.hit for request in requests)


def slow_load() -> float:
    """The hit rate of a million-token prompt whose transfer from a peer takes 105 s, as at 25 Gbit/s.

    Loading beats the prefill, which takes 360 s. But extrapolating linearly from the engine's short warm-up prompt
    would predict a prefill of only 45 s.
    """
    prompt = text(MILLION)
    short = text(SHORT, 1)
    with (
        _reader([prompt, short], MILLION + USUAL, _bytes_of(MILLION) / 105) as reader,
        closing(LongEngine(reader.mesh.socket, MILLION, pace=LLAMA_70B, step_tokens=2048)) as engine,
    ):
        engine.answer(short)
        engine.answer(text(SHORT, 2))
        return engine.answer(prompt).hit


def _cpu_s(agent: Agent) -> float:
    """The CPU time of all of an agent's threads, with nanosecond resolution."""
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{agent.pid}/task").glob("*/schedstat")) / 1e9


def save_cpu(has_disk: int) -> list[float]:
    """The agent's CPU seconds per saved chunk, in the first and in the last tenth of a million-token prefill."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        flags = ("--disk", f"{folder}:{_size(MILLION + USUAL)}", "--disk-write", "all") if has_disk else ()
        agent = stack.enter_context(_node(MILLION, *flags))
        engine = stack.enter_context(closing(LongEngine(agent.mesh.socket, MILLION, pace=LLAMA_70B, step_tokens=2048)))
        engine.answer(text(SHORT, 1))

        request = engine.ask(text(MILLION))
        marks = []
        for tokens in (4 * TURN, USUAL, MILLION - USUAL, MILLION):
            engine.run(until=lambda: request.num_computed_tokens >= tokens)  # noqa: B023 - used only in this iteration
            _wait_written(agent)
            marks.append((_cpu_s(agent), engine.counts["saved_chunks"]))
    return [(end[0] - first[0]) / (end[1] - first[1]) for first, end in (marks[:2], marks[2:])]


if __name__ == "__main__":
    name, *arguments = sys.argv[1:]
    print(json.dumps(globals()[name](*map(json.loads, arguments))))
