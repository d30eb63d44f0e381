"""Tests of where the arena lies. NUMA nodes 0 and 1 are sockets, node 2 has a CPU but no memory, and node 3 has no
CPUs, like a GPU's memory on Grace. The kernel's counters say where the pages are."""

import contextlib
import ctypes
import json
import os
import struct
import subprocess
import sys
from pathlib import Path

from .agents import Agent, chain
from .hosts import LOGS, create_hosts, shell, wait_until

MIB = 1 << 20
ARENA_MIB = 128
NOISE_MIB = 2
NODES = Path("/sys/devices/system/node")
NODES_WITH_MEMORY = (0, 1, 3)
CPUSET = Path("/sys/fs/cgroup/numa")
ALONE = "--mesh-port 0 --gossip-port 0 --http-port off"
MPOL_PREFERRED = 1
MPOL_BIND = 2
SET_MEMPOLICY = 238


def _by_node(field):
    """A field of the meminfo of each node with memory: in MiB, or as a count of huge pages."""
    Path("/proc/sys/vm/stat_refresh").write_text("1")
    texts = [(NODES / f"node{node}/meminfo").read_text() for node in NODES_WITH_MEMORY]
    values = [int(text.partition(f" {field}:")[2].split()[0]) for text in texts]
    return values if field.startswith("HugePages") else [value // 1024 for value in values]


def _in_container():
    """Refuse mbind, set_mempolicy and get_mempolicy (237 to 239) with EPERM, as the default seccomp profiles of Docker
    and containerd do without CAP_SYS_NICE (containerd's pull request 7167)."""
    rules = [(0x20, 0, 0, 0), (0x35, 0, 2, 237), (0x25, 1, 0, 239), (6, 0, 0, 0x50001), (6, 0, 0, 0x7FFF0000)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    assert not ctypes.CDLL(None).prctl(22, 2, struct.pack("HP", len(rules), ctypes.addressof(code)), 0, 0)


def _on_first_socket():
    os.sched_setaffinity(0, {0})


def _without_preallocation():
    sys.executable = "/bin/false"


def _with_late_preallocation():
    """Start the preallocation late. With an arena of real size, it has barely begun when NIXL registers."""
    launcher = Path("/tmp/late-python")
    launcher.write_text(f'#!/bin/bash\n[[ $* = *prefault* ]] && sleep 12\nexec {sys.executable} "$@"\n')
    launcher.chmod(0o755)
    sys.executable = str(launcher)


def _with_policy(mode, *nodes):
    def set_policy():
        mask = struct.pack("L", sum(1 << node for node in nodes))
        assert not ctypes.CDLL(None).syscall(SET_MEMPOLICY, mode, mask, ctypes.c_long(65))

    return set_policy


def _with_cpuset(nodes):
    shell(f"echo +cpuset > {CPUSET.parent}/cgroup.subtree_control; mkdir -p {CPUSET}")
    (CPUSET / "cpuset.mems").write_text(nodes)
    return lambda: (CPUSET / "cgroup.procs").write_text("0")


@contextlib.contextmanager
def _full_page_cache():
    """Read a large file until the sockets have no free memory, as loading weights does."""
    with open("/dev/vdc", "rb", buffering=0) as weights:  # its pages are dropped when it is closed
        gpu_free_mib = _by_node("MemFree")[2]
        while (free_mib := _by_node("MemFree"))[2] > gpu_free_mib - 8:
            assert weights.read(16 * MIB)

        assert sum(free_mib[:2]) < ARENA_MIB < free_mib[2], free_mib
        yield


@contextlib.contextmanager
def _huge_pages(*counts):
    files = [NODES / f"node{node}/hugepages/hugepages-2048kB/nr_hugepages" for node in NODES_WITH_MEMORY]
    shell("echo 3 > /proc/sys/vm/drop_caches")
    for file, count in zip(files, counts, strict=True):
        file.write_text(str(count))
    assert _by_node("HugePages_Free") == list(counts), f"the kernel has reserved only {_by_node('HugePages_Free')}"

    yield
    shell("sysctl -q vm.nr_hugepages=0")


def _used_mib():
    """The shared memory and the used huge pages of each node."""
    columns = zip(_by_node("Shmem"), _by_node("HugePages_Total"), _by_node("HugePages_Free"), strict=True)
    return [shared_mib + 2 * (total - free) for shared_mib, total, free in columns]


class PlacedAgent(Agent):
    """An agent whose process first runs each of `preparations`."""

    def __init__(self, *preparations, memory_mib=ARENA_MIB, flags="--transports zmq"):
        create_hosts()
        self._memory_mib = memory_mib
        self._before_mib = _used_mib()
        super().__init__(3, f"{ALONE} --memory {memory_mib}MiB {flags}", preparations=preparations)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()
        wait_until(lambda: sum(self.taken_mib()) <= NOISE_MIB, "the arena is freed")

    def taken_mib(self):
        return [now - before for now, before in zip(_used_mib(), self._before_mib, strict=True)]

    def placement(self):
        """The arena's MiB on each node, once all of it is allocated."""
        wait_until(lambda: sum(self.taken_mib()) >= self._memory_mib - NOISE_MIB, "the arena is allocated", 300, 1)
        print("MiB on socket 0, socket 1 and the GPU:", self.taken_mib())
        return self.taken_mib()

    def assert_spread_over_sockets(self):
        *sockets, gpu = self.placement()
        assert gpu <= NOISE_MIB
        assert max(sockets) <= 0.6 * sum(sockets)  # with RDMA, the sum includes 12 MiB of UCX

    def assert_warns(self, reason, remedy):
        """Check the log and ``kvmesh doctor``, which runs outside the agent's container and has none of its flags."""
        _, text = self.command("doctor --json")
        findings = json.loads(text[text.index("{") : text.rindex("}") + 1])["findings"]
        [finding] = [finding for finding in findings if finding["name"] == "numa"]
        print("doctor:", finding["what"], "->", finding["advice"])

        assert reason in finding["what"]
        assert remedy in finding["advice"]
        assert f"{finding['what']}; {finding['advice']}" in self.log()

    def log(self):
        return (LOGS / "h3.log").read_text()


def idle_host_spreads_the_arena():
    for preparations in ([], [_on_first_socket]):
        with PlacedAgent(*preparations) as agent:
            agent.assert_spread_over_sockets()
            assert "NUMA" not in agent.log()


def full_page_cache_leaves_the_gpu_alone():
    with _full_page_cache(), PlacedAgent() as agent:
        agent.assert_spread_over_sockets()


def puts_before_the_preallocation_leave_the_gpu_alone():
    with _full_page_cache(), PlacedAgent(_without_preallocation) as agent:
        for seed in range(15):
            agent.put(chain(seed, 32))

        *sockets, gpu = agent.taken_mib()
        print("MiB on the sockets and the GPU:", sockets, gpu)
        assert sum(sockets) >= 120 - NOISE_MIB
        assert gpu <= NOISE_MIB


def container_spreads_the_arena_and_warns():
    with PlacedAgent(_in_container) as agent:
        agent.assert_spread_over_sockets()
        agent.assert_warns("may take memory of NUMA node 3", "--cpuset-mems=0,1")


def container_with_the_advised_cpuset_leaves_the_gpu_alone():
    with _full_page_cache(), PlacedAgent(_with_cpuset("0,1"), _in_container) as agent:
        assert agent.placement()[2] <= NOISE_MIB
        assert "NUMA" not in agent.log()


def container_on_one_socket_warns():
    with PlacedAgent(_with_cpuset("0,1"), _on_first_socket, _in_container) as agent:
        agent.placement()
        agent.assert_warns("is not spread to NUMA node 1", "a CPU of each NUMA node")


def rdma_registration_keeps_the_arena_spread():
    for preparations in ([_in_container], []):
        with PlacedAgent(_with_late_preallocation, *preparations, flags="") as agent:
            agent.wait_for_state("ready")
            agent.assert_spread_over_sockets()


def numactl_and_cpuset_are_kept():
    for preparation in (_with_policy(MPOL_BIND, 1), _with_cpuset("1")):
        with PlacedAgent(preparation) as agent:
            assert agent.placement()[1] >= ARENA_MIB - NOISE_MIB
            assert "NUMA" not in agent.log()

    with PlacedAgent(_with_policy(MPOL_PREFERRED, 3)) as agent:
        assert agent.placement()[2] >= ARENA_MIB - NOISE_MIB
        agent.assert_warns("the agent's NUMA policy allows", "numactl --membind=0,1")


def arena_larger_than_the_sockets_starts_and_warns():
    memory_mib = sum(_by_node("MemTotal")[:2]) + 64
    with PlacedAgent(memory_mib=memory_mib) as agent:
        assert agent.placement()[2] > 64
        assert agent.get(agent.put(chain(0, 4))) == 4
        agent.assert_warns("takes memory of NUMA node 3", "a smaller --memory")
    assert "oom_kill 0\n" in Path("/proc/vmstat").read_text()


def huge_pages_are_spread_over_the_sockets():
    for preparations in ([], [_on_first_socket], [_in_container]):
        with _huge_pages(64, 64, 0), PlacedAgent(*preparations, flags="--transports zmq --huge-pages") as agent:
            agent.assert_spread_over_sockets()
            assert "NUMA" not in agent.log()


def huge_pages_on_the_gpu_are_reported():
    with _huge_pages(24, 24, 24), PlacedAgent(flags="--transports zmq --huge-pages") as agent:
        assert agent.placement() == [48, 48, 32]
        agent.assert_warns("huge pages are reserved on NUMA node 3", "vm.nr_hugepages_mempolicy")

    # The remedy, as numactl and sysctl carry it out.
    subprocess.run(
        ["sysctl", "-q", "vm.nr_hugepages_mempolicy=8"], preexec_fn=_with_policy(MPOL_BIND, 0, 1), check=True
    )
    assert _by_node("HugePages_Total") == [4, 4, 0]
    shell("sysctl -q vm.nr_hugepages=0")
