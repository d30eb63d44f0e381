"""Runs the inputs of a harness, and checks what must hold for each: no internal error, and bounded memory.

This module imports nothing of kvmesh, which a guided run must instrument as it is imported.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import random
import tempfile
import traceback
import tracemalloc
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from .choices import Case, Choices

MIB = 1 << 20


class Harness(NamedTuple):
    modules: Sequence[str]
    """Each has a context manager ``open_cases(folder)``, which yields its cases."""
    memory_bytes_max: int = 32 * MIB
    """What one input may allocate at a time. No case builds a message or a file of more than about 1 MiB."""


HARNESSES = {
    "wire": Harness(["connections", "chunk_stream", "one_sided"]),
    "node": Harness(["node", "journal"]),
    "files": Harness(["files"], memory_bytes_max=112 * MIB),  # an agent takes 80 MiB to start on an intact disk
    "router": Harness(["router"]),
    "c": Harness(["c_modules"]),
}
INPUT_BYTES_MAX = 600
MEMORY_SAMPLE = 8
"""Memory is slow to measure, so one input in this many is measured. Its bytes decide, so a replay measures it too."""


class LoggedErrors(logging.Handler):
    """Collects the exceptions that are logged as errors. The product catches its own bugs, so they do not propagate."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self._errors: list[BaseException] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.exc_info[1]:
            self._errors.append(record.exc_info[1])

    def raise_first(self) -> None:
        errors = self._errors
        self._errors = []
        if errors:
            raise errors[0]


class Runner:
    """Checks inputs with the cases of one harness."""

    def __init__(self, harness: str, cases: Sequence[Case], logged: LoggedErrors) -> None:
        self._harness = harness
        self._cases = cases
        self._logged = logged
        self.outcomes: Counter[str] = Counter()
        """The number of inputs, by case and outcome."""
        self.findings: dict[str, str] = {}
        """The first failure at each line of code, with the command that replays it."""

    def check(self, data: bytes) -> None:
        choices = Choices(data)
        case = choices.of(self._cases)
        is_measured = zlib.crc32(data) % MEMORY_SAMPLE == 0
        memory_bytes_max = HARNESSES[self._harness].memory_bytes_max

        try:
            with _bounded_memory(memory_bytes_max) if is_measured else contextlib.nullcontext():
                outcome = self._outcome(case, choices)
        except Exception as error:  # noqa: BLE001 - any exception is reported as a bug
            outcome = "FINDING"
            self._record(error, data)
        self.outcomes[f"{case.__name__}: {outcome}"] += 1

    def _outcome(self, case: Case, choices: Choices) -> str:
        try:
            return case(choices)
        finally:
            self._logged.raise_first()  # it says more than the status 500 that the case has seen

    def _record(self, error: Exception, data: bytes) -> None:
        frames = traceback.extract_tb(error.__traceback__)
        line = f"{type(error).__name__} at {frames[-1].filename}:{frames[-1].lineno}"
        replay = f"python -m tests.fuzz.parsers {self._harness} --input {data.hex()}"
        self.findings.setdefault(line, "".join([*traceback.format_exception(error), replay]))


def import_harness(harness: str) -> list[ModuleType]:
    return [importlib.import_module(f"{__package__}.{name}") for name in HARNESSES[harness].modules]


@contextlib.contextmanager
def open_runner(harness: str) -> Iterator[Runner]:
    with contextlib.ExitStack() as stack:
        logged = LoggedErrors()
        logging.getLogger().addHandler(logged)
        stack.callback(logging.getLogger().removeHandler, logged)

        cases: list[Case] = []
        for module in import_harness(harness):
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            cases += stack.enter_context(module.open_cases(Path(folder)))
        yield Runner(harness, cases, logged)


def random_inputs(seed: int) -> Iterator[bytes]:
    rng = random.Random(seed)
    while True:
        yield rng.randbytes(rng.randrange(INPUT_BYTES_MAX))


@contextlib.contextmanager
def _bounded_memory(bytes_max: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes <= bytes_max, f"one input took {peak_bytes} bytes of memory"
