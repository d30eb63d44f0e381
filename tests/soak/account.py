"""Leak checks at the end of a soak test: read leases, cache memory, file descriptors, threads and processes.

The checks read the agents' stats, their logs and /proc. Each returns descriptions of the problems that it finds.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path

from tests.support.cluster import Process
from tests.support.content import MIB
from tests.support.proxied_agents import Node

PRIVATE_BYTES_MAX = 256 * MIB
"""Limit on an agent's resident memory outside its arena (the shared-memory KV cache), including Python and libzmq."""
DESCRIPTORS_PER_PEER_MAX = 16
"""Limit on an agent's file descriptors per peer.

Covers control and data connections in both directions, their eventfds, and the transport backends' descriptors.
"""
DESCRIPTORS_OWN_MAX = 48
THREADS_MAX = 40


def outstanding(node: Node) -> str:
    """Describe the read leases and write reservations still held in a node's chunk store. Empty if there are none."""
    store = node.stats("store")
    found = {name: store[name] for name in ("leases", "leased_chunks", "reserved_chunks") if store[name]}
    return str(found) if found else ""


def arena(node: Node) -> list[str]:
    """Check that a node's arena (its shared-memory KV cache) has leaked no space and has had no corrupt chunk.

    Every used byte must belong to a stored chunk, or be quarantined (withheld from reuse after corruption).
    """
    store = node.stats("store")
    accounted_bytes = store["chunk_bytes"] + store["quarantined_bytes"]
    problems = []
    if store["used_bytes"] != accounted_bytes:
        problems.append(f"{store['used_bytes']} bytes of the arena are used, and chunks have {accounted_bytes}")
    if store["corrupt"]:
        problems.append(f"{store['corrupt']} chunks were taken out as changed in memory, and nobody changed them")
    return problems


def process(node: Node, peers: int) -> list[str]:
    """Check the descriptors, threads and private memory of a node's process against their limits."""
    pid = node.process.pid
    problems = []
    descriptors = node.descriptors()
    if descriptors > DESCRIPTORS_OWN_MAX + DESCRIPTORS_PER_PEER_MAX * peers:
        problems.append(f"{descriptors} descriptors are open: {_kinds(pid)}")

    threads = len(os.listdir(f"/proc/{pid}/task"))
    if threads > THREADS_MAX:
        problems.append(f"{threads} threads run")

    if private_bytes(pid) > PRIVATE_BYTES_MAX:
        problems.append(f"it has {private_bytes(pid) / MIB:.0f} MiB beside its arena")
    return problems


def private_bytes(pid: int) -> int:
    """Return a process's anonymous resident memory. This excludes an agent's KV cache, which is in a shared memfd."""
    status = Path(f"/proc/{pid}/status").read_text()
    match = re.search(r"^RssAnon:\s+(\d+) kB", status, re.MULTILINE)
    return int(match[1]) * 1024 if match else 0


def _kinds(pid: int) -> dict[str, int]:
    kinds: dict[str, int] = {}
    for name in os.listdir(f"/proc/{pid}/fd"):
        kind = re.sub(r"\d+", "N", os.readlink(f"/proc/{pid}/fd/{name}"))
        kinds[kind] = kinds.get(kind, 0) + 1
    return kinds


def logs(processes: Iterable[Process]) -> list[str]:
    """Return the ERROR lines and tracebacks in the agents' logs: no peer failure or network fault may cause any.

    Reports of disk corruption are ignored, because the soak test corrupts disks on purpose.
    """
    return sorted(
        {
            f"{process.name} says: {line}"
            for process in processes
            for line in process.log.splitlines()
            if (" ERROR " in line and "check the disk" not in line) or line.startswith("Traceback")
        }
    )


def strays(marker: str) -> list[str]:
    """Find running processes that have `marker` in their environment."""
    found = []
    for name in os.listdir("/proc"):
        try:
            if name.isdigit() and marker.encode() in Path(f"/proc/{name}/environ").read_bytes():
                found.append(f"process {name}: {Path(f'/proc/{name}/cmdline').read_bytes().replace(bytes(1), b' ')!r}")
        except OSError:
            continue
    return found
