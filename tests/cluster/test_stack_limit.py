"""What a deeply nested message costs a node does not depend on the stack limit that its shell had."""

import contextlib
import re
import resource
import socket
from pathlib import Path

import pytest

from kvmesh.base.units import MIB
from kvmesh.protocol import messages
from tests.support.cluster import Cluster

pytestmark = pytest.mark.cluster
UNLIMITED = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)


@contextlib.contextmanager
def unlimited_stack():
    """Children inherit it."""
    before = resource.getrlimit(resource.RLIMIT_STACK)
    if before[1] != resource.RLIM_INFINITY:
        pytest.skip("the stack has a hard limit")

    resource.setrlimit(resource.RLIMIT_STACK, UNLIMITED)
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_STACK, before)


def peak_memory_bytes(pid):
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])


def test_nested_message_takes_little_memory_under_an_unlimited_stack(tmp_path):
    with Cluster(tmp_path) as cluster, socket.socket(socket.AF_UNIX) as client:
        with unlimited_stack():
            agent = cluster.agent("a")
        before = peak_memory_bytes(agent.pid)

        client.connect(str(agent.socket))
        client.sendall(messages.framed(b"\x91" * MIB + b"\x00"))
        while client.recv(4096):
            pass

        assert peak_memory_bytes(agent.pid) - before < 64 * MIB
