"""Measures one connector: ``python -m benchmarks.engines.cost.workloads CONNECTOR MODEL``.

Runs in vLLM's environment, under a `GilMeter`. For each line on stdin it takes the next sample, and prints it as a line
of JSON: the name of the workload, and the costs of `MeteredEngine.measuring`. So several of these processes can take
turns, and meet the same machine even if its speed varies. ``yes | python -m …`` runs one alone.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
from collections.abc import Iterator
from typing import Any

import numpy as np

from benchmarks.engines.cost.engine import MeteredEngine, metered_engine

type Sample = tuple[str, dict[str, float]]

RUNNING = 256
SAMPLE_STEPS = 16
STEP_SAMPLES = 12
CHAT_TOKENS = 1000
"""The shortest prompt of a chat. Their lengths differ by up to one chunk, so that chunks fill in different steps."""
LONG_TOKENS = 100_000
TURN_TOKENS = 1000
TURN_SAMPLES = 3


def chats(engine: MeteredEngine) -> Iterator[Sample]:
    """`RUNNING` short chats. First all of them decode; then one ends and a new one begins in each step."""
    scheduler = engine.scheduler
    decode_steps = STEP_SAMPLES * SAMPLE_STEPS
    for number in range(RUNNING):
        engine.ask(_prompt(number, CHAT_TOKENS + number), decode_steps + 50 + number)
    while scheduler.waiting or not all(request.num_output_tokens for request in scheduler.running):
        engine.step()

    for _ in range(STEP_SAMPLES):
        with engine.measuring(SAMPLE_STEPS) as costs:
            for _ in range(SAMPLE_STEPS):
                engine.step()
        yield "decode", costs

    while len(scheduler.running) == RUNNING:
        engine.step()

    numbers = itertools.count(RUNNING)
    for _ in range(STEP_SAMPLES):
        with engine.measuring(SAMPLE_STEPS) as costs:
            for number in itertools.islice(numbers, SAMPLE_STEPS):
                engine.ask(_prompt(number, CHAT_TOKENS + 17 * number % 256), RUNNING)
                engine.step()
        yield "chat", costs

    scheduler.finish_requests(None, type(scheduler.running[0].status).FINISHED_ABORTED)
    engine.run()


def conversations(engine: MeteredEngine) -> Iterator[Sample]:
    """Long conversations of three turns: a new prompt, a hit in the GPU's cache, and a load from host memory."""

    def turn(tokens: np.ndarray[Any, Any]) -> dict[str, float]:
        with engine.measuring(1) as costs:
            engine.ask(tokens, 2)
            engine.run()
        return costs

    for number in range(TURN_SAMPLES):
        tokens = _prompt(LONG_TOKENS + number, LONG_TOKENS + 2 * TURN_TOKENS)
        yield "new", turn(tokens[:LONG_TOKENS])
        yield "cached", turn(tokens[: LONG_TOKENS + TURN_TOKENS])

        assert engine.scheduler.reset_prefix_cache()
        computed_before = engine.computed_tokens
        yield "loaded", turn(tokens)
        assert engine.computed_tokens - computed_before < 2 * TURN_TOKENS, "the connector has not loaded the history"


def _prompt(seed: int, tokens: int) -> np.ndarray[Any, Any]:
    return np.random.default_rng(seed).integers(0, 128_000, tokens, np.int32)


def main(connector: str, model: str) -> None:
    """Take a sample for each line on stdin."""
    results = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # vLLM logs to stdout

    with results, metered_engine(connector, model) as engine:
        samples = itertools.chain(conversations(engine), chats(engine))
        for _, sample in zip(sys.stdin, samples, strict=False):
            print(json.dumps(sample), file=results, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
