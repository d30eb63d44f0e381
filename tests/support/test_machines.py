"""The tests fit the machine that runs them, and keep apart from its user's own cluster."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvmesh.base.units import GIB
from kvmesh.node.memory import Memory
from tests.support import workers
from tests.support.cores import with_cores
from tests.support.isolation import NO_AGENT, isolate_environment

ROOT = Path(__file__).parents[2]


def test_users_settings_are_removed_and_downloads_keep_their_proxy():
    environment = {
        "KVMESH_JOIN": "seed:7951",
        "KVMESH_SOCKET": "/run/kvmesh/agent.sock",
        "KVMESH_VLLM": "python",
        "HTTP_PROXY": "http://proxy:3128",
        "all_proxy": "socks5://proxy:1080",
        "https_proxy": "http://proxy:3128",
        "NO_PROXY": ".example.com,localhost",
        "COLUMNS": "200",
    }

    isolate_environment(environment)

    assert environment == {
        "KVMESH_SOCKET": NO_AGENT,
        "KVMESH_CONFIG": "/dev/null",
        "KVMESH_VLLM": "python",
        "https_proxy": "http://proxy:3128",
        "no_proxy": ".example.com,localhost,127.0.0.1,::1",
        "NO_PROXY": ".example.com,localhost,127.0.0.1,::1",
    }


@pytest.mark.parametrize(
    ("cores", "memory_gib", "limits", "count"),
    [
        (2, 24, {}, 4),
        (192, 1024, {}, 16),
        (192, 12, {}, 8),
        (8, 1, {}, 1),
        (192, 1024, {"cpu.max": "250000 100000"}, 6),
        (4, 1024, {"cpu.max": "max 100000"}, 8),
        (192, 1024, {"cpu/cpu.cfs_quota_us": "100000", "cpu/cpu.cfs_period_us": "100000"}, 2),
        (4, 1024, {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 8),
    ],
)
def test_number_of_workers_suits_cores_memory_and_cpu_limit(monkeypatch, tmp_path, cores, memory_gib, limits, count):
    (tmp_path / "cpu").mkdir()
    for name, text in limits.items():
        (tmp_path / name).write_text(f"{text}\n")
    process = SimpleNamespace(cpu_affinity=lambda: range(cores))
    monkeypatch.setattr(workers, "CGROUPS", tmp_path)
    monkeypatch.setattr(workers, "psutil", SimpleNamespace(Process=lambda: process))
    monkeypatch.setattr(workers, "memory_now", lambda: Memory(memory_gib * GIB, memory_gib * GIB))

    assert workers.worker_count(workers_per_core=2) == count


def test_make_stops_at_once_on_another_system(tmp_path):
    (tmp_path / "uname").write_text("#!/bin/sh\necho Darwin\n")
    (tmp_path / "uname").chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}

    ran = subprocess.run(["make", "--dry-run", "demo"], cwd=ROOT, env=environment, capture_output=True, text=True)

    assert (ran.returncode, "set-up" in ran.stdout) == (2, False)
    assert "only on Linux, and this is Darwin. Use a Linux container" in ran.stderr


@pytest.mark.parametrize("cores", ["abc", "0", "1.5"])
def test_make_refuses_cores_that_it_cannot_fake(cores):
    ran = subprocess.run(["make", "help", f"CORES={cores}"], cwd=ROOT, capture_output=True, text=True)

    assert (ran.returncode, "give a number" in ran.stderr) == (2, True)


@pytest.mark.slow  # starts an interpreter
def test_faked_cores_reach_the_lanes_and_the_checksum_threads():
    code = "from kvmesh.client.checksums import *; from kvmesh.transport.zmq.lanes import *"
    command = [sys.executable, "-c", f"{code}; print(lane_count(), CHECKSUM_THREADS)"]

    assert subprocess.check_output(command, env=os.environ | with_cores(192), text=True) == "8 8\n"
