"""Measures a process's GIL hold time with ``gil_meter.c``. GIL time limits throughput on any number of cores."""

from __future__ import annotations

import shutil
import subprocess
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.support.figures import Skip


class Cost(NamedTuple):
    """The CPU time of one process in seconds: in total (`cpu_s`), and while holding the GIL (`gil_s`)."""

    cpu_s: float
    gil_s: float


class GilMeter:
    """Measures the CPU time and GIL hold time of processes started with the variables in `self.environment`.

    `folder` receives the compiled ``LD_PRELOAD`` library and one counter file per process.
    """

    def __init__(self, folder: Path) -> None:
        if sysconfig.get_config_var("Py_GIL_DISABLED") or not shutil.which("cc"):
            raise Skip("the GIL meter needs a Python with a GIL, and a C compiler")

        library = folder / "gil_meter.so"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c")], check=True)
        self.environment = {"LD_PRELOAD": str(library), "GIL_METER": str(folder)}
        self._folder = folder

    @contextmanager
    def measuring(self, pid: int, costs: list[Cost]) -> Iterator[None]:
        """Measure the CPU time and GIL hold time of process `pid` during the block, and append them to `costs`."""
        before = self._total(pid)
        yield
        costs.append(Cost(*np.subtract(self._total(pid), before).tolist()))

    def _total(self, pid: int) -> Cost:
        cpu_ns = 0
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):  # the thread may have exited since /proc was listed
                cpu_ns += int((thread / "schedstat").read_text().split()[0])

        _, held_ns, _ = np.fromfile(self._folder / str(pid), np.int64).reshape(-1, 3).T
        return Cost(cpu_ns / 1e9, held_ns.sum() / 1e9)


def median(costs: list[Cost]) -> Cost:
    """The median CPU and GIL times of `costs`, excluding the first sample (the warm-up round)."""
    return Cost(*np.median(costs[1:], axis=0).tolist())
