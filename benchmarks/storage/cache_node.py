"""The hit rate of two agents with and without a cache node, and their write throughput when that node fails.

A cache node is an agent without an engine, which stores chunks that its peers are about to evict. Transfers use TCP.

python -m benchmarks.storage.cache_node
"""

from __future__ import annotations

import os
import signal
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch

from benchmarks.support.agents import ZMQ_ONLY, Agent, agents, range_of, space
from benchmarks.support.figures import Figure, main

SPACE = space(4 << 20)
MEMORY_CHUNKS = 64
PROMPT_CHUNKS = 4
PROMPTS = 3 * 2 * MEMORY_CHUNKS // PROMPT_CHUNKS
"""The number of prompts in the working set: three times the two agents' RAM cache, not counting the cache node."""
PUT_BYTES_PER_S = 400e6
"""The total rate at which the benchmark writes KV cache. Llama 3.1 8B produces this much at 3,000 tokens a second."""
DEADLINE_S = 0.5
DEADLINE_SLACK_S = 0.1


@contextmanager
def _cluster(*, has_cache_node: bool) -> Iterator[list[Agent]]:
    names = ("a", "b", "cache")[: 2 + has_cache_node]
    own = {"cache": ("--cache-node", f"--memory={(PROMPTS + 1) * PROMPT_CHUNKS * SPACE.chunk_bytes}")}
    with agents(names, memory=str(MEMORY_CHUNKS * SPACE.chunk_bytes), transports=ZMQ_ONLY, own_flags=own) as started:
        time.sleep(3)  # wait for the agents to allocate their RAM caches and to discover the cache node
        yield started


def _chain(number: int) -> list[bytes]:
    return SPACE.chain(range_of(1000 * number, PROMPT_CHUNKS * SPACE.chunk_tokens))


def _content(key: bytes) -> torch.Tensor:
    return torch.full(next(iter(SPACE.tensors.values())).shape, float(int.from_bytes(key[:3])))


def _put(started: Sequence[Agent], numbers: range, *, is_paced: bool = True) -> float:
    """Store the prompts with these `numbers`, alternating between the first two agents of `started`.

    Returns the seconds spent in `Mesh.put`. `is_paced` limits the write rate to `PUT_BYTES_PER_S`.
    """
    began_s = time.monotonic()
    putting_s = 0.0
    for count, number in enumerate(numbers, 1):
        tensors = {key: _content(key) for key in _chain(number)}
        now = time.monotonic()
        if started[number % 2].mesh.put(SPACE, tensors).stored != PROMPT_CHUNKS:
            raise RuntimeError("a put was refused")
        putting_s += time.monotonic() - now
        due_s = began_s + is_paced * count * PROMPT_CHUNKS * SPACE.chunk_bytes / PUT_BYTES_PER_S
        time.sleep(max(0.0, due_s - time.monotonic()))
    return putting_s


def _get(started: Sequence[Agent], numbers: range) -> tuple[float, int]:
    """Read and verify the prompts with these `numbers`. Returns the chunk hit rate in percent, and the number of reads
    that overran their deadline."""
    found = late = 0
    for number in numbers:
        keys = _chain(number)
        began_s = time.monotonic()
        with started[number % 2].mesh.get(SPACE, keys, deadline_s=DEADLINE_S) as hit:
            found += hit.count
            late += time.monotonic() - began_s > DEADLINE_S + DEADLINE_SLACK_S
            for key, view in zip(keys, hit, strict=False):
                if not (isinstance(view, torch.Tensor) and torch.equal(view, _content(key))):
                    raise RuntimeError("a chunk has wrong bytes")
    return 100 * found / (len(numbers) * PROMPT_CHUNKS), late


def second_pass(_rounds: int) -> list[Figure]:
    """The hit rate, with and without a storage-only cache node, of a working set three times the other agents' RAM.

    The prompts are written once, then read in the same order.
    """

    def served(*, has_cache_node: bool, is_paced: bool = True) -> float:
        with _cluster(has_cache_node=has_cache_node) as started:
            _put(started, range(PROMPTS), is_paced=is_paced)
            return _get(started, range(PROMPTS))[0]

    without = served(has_cache_node=False)
    name = "second pass served from the mesh"
    return [
        Figure(f"{name}, puts at 0.4 GB/s", served(has_cache_node=True), "%", "no cache node", without, goal=90),
        Figure(f"{name}, unpaced puts", served(has_cache_node=True, is_paced=False), "%", "no cache node", without),
    ]


def failure(rounds: int) -> list[Figure]:
    """Write throughput, and the number of reads that overrun their deadline, after the storage-only cache node fails.

    The node receives SIGKILL or SIGSTOP once half of the working set is written.
    """
    rates: dict[signal.Signals | None, list[float]] = {None: [], signal.SIGKILL: [], signal.SIGSTOP: []}
    late = 0
    for turn in range(min(rounds, 3)):
        for fault, fault_rates in rates.items():
            with _cluster(has_cache_node=fault is not None) as started:
                _put(started, range(PROMPTS // 2))
                try:
                    if fault is not None:
                        os.kill(started[2].pid, fault)
                    took_s = _put(started, range(PROMPTS // 2, 2 * PROMPTS))
                    fault_rates.append(1.5 * PROMPTS * PROMPT_CHUNKS * SPACE.chunk_bytes / took_s / 1e9)
                    late += _get(started, range(turn, 2 * PROMPTS, 7))[1]
                finally:
                    if fault is not None:
                        os.kill(started[2].pid, signal.SIGKILL)

    usual = statistics.median(rates[None])
    return [
        *(
            Figure(
                f"put after the cache node's {fault.name}",
                statistics.median(fault_rates),
                "GB/s",
                "no cache node",
                usual,
                goal_ratio=0.9,
            )
            for fault, fault_rates in rates.items()
            if fault is not None
        ),
        Figure("gets that failed or outlasted their deadline", late, "lost", goal=0),
    ]


if __name__ == "__main__":
    main(
        {"second-pass": second_pass, "failure": failure},
        "cache node: hit rate beyond the agents' memory, and its failure",
    )
