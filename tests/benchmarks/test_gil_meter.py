"""The GIL meter reads CPython's internals, so each Python is checked with work whose share of the GIL is known."""

import os
import subprocess
import sys

import pytest

from benchmarks.support.figures import Skip
from benchmarks.support.gil_meter import GilMeter

WORKER = """
import hashlib, sys, time
data = bytes(1 << 22)
print(flush=True)
for line in sys.stdin:
    end = time.thread_time() + 0.1
    while time.thread_time() < end:
        eval(line)
    print(flush=True)
"""


@pytest.mark.slow  # compiles the meter
@pytest.mark.parametrize(("work", "share"), [("sum(range(100_000))", 1), ("hashlib.sha256(data)", 0)])
def test_meter_counts_only_the_cpu_time_with_the_gil(tmp_path, work, share):
    try:
        meter = GilMeter(tmp_path)
    except Skip as why:
        pytest.skip(str(why))

    costs = []
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", WORKER], env=os.environ | meter.environment, **pipes) as worker:
        worker.stdout.readline()
        with meter.measuring(worker.pid, costs):
            print(work, file=worker.stdin, flush=True)
            worker.stdout.readline()

    assert costs[0].gil_s / costs[0].cpu_s == pytest.approx(share, abs=0.25)
