"""Memory mappings of the arena (an agent's host memory cache) when two agents and an engine share chunks.

Mapping must work on Python builds that lack some ``os`` functions, and the mappings must be excluded from core dumps.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

import kvmesh
from tests.cluster.arena_sharing import BACKENDS, mappings, share
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]  # each test starts several processes

HIDE = """
import fcntl, mmap, os, select, signal, socket
for module, names in (
    (os, ("memfd_create", "MFD_", "pidfd_open", "P_PIDFD", "RWF_", "copy_file_range")),
    (fcntl, ("F_ADD_SEALS", "F_GET_SEALS", "F_SEAL_")),
    (mmap, "MADV_FREE"),
    (select, "EPOLLEXCLUSIVE"),
    (signal, "pidfd_send_signal"),
    (socket, ("TCP_NOTSENT_LOWAT", "SO_INCOMING_CPU", "IPPROTO_MPTCP", "IPV6_DONTFRAG")),
):
    for name in [name for name in dir(module) if name.startswith(names)]:
        delattr(module, name)
"""
"""A script that removes the names that Debian's Python has and conda-forge's lacks."""


@pytest.mark.parametrize("backend", BACKENDS)
def test_cluster_runs_on_conda_python_that_lacks_os_memfd_create(
    backend: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(HIDE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    subprocess.run([sys.executable, "-c", "import os; assert not hasattr(os, 'memfd_create')"], check=True)
    with Cluster(tmp_path) as cluster:
        a, b = share(cluster, backend)
        router = cluster.router("r", join=[a.gossip_address], flags=("--port", "0"))
        findings = json.loads(cluster.command("doctor", "--json", "--agent", str(a.socket)).stdout)["findings"]
        assert {finding["status"] for finding in findings if finding["name"] in ("agent", "shared memory")} == {"ok"}
        for process in (router, a, b):
            process.stop()
            assert "Traceback" not in process.log


@pytest.mark.parametrize("backend", BACKENDS)
def test_arena_is_excluded_from_core_dumps(backend: str, tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        _, b = share(cluster, backend)
        agent = psutil.Process(b.pid)
        wait_until(
            lambda: not any("kvmesh.agent.prefault" in process.cmdline() for process in agent.children()),
            30,
            "prefault",
        )
        with kvmesh.connect(b.socket):
            found = [
                flags for process in (psutil.Process(), agent, *agent.children()) for flags in mappings(process.pid)
            ]
        # The client has two mappings and the agent one. shm adds the peer's arena, and NIXL one per child process.
        assert len(found) >= {"shm": 4, "nixl": 5}[backend]
        assert all("dd" in flags for flags in found)
