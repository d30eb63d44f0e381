"""The cases of `benchmarks.engines.context`.

``python -m benchmarks.engines.context_cases NAME [ARGUMENT …]`` prints the result of one as JSON. Each runs with
whichever kvmesh its interpreter imports, so a release with the same connector modules can be measured too.
"""

from __future__ import annotations

import json
import statistics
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
"""The length of the warm-up prompts, with which an engine measures its prefill and an agent its link."""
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
    """An agent with memory for `tokens` tokens plus `USUAL`."""
    with agents(["a"], memory=_size(tokens + USUAL), flags=flags) as (agent,):
        _wait(lambda: not flags or agent.mesh.stats()["disk"]["states"]["used"])
        yield agent


def _wait_written(agent: Agent) -> None:
    time.sleep(1.0)  # the engine's report is sent by a thread
    _wait(lambda: not agent.mesh.stats().get("disk", {}).get("unwritten_chunks"))


def disk_hit(tokens: int) -> float:
    """The share of a prompt that is loaded after three requests and the loss of the agent's memory."""
    prompt = text(tokens)
    with tempfile.TemporaryDirectory() as folder:
        flags = ("--disk", f"{folder}:{_size(tokens + USUAL)}")
        with _node(tokens, *flags) as agent, closing(LongEngine(agent.mesh.socket, tokens, pace=LLAMA_70B)) as engine:
            for gpu_tokens in (0, tokens - CHUNK, tokens - CHUNK):
                engine.answer(prompt, gpu_tokens=gpu_tokens)
                _wait_written(agent)

        with _node(tokens, *flags) as agent, closing(LongEngine(agent.mesh.socket, tokens)) as engine:
            _wait(lambda: agent.mesh.stats()["disk"]["disks"][0]["loaded"])
            time.sleep(2.0)  # the disk's chunks enter the index
            return engine.answer(prompt).hit


@contextmanager
def _reader(prompts: list[list[int]], memory_tokens: int, bytes_per_s: float) -> Iterator[Agent]:
    """An agent whose peer has these prompts, behind a link of this bandwidth."""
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
    """The lowest hit rate among `loads` concurrent loads from a peer. `load_s`: the duration of a single load.
    `prefill_s`: the duration of a prompt's prefill, or 0 if no engine has measured one."""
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
    """The share of a million tokens that is loaded at the pace of 25 Gbit/s: in 105 s. Their prefill takes 360 s, but
    would take 45 s at the throughput of the engine's earlier prompt."""
    prompt = text(MILLION)
    short = text(SHORT, 1)
    with (
        _reader([prompt, short], MILLION + USUAL, _bytes_of(MILLION) / 105) as reader,
        closing(LongEngine(reader.mesh.socket, MILLION, pace=LLAMA_70B, step_tokens=2048)) as engine,
    ):
        engine.answer(short)
        engine.answer(text(SHORT, 2))
        return engine.answer(prompt).hit


def turn_cpu(rounds: int) -> dict[str, float]:
    """The median CPU seconds in the scheduler's process for a turn after a million tokens: GPU hit and local hit."""
    tokens = text(MILLION + 2 * rounds * TURN)
    spent = dict[str, list[float]](gpu=[], local=[])
    with _node(len(tokens)) as agent, closing(LongEngine(agent.mesh.socket, len(tokens), pace=LLAMA_70B)) as engine:
        engine.answer(tokens[:MILLION])
        for known, where in zip(range(MILLION, len(tokens), TURN), [*spent] * rounds, strict=True):
            time.sleep(1.0)
            before_s = engine.scheduler_cpu_s
            request = engine.answer(tokens[: known + TURN], gpu_tokens=known if where == "gpu" else 0)
            time.sleep(1.0)  # the helper threads finish
            if where == "gpu" or request.hit > 0.99:
                spent[where].append(engine.scheduler_cpu_s - before_s)
    return {where: statistics.median(seconds) for where, seconds in spent.items()}


def _cpu_s(agent: Agent) -> float:
    """The CPU time of all of an agent's threads, with nanosecond resolution."""
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{agent.pid}/task").glob("*/schedstat")) / 1e9


def save_cpu(has_disk: int) -> list[float]:
    """The agent's CPU seconds for a chunk, in the first and in the last tenth of a prefill of a million tokens."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        flags = ("--disk", f"{folder}:{_size(MILLION + USUAL)}", "--disk-write", "all") if has_disk else ()
        agent = stack.enter_context(_node(MILLION, *flags))
        engine = stack.enter_context(closing(LongEngine(agent.mesh.socket, MILLION, pace=LLAMA_70B, step_tokens=2048)))
        engine.answer(text(SHORT, 1))

        request = engine.ask(text(MILLION))
        marks = []
        for tokens in (4 * TURN, USUAL, MILLION - USUAL, MILLION):
            engine.run(until=lambda: request.num_computed_tokens >= tokens)  # noqa: B023 - called in this round
            _wait_written(agent)
            marks.append((_cpu_s(agent), engine.counts["saved_chunks"]))
    return [(end[0] - first[0]) / (end[1] - first[1]) for first, end in (marks[:2], marks[2:])]


if __name__ == "__main__":
    name, *arguments = sys.argv[1:]
    print(json.dumps(globals()[name](*map(json.loads, arguments))))
