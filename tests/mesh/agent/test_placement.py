"""Where an agent's arena lands on hosts with several NUMA nodes, and what the agent and ``kvmesh doctor`` say of it."""

import os
import shutil

import pytest

import kvmesh
from kvmesh.agent import prefault
from kvmesh.base.syscalls import MPOL_BIND, MPOL_INTERLEAVE
from kvmesh.cli.doctor.checks import examine
from kvmesh.node import memory
from kvmesh.node.host import host_facts
from kvmesh.transport import numa
from tests.support.numa import MIB, FakeNumaHost, Node

ARENA_MIB = 128
MPOL_LOCAL = 4


def two_sockets(free_mib=256, cache_mib=0, used_mib=0):
    return [Node(cpus, free_mib, cache_mib, used_mib) for cpus in (range(96), range(96, 192))]


def grace(**sockets):
    return [*two_sockets(**sockets), Node(free_mib=512)]


def grace_with_full_page_cache():
    return grace(free_mib=0, cache_mib=256)


@pytest.fixture
def make_host(tmp_path, monkeypatch):
    monkeypatch.setattr(prefault, "MADV_POPULATE_READ", 0)  # MADV_NORMAL, so that no real memory is taken
    return lambda nodes, **terms: FakeNumaHost(tmp_path, monkeypatch, nodes, **terms)


def start(agents, memory_mib=ARENA_MIB, *, allocated=True):
    return agents.start("a", memory=memory_mib * MIB, allocated=allocated)


def preallocate(agent, **callbacks):
    return prefault.prefault(agent.arena.fileno(), agent.arena.size_bytes, os.getppid(), **callbacks)


def doctor(agents, memory_mib=ARENA_MIB, *, huge_pages=False):
    findings = examine(agents.directory / "a.sock", "127.0.0.1", 0, 0, memory_mib * MIB, kvmesh.connect, huge_pages)
    return {finding.name: finding for finding in findings}


@pytest.mark.parametrize("affinity", [range(192), range(4)], ids=["all CPUs", "CPUs of one socket"])
@pytest.mark.parametrize("nodes", [two_sockets, grace, grace_with_full_page_cache])
def test_arena_is_spread_over_the_sockets_only(agents, make_host, caplog, nodes, affinity):
    host = make_host(nodes())
    host.affinity = set(affinity)
    start(agents)

    assert host.arena_mib[:2] == [64, 64]
    assert "NUMA" not in caplog.text


def test_arena_is_spread_in_a_container(agents, make_host, caplog):
    host = make_host(two_sockets(), in_container=True)
    start(agents)

    assert host.arena_mib == [64, 64]
    assert host.affinity == set(range(192))
    assert "NUMA" not in caplog.text


@pytest.mark.parametrize("in_container", [False, True])
def test_node_without_memory_takes_no_turn(agents, make_host, in_container):
    host = make_host([*two_sockets(), Node(range(192, 200))], in_container=in_container)
    start(agents)
    assert host.arena_mib == [64, 64, 0]


def test_puts_before_the_preallocation_take_no_gpu_memory(agents, make_host):
    host = make_host(grace_with_full_page_cache())
    start(agents, allocated=False)
    host.touch(0, ARENA_MIB * MIB)
    assert host.arena_mib[2] == 0


def test_full_socket_leaves_its_share_to_the_other(agents, make_host):
    host = make_host([Node(range(2), used_mib=256), Node(range(2, 4), cache_mib=256), Node(free_mib=512)])
    start(agents)
    assert host.arena_mib == [0, ARENA_MIB, 0]


@pytest.mark.parametrize(
    ("terms", "expected_mib"),
    [
        ({"policy": (MPOL_BIND, {1})}, [0, 128, 0]),
        ({"policy": (MPOL_BIND, {2})}, [0, 0, 128]),
        ({"policy": (MPOL_INTERLEAVE, {0, 2})}, [64, 0, 64]),
        ({"policy": (MPOL_LOCAL, set())}, [128, 0, 0]),
        ({"cpuset": {1}}, [0, 128, 0]),
        ({"cpuset": {2}}, [0, 0, 128]),
        ({"cpuset": {1, 2}}, [0, 128, 0]),
        ({"cpuset": {0, 1}, "in_container": True}, [64, 64, 0]),
    ],
)
def test_numactl_and_cpuset_are_kept(agents, make_host, terms, expected_mib):
    host = make_host(grace(), **terms)
    start(agents)
    assert host.arena_mib == expected_mib


