"""`Cables`, the test helper that simulates hosts with network namespaces."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.waiting import wait_until

HOLD = """
import sys, time
from tests.hosts.cables import Cables
with Cables([2, 3]) as cables:
    print(*cables.holders, flush=True)
    time.sleep(60)
"""


def test_killed_test_process_leaks_no_network_namespaces() -> None:
    with subprocess.Popen([sys.executable, "-c", HOLD], stdout=subprocess.PIPE, text=True) as run:
        assert run.stdout is not None
        holders = [Path("/proc", pid) for pid in run.stdout.readline().split()]
        assert len(holders) == 3
        assert all(holder.exists() for holder in holders)
        run.kill()
    wait_until(lambda: not any(holder.exists() for holder in holders), 5.0, "their namespaces have gone")
