"""Measures a process's GIL time with ``gil_meter.c``. That time bounds its throughput on any number of cores."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.support.figures import Skip


class Cost(NamedTuple):
    """CPU seconds of one process."""

    cpu_s: float
    gil_s: float
    loop_s: float
    """The part of `gil_s` in the main thread, which runs an agent's event loop."""


class GilMeter:
    """Meters the processes that are started with `environment`. It keeps its files in `folder`."""

    def __init__(self, folder: Path) -> None:
        if sys.version_info[:2] != (3, 11) or not shutil.which("cc"):
            raise Skip("the GIL meter needs Python 3.11 and a C compiler")

        library = folder / "gil_meter.so"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c")], check=True)
        self.environment = {"LD_PRELOAD": str(library), "GIL_METER": str(folder)}
        self._folder = folder

    @contextmanager
    def measuring(self, pid: int, costs: list[Cost]) -> Iterator[None]:
        """Append what the process spends during the block to `costs`."""
        before = self._total(pid)
        yield
        costs.append(Cost(*np.subtract(self._total(pid), before).tolist()))

    def _total(self, pid: int) -> Cost:
        cpu_ns = 0
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):  # the thread has just ended
                cpu_ns += int((thread / "schedstat").read_text().split()[0])

        thread_ids, held_ns, _ = np.fromfile(self._folder / str(pid), np.int64).reshape(-1, 3).T
        return Cost(cpu_ns / 1e9, held_ns.sum() / 1e9, held_ns[thread_ids == pid].sum() / 1e9)


def median(costs: list[Cost]) -> Cost:
    """The median of each field, without the first round, which warms up."""
    return Cost(*np.median(costs[1:], axis=0).tolist())