@pytest.mark.parametrize("allocated", [True, False], ids=["preallocated", "filled by engines"])
def test_arena_larger_than_the_sockets_starts_and_overflows(agents, make_host, caplog, allocated):
    host = make_host(grace(free_mib=48))
    start(agents, allocated=allocated)
    host.touch(0, ARENA_MIB * MIB)

    assert host.arena_mib == [48, 48, 32]
    assert "takes memory of NUMA node 2" in caplog.text


def test_restarted_agent_waits_for_the_old_arena_instead_of_taking_gpu_memory(agents, make_host):
    host = make_host(grace(free_mib=32, used_mib=224))

    def free_old_arena():
        for socket in host.nodes[:2]:
            socket.cache_mib, socket.used_mib = socket.used_mib, 0
        host.publish()
        return True

    assert preallocate(start(agents, allocated=False), on_short=free_old_arena, on_overflow=pytest.fail)
    assert host.arena_mib[2] == 0


def test_arena_overflows_if_the_sockets_fill_up_after_the_start(agents, make_host):
    host = make_host(grace())
    agent = start(agents, allocated=False)
    host.nodes[:2] = two_sockets(free_mib=32, used_mib=224)
    host.publish()

    overflows = []
    assert preallocate(agent, on_short=lambda: True, on_overflow=lambda: overflows.append(1))
    assert host.arena_mib == [32, 32, 64]
    assert overflows


def test_preallocation_does_not_count_gpu_memory_that_the_cpuset_excludes(agents, make_host):
    host = make_host(grace(free_mib=48), cpuset={0, 1}, in_container=True)
    assert not preallocate(start(agents, allocated=False))
    assert 0 < sum(host.arena_mib) < 96


def test_host_facts_and_doctor_do_not_count_gpu_memory(agents, make_host):
    make_host(grace(free_mib=32, cache_mib=16, used_mib=64))
    memory.MIN_FREE_KIB.write_text("4096")

    facts = host_facts()
    assert (facts.memory_total_bytes, facts.memory_available_bytes) == (224 * MIB, 90 * MIB)
    assert doctor(agents)["memory"].status == "warning"


@pytest.mark.parametrize("agent_runs", [True, False], ids=["beside the agent", "before its start"])
@pytest.mark.parametrize(
    ("nodes", "terms", "reason", "remedy"),
    [
        (grace(), {"in_container": True}, "may take memory of NUMA node 2", "--cpuset-mems=0,1"),
        (grace(), {"policy": (MPOL_INTERLEAVE, {0, 1})}, "NUMA policy allows", "numactl --membind=0,1"),
        (grace(free_mib=48), {}, "does not fit", "a smaller --memory"),
        (two_sockets(), {"in_container": True}, "not spread to NUMA node 1", "a CPU of each NUMA node"),
    ],
    ids=["container", "numactl", "too large", "CPUs of one socket"],
)
def test_agent_and_doctor_name_the_remedy(agents, make_host, caplog, agent_runs, nodes, terms, reason, remedy):
    make_host(nodes, **terms).affinity = {0, 1}
    if agent_runs:
        start(agents, allocated=False)
        assert reason in caplog.text
        assert remedy in caplog.text
        shutil.rmtree(numa.NODES)  # doctor does not depend on sharing the agent's container

    finding = doctor(agents)["numa"]
    assert finding.status == "warning"
    assert reason in finding.what
    assert remedy in finding.advice


@pytest.mark.parametrize("terms", [{}, {"policy": (MPOL_BIND, {0, 1})}, {"cpuset": {0, 1}, "in_container": True}])
def test_remedies_keep_gpu_memory_free_and_end_the_warning(agents, make_host, terms):
    host = make_host(grace_with_full_page_cache(), **terms)
    start(agents)

    assert host.arena_mib[2] == 0
    assert "numa" not in doctor(agents)


def test_doctor_reports_huge_pages_in_gpu_memory(agents, make_host):
    host = make_host(grace(), in_container=True)
    assert "numa" not in doctor(agents, huge_pages=True)

    host.nodes[2].huge_pages = 8
    host.publish()
    assert "nr_hugepages_mempolicy" in doctor(agents, huge_pages=True)["numa"].advice


@pytest.mark.parametrize("missing", ["has_cpu", "has_memory", "status", "node0/meminfo", "node1/cpulist"])
def test_arena_is_allocated_if_sys_cannot_be_read(agents, make_host, monkeypatch, missing):
    host = make_host(grace())
    (numa.NODES / missing).unlink()
    monkeypatch.setattr(host, "publish", lambda: None)
    start(agents)

    assert sum(host.arena_mib) == ARENA_MIB
    assert host_facts().memory_total_bytes > 0
