"""A host with any NUMA nodes: their files in /sys, and a kernel that notes on which node each MiB of an arena lands.

Its rules are those of Linux's Documentation/admin-guide/mm/numa_memory_policy.rst, and tests/vm/guest/numa.py checks
the same outcomes on a real kernel:

- The default policy starts at the CPU's node, and interleaving at the node that the offset selects. Both fall back to
  the other nodes ("MPOL_INTERLEAVED"). Binding takes the nearest of its nodes ("MPOL_BIND").
- A range's policy is shared by all mappings, and overrides the thread's ("Shared Policy").
- The cpuset restricts every policy ("Memory Policies and cpusets").
- Page cache is dropped only if no permitted node has free memory (``__alloc_pages`` in mm/page_alloc.c).
"""

import errno
import os
from dataclasses import dataclass
from pathlib import Path

from kvmesh.base import syscalls
from kvmesh.base.syscalls import MPOL_BIND, MPOL_DEFAULT, MPOL_INTERLEAVE
from kvmesh.node import memory
from kvmesh.transport import numa

MIB = 1 << 20


@dataclass
class Node:
    cpus: range = range(0)
    free_mib: int = 0
    cache_mib: int = 0
    used_mib: int = 0
    huge_pages: int = 0
    arena_mib: int = 0

    @property
    def total_mib(self):
        return self.free_mib + self.cache_mib + self.used_mib + self.arena_mib


class FakeNumaHost:
    """Replaces the kernel until the test ends. Call `publish` after changing a node."""

    def __init__(self, folder, monkeypatch, nodes, *, in_container=False, cpuset=None, policy=(MPOL_DEFAULT, set())):
        self.nodes = nodes
        self.affinity = {cpu for node in nodes for cpu in node.cpus}
        self._folder = folder / "numa"
        self._in_container = in_container
        self._cpuset = set(range(len(nodes))) if cpuset is None else cpuset
        self._thread_policy = policy
        self._policies = {}
        self._allocated = set()

        monkeypatch.setattr(numa, "NODES", self._folder)
        monkeypatch.setattr(numa, "OWN_STATUS", self._folder / "status")
        monkeypatch.setattr(memory, "MIN_FREE_KIB", self._folder / "min_free_kbytes")
        monkeypatch.setattr(syscalls, "mbind", self._mbind)
        monkeypatch.setattr(syscalls, "get_mempolicy", self._get_mempolicy)
        monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(self.affinity))
        monkeypatch.setattr(os, "sched_setaffinity", self._set_affinity)
        monkeypatch.setattr(os, "posix_fallocate", lambda _, offset, size_bytes: self.touch(offset, size_bytes))
        self.publish()

    @property
    def arena_mib(self):
        return [node.arena_mib for node in self.nodes]

    def publish(self):
        numbered = list(enumerate(self.nodes))
        self._write("has_cpu", _list(number for number, node in numbered if node.cpus))
        self._write("has_memory", _list(number for number, node in numbered if node.total_mib))
        self._write("status", f"Name:\tpython\nMems_allowed_list:\t{_list(self._cpuset)}\nother:\t9")

        for number, node in numbered:
            fields = {"MemTotal": node.total_mib, "MemFree": node.free_mib, "Inactive(file)": node.cache_mib}
            lines = [f"Node {number} {name}: {1024 * mib} kB" for name, mib in fields.items()]
            lines.append(f"Node {number} HugePages_Total: {node.huge_pages}")
            self._write(f"node{number}/meminfo", "\n".join(lines))
            self._write(f"node{number}/cpulist", f"{node.cpus[0]}-{node.cpus[-1]}" if node.cpus else "")

    def touch(self, offset, size_bytes):
        """Allocate a range of the arena, on the first CPU that this thread may use."""
        for mib in sorted(set(_mibs(offset, size_bytes)) - self._allocated):
            permitted = self._permitted_nodes(mib)
            if node := next((node for node in permitted if node.free_mib), None):
                node.free_mib -= 1
            else:
                node = next((node for node in permitted if node.cache_mib), None)
                assert node, "the OOM killer runs"
                node.cache_mib -= 1

            node.arena_mib += 1
            self._allocated.add(mib)
        self.publish()

    def _permitted_nodes(self, mib):
        mode, mask = self._policies.get(mib, self._thread_policy)
        first = next(number for number, node in enumerate(self.nodes) if min(self.affinity) in node.cpus)
        if mode == MPOL_INTERLEAVE:
            first = sorted(mask)[mib % len(mask)]

        numbers = self._cpuset & mask if mode == MPOL_BIND else self._cpuset
        return [self.nodes[number] for number in sorted(numbers, key=lambda number: (number != first, number))]

    def _mbind(self, address, size_bytes, mode, nodes):
        self._check_seccomp()
        if size_bytes and not nodes:
            raise OSError(errno.EINVAL, "no nodes")
        if size_bytes:
            self._policies |= dict.fromkeys(_mibs(_file_offset(address), size_bytes), (mode, set(nodes)))

    def _get_mempolicy(self):
        self._check_seccomp()
        return self._thread_policy

    def _check_seccomp(self):
        if self._in_container:
            raise OSError(errno.EPERM, "refused by seccomp")

    def _set_affinity(self, _pid, cpus):
        if not cpus:
            raise OSError(errno.EINVAL, "no CPUs")
        self.affinity = set(cpus)

    def _write(self, name, text):
        path = self._folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")


def _mibs(offset, size_bytes):
    return range(offset // MIB, (offset + size_bytes) // MIB)


def _list(numbers):
    return ",".join(map(str, sorted(numbers)))


def _file_offset(address):
    for line in Path("/proc/self/maps").read_text().splitlines():
        span, _, offset, *_ = line.split()
        start, end = (int(number, 16) for number in span.split("-"))
        if start <= address < end:
            return int(offset, 16) + address - start
    raise AssertionError("the address is not mapped")
