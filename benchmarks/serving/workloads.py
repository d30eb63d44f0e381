"""The workloads, as flags of ``vllm bench serve``. Knows nothing of the systems: all get the same prompts."""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from pathlib import Path

from benchmarks.serving.traces import OUTPUT_TOKENS, chat_trace, read_trace

CHAT_TURNS = 6
SUFFIX_TOKENS = 100
DISAGGREGATED = "disaggregated"
DRAIN = "drain"
DISAGGREGATED_TURNS = 3


@dataclass(frozen=True, slots=True)
class Workload:
    """One kind of load at its full size, for two engines. More engines get as many more requests and prefixes."""

    name: str
    summary: str
    requests: int
    concurrency: int
    prefixes: int = 0
    prefix_tokens: int = 1030
    pool_tokens: int = 65_536
    """The shared cache of each node."""


WORKLOADS = {
    workload.name: workload
    for workload in (
        Workload("prefix", "long shared prefixes, 2 requests an engine", 96, 4, prefixes=12, prefix_tokens=2000),
        Workload("queue", "shared prefixes, 16 requests an engine", 128, 32, prefixes=32),
        Workload("burst", "8 requests in a row with one new prefix", 48, 8, prefixes=6),
        Workload("wide", "more prefixes than one node holds", 96, 8, prefixes=16, pool_tokens=12_288),
        Workload("chat", "conversations of 6 turns", 144, 12),
        Workload(DISAGGREGATED, "long first turns of chats, then two short ones", 48, 3),
        Workload(DRAIN, "the same, while a prefill node is drained and restarted", 48, 3),
        Workload("random", "no reuse", 32, 4),
        Workload("agent", "the start of a trace", 120, 4),
        Workload("kill", "an agent is killed in the middle", 72, 8, prefixes=6),
    )
}


@dataclass(frozen=True, slots=True)
class ClientPlan:
    """What the client sends in one run."""

    flags: list[str]
    requests: int
    previous_turns: dict[int, int]
    """See `Trace.previous_turns`."""
    first_turns: int = 0
    """So many requests end before any later one begins, so that the engines' counters can tell them apart."""


def client_plan(
    workload: Workload,
    seed: int,
    scale: float,
    trace_file: Path | None,
    folder: Path,
    *,
    engines: int = 2,
    rate: float | None = None,
) -> ClientPlan:
    """The plan with `scale` times the requests. A trace for the client is written to `folder`. `rate`: requests arrive
    at random, so many a second, whether or not earlier ones have ended."""
    scale *= engines / 2
    seed = zlib.crc32(f"{workload.name} {seed}".encode())  # no two workloads share a prompt
    requests = max(2, round(workload.requests * scale))
    previous_turns: dict[int, int] = {}
    first_turns = 0
    if workload.prefixes:
        prefixes = max(1, round(workload.prefixes * scale))
        requests -= requests % prefixes
        flags = ["--dataset-name=prefix_repetition", *(["--disable-shuffle"] if workload.name == "burst" else [])]
        sizes = {"prefix-len": workload.prefix_tokens, "suffix-len": SUFFIX_TOKENS, "output-len": OUTPUT_TOKENS}
        flags += [f"--prefix-repetition-{name}={size}" for name, size in (sizes | {"num-prefixes": prefixes}).items()]
    elif workload.name == "random":
        flags = ["--dataset-name=random", "--random-input-len=2100", f"--random-output-len={OUTPUT_TOKENS}"]
    else:
        if workload.name == "chat":
            trace = chat_trace(max(1, requests // CHAT_TURNS), CHAT_TURNS)
        elif workload.name in (DISAGGREGATED, DRAIN):
            first_turns = max(1, requests // DISAGGREGATED_TURNS)
            trace = chat_trace(first_turns, DISAGGREGATED_TURNS, first_ids=5, output_tokens=96)
        else:
            assert trace_file is not None
            trace = read_trace(trace_file, requests)
        requests, previous_turns = len(trace.prompts), trace.previous_turns()
        (folder / "trace.jsonl").write_text(trace.lines(seed))
        flags = ["--dataset-name=timed_trace", f"--dataset-path={folder / 'trace.jsonl'}", "--no-self-timed"]
        flags += [f"--timed-trace-chunk-hash-size={trace.tokens_per_id}"]
    flags += [f"--num-prompts={requests}", f"--seed={seed}"]
    flags.insert(0, f"--request-rate={rate}" if rate else f"--max-concurrency={workload.concurrency * engines // 2}")
    return ClientPlan(flags, requests, previous_turns, first_turns)
