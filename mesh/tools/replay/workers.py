"""Runs the simulations of a replay on several cores, and reports their progress.

Each gets a forked process, so all share the trace's memory, and a simulation's own is freed when it ends. The caller
must have no other threads.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import Any, Final, NamedTuple

from kvmesh.base.errors import KVMeshError
from kvmesh.tools.replay.model import OnRequest

WORKERS_MAX: Final = 4
"""Each holds the chunks of a whole simulated cluster, so more cores must not mean more memory without end."""
FORKED_CHUNKS_MIN: Final = 20_000
"""A trace with fewer chunks is simulated in the caller's process: that takes a few seconds at most."""
REPORT_INTERVAL_S: Final = 0.2

type Result = dict[str, Any]


class Simulation(NamedTuple):
    """One pass over the trace."""

    run: Callable[[OnRequest], Result]
    cost: int
    """The work for a request, relative to the other simulations."""


class _Worker(NamedTuple):
    process: BaseProcess
    number: int
    """The index of its simulation."""


def workers_for(chunks: int) -> int:
    """How many simulations to run at once, for a trace whose prompts have so many chunks in all."""
    return 1 if chunks < FORKED_CHUNKS_MIN else min(len(os.sched_getaffinity(0)), WORKERS_MAX)


def run_all(simulations: Sequence[Simulation], workers: int, on_work: Callable[[int], None]) -> list[Result]:
    """The results, in order. `on_work` gets the cost of the requests that were served since its last call.

    No process outlives the call. Raises `KVMeshError` if one is killed, and whatever a simulation raises.
    """
    if workers == 1:
        return [simulation.run(partial(on_work, simulation.cost)) for simulation in simulations]

    waiting = deque(sorted(range(len(simulations)), key=lambda number: -simulations[number].cost))
    running: dict[Connection, _Worker] = {}
    results: dict[int, Result] = {}
    try:
        while waiting or running:
            while waiting and len(running) < workers:
                number = waiting.popleft()
                _start(simulations[number], number, running)

            for pipe in wait(list(running)):
                assert isinstance(pipe, Connection)
                message = _receive(pipe, running[pipe].process)
                if isinstance(message, int):
                    on_work(message)
                else:
                    results[running[pipe].number] = message
                    _stop(pipe, running)
    finally:
        for pipe in list(running):
            _stop(pipe, running)
    return [results[number] for number in range(len(simulations))]


def _start(simulation: Simulation, number: int, running: dict[Connection, _Worker]) -> None:
    context = multiprocessing.get_context("fork")
    reader, writer = context.Pipe(duplex=False)
    process = context.Process(target=_work, args=(simulation, writer, [reader, *running]))
    with writer, _without_ctrl_c():
        process.start()
        running[reader] = _Worker(process, number)


def _stop(pipe: Connection, running: dict[Connection, _Worker]) -> None:
    with _without_ctrl_c(), pipe:
        process = running.pop(pipe).process
        process.kill()
        process.join()
        process.close()


@contextmanager
def _without_ctrl_c() -> Iterator[None]:
    """Put off Ctrl-C until the block ends. A process that is forked in it never gets one."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _receive(pipe: Connection, process: BaseProcess) -> int | Result:
    try:
        message: int | Result | Exception = pipe.recv()
    except EOFError:
        process.join()
        raise KVMeshError(
            f"a simulation was killed (exit code {process.exitcode}), perhaps for lack of memory: give smaller sizes, "
            "or run one at a time with `taskset -c 0`"
        ) from None

    if isinstance(message, Exception):
        raise message
    return message


def _work(simulation: Simulation, pipe: Connection, readers: Sequence[Connection]) -> None:
    """Send the work done, and then the result. If the parent is killed, the next message fails, and ends the worker."""
    for reader in readers:
        reader.close()
    gc.freeze()  # a collection would write to the trace's pages, and so copy them

    work = 0
    reported_at = time.monotonic()

    def count() -> None:
        nonlocal work, reported_at
        work += simulation.cost
        if time.monotonic() - reported_at >= REPORT_INTERVAL_S:
            pipe.send(work)
            work = 0
            reported_at = time.monotonic()

    with suppress(BrokenPipeError):
        try:
            result: Result | Exception = simulation.run(count)
        except Exception as error:  # noqa: BLE001 - the parent raises it
            error.add_note(traceback.format_exc())
            result = error
        pipe.send(work)
        pipe.send(result)
