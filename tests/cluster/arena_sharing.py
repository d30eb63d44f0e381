"""Helpers that transfer KV chunks between two agent processes by shared memory or NIXL, and inspect how a process maps
an arena (an agent's host-memory cache)."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvmesh.transport.nixl.nixl_backend import nixl_missing_reason
from tests.support.cluster import COMMAND_TIMEOUT_S, Cluster, Process

BACKENDS = ["shm", pytest.param("nixl", marks=pytest.mark.skipif(bool(nixl_missing_reason()), reason="no NIXL"))]
SHARE = """
import sys, torch, kvmesh
from tests.support.chunks import SPACE, chain_of, put
from tests.support.waiting import wait_until

with kvmesh.connect(sys.argv[1]) as a, kvmesh.connect(sys.argv[2]) as b:
    firsts = iter(range(1 << 20))

    def shared():
        chain = chain_of(SPACE, 2, next(firsts))
        tensors = put(a, SPACE, chain)
        wait_until(lambda: any(node["run_chunks"] == 2 for node in b.locate(chain)["holders"]), 20, "b knows the chain")
        with b.get(SPACE, chain, deadline_s=10) as hit:
            assert hit.count == 2 and all(map(torch.equal, hit, tensors))
        return b.stats()["transport"]["bytes_read_" + sys.argv[3]]

    wait_until(shared, 30, "chunks come by the backend")  # the first reads do not wait for it
"""


def share(cluster: Cluster, backend: str, *flags: str, memory: str = "16MiB") -> tuple[Process, Process]:
    """Start two agents, and run a client process that stores chunks on the first and fetches them through the second
    over the transport `backend`. Return both agents."""
    flags = ("--transports", backend, *flags)
    a = cluster.agent("a", memory=memory, flags=flags)
    b = cluster.agent("b", memory=memory, flags=flags, join=[a.gossip_address])
    command = [sys.executable, "-c", SHARE, a.socket, b.socket, backend]
    subprocess.run(command, check=True, timeout=COMMAND_TIMEOUT_S, cwd=Path(__file__).parents[2])
    return a, b


def mappings(pid: int) -> list[list[str]]:
    """The ``VmFlags`` in /proc/PID/smaps of each mapping of an arena (an agent's host-memory cache)."""
    found = re.findall(r"kvmesh-arena.*?VmFlags:([^\n]*)", Path(f"/proc/{pid}/smaps").read_text(), re.DOTALL)
    return [flags.split() for flags in found]
