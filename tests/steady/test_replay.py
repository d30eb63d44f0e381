"""Two runs of one seed and schedule have the same admissions and evictions, at the same times."""

import hashlib
import re
import subprocess
import time

import pytest

from kvmesh.agent.agent import Agent
from tests.mesh.agent.tiers.cluster_model import Cluster
from tests.steady.hosts import Setup
from tests.steady.traffic import open_traffic
from tests.support import lockstep, lockstep_plugin

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]  # each run is a process


def record(monkeypatch, events, hook):
    real = getattr(Agent, hook)

    def recording(agent, chunk):
        events.append((hook, agent.settings.name, chunk.key.hex(), time.monotonic()))
        real(agent, chunk)

    monkeypatch.setattr(Agent, hook, recording)


def history(monkeypatch):
    events = []
    record(monkeypatch, events, "_on_admit")
    record(monkeypatch, events, "_on_evict")

    with open_traffic(Setup(disk_write="asked", memory_tokens=100_000), seed=16) as traffic:
        traffic.run(until=lambda: len(events) > 4000)

    cluster = Cluster()
    with cluster.stack:
        cluster.stop_hosts_together(is_volume_full=True)
        cluster.restart(at=0, is_killed=True, how="under a new name")
        cluster.purge(at=1, selection=("all", True))
    return events


def test_equal_schedules_give_equal_histories(request, monkeypatch, tmp_path):
    if lockstep.scheduler is not None:  # one of the processes below
        print("history", hashlib.sha256(repr(history(monkeypatch)).encode()).hexdigest())
        return

    # The runs compete for the cores, so their real timing differs.
    command = [*lockstep_plugin.command(request.config, request.node.nodeid), "-s"]
    runs = [
        subprocess.Popen([*command, *flags, f"--basetemp={tmp_path / str(number)}"], stdout=subprocess.PIPE, text=True)
        for number, flags in enumerate(([], [], ["--schedule=-1"]))
    ]
    try:
        outputs = [run.communicate()[0] for run in runs]
    finally:
        for run in runs:
            run.kill()
            run.wait()

    assert not any(run.returncode for run in runs), outputs
    first, second, other = (re.search(r"history (\w+)", output)[1] for output in outputs)
    assert first == second != other
