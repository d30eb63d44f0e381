"""Compares the last quarter of a soak with its second. The first one fills the caches."""

import threading
from collections import Counter
from statistics import fmean

import psutil

from kvmesh.base.units import MIB
from tests.soak.account import private_bytes

MEMORY_RATIO_MAX = 1.05
CPU_RATIO_MAX = 1.1
HIT_RATE_RATIO_MIN = 0.99
SAMPLE_INTERVAL_S = 2.0


class Trends(threading.Thread):
    """Samples the processes that last for the whole run, by name, and the `counts` of the traffic."""

    def __init__(self, pids, counts):
        super().__init__(name="trends")
        self.is_ending = threading.Event()
        self._pids = pids
        self._counts = counts
        self._memory = [[]]
        """For each quarter: its samples of each process's private bytes."""
        self._totals = [self._read_totals()]
        """The counters at the start, and at the end of each quarter."""

    def run(self):
        while not self.is_ending.wait(SAMPLE_INTERVAL_S):
            self._memory[-1].append({name: private_bytes(pid) for name, pid in self._pids.items()})

    def end_quarter(self):
        self._totals.append(self._read_totals())
        self._memory.append([])

    def table(self):
        lines = [f"{'by quarter':<44}{1:>9}{2:>9}{3:>9}{4:>9}{'4 / 2':>9}"]
        for name, values in self._rows().items():
            lines.append(f"{name:<44}{''.join(f'{value:9.2f}' for value in values)}{values[3] / values[1]:9.3f}")
        return "\n".join(lines)

    def missed_goals(self):
        ratios = {name: values[3] / values[1] for name, values in self._rows().items()}
        missed = [name for name, ratio in ratios.items() if name.startswith("private") and ratio > MEMORY_RATIO_MAX]
        if ratios["CPU ms for a request: all"] > CPU_RATIO_MAX:
            missed.append("CPU ms for a request: all")
        if ratios["hit rate, %"] < HIT_RATE_RATIO_MIN:
            missed.append("hit rate, %")
        return [f"{name} has changed by a factor of {ratios[name]:.3f}" for name in missed]

    def _read_totals(self):
        totals = Counter(dict(self._counts))
        for name, pid in self._pids.items():
            totals[name] = sum(psutil.Process(pid).cpu_times()[:2])
            totals["all"] += totals[name]

        totals["the clients"] = sum(
            psutil.Process().cpu_times()[:2]
        )  # their work is constant, so they show the machine
        return totals

    def _rows(self):
        quarters = [after - before for before, after in zip(self._totals, self._totals[1:], strict=False)]
        rows = {
            "thousand requests": [quarter["requests"] / 1000 for quarter in quarters],
            "hit rate, %": [100 * quarter["loaded_tokens"] / quarter["prompt_tokens"] for quarter in quarters],
        }

        for name in ("all", *self._pids, "the clients"):
            rows[f"CPU ms for a request: {name}"] = [1000 * quarter[name] / quarter["requests"] for quarter in quarters]
        for name in self._pids:
            means = [fmean(sample[name] for sample in samples) for samples in self._memory[:4]]
            rows[f"private MiB: {name}"] = [mean / MIB for mean in means]
        return rows
