"""Prefaulting: the agent allocates the arena's pages up front without changing their contents."""

import asyncio
import logging
import os
import resource

import psutil
import pytest

import kvmesh
from kvmesh.agent import prefault
from kvmesh.agent import process as agent_process
from kvmesh.node.memory import Memory
from kvmesh.protocol.arena import Arena
from tests.support.cluster import Cluster
from tests.support.numa import FakeNumaHost, Node
from tests.support.waiting import wait_until

MIB = 1 << 20
FULL_HOST = """
import os, psutil
real = psutil.virtual_memory
psutil.virtual_memory = lambda: real()._replace(available=1 << 20) if os.path.exists({flag!r}) else real()
"""
OTHER_NODES = """
from pathlib import Path
from kvmesh.transport import numa
numa.NODES = Path({folder!r})
numa.OWN_STATUS = numa.NODES / "status"
"""


@pytest.fixture
def arena():
    made = Arena.create(40 * MIB)
    yield made
    made.close()


def taken_bytes(arena: Arena) -> int:
    return os.fstat(arena.fileno()).st_blocks * 512


def test_prefault_allocates_whole_arena_and_keeps_content(arena: Arena):
    arena.view(20 * MIB, 3)[:] = b"abc"
    assert taken_bytes(arena) < MIB
    assert prefault.prefault(arena.fileno(), arena.size_bytes, os.getppid())
    assert taken_bytes(arena) == 40 * MIB
    assert bytes(arena.view(20 * MIB, 3)) == b"abc"


def test_prefault_stops_when_agent_is_gone(arena: Arena):
    assert prefault.prefault(arena.fileno(), arena.size_bytes, os.getpid())
    assert taken_bytes(arena) == 0


def test_prefault_leaves_memory_reserve(arena: Arena, monkeypatch: pytest.MonkeyPatch):
    total = 64 * MIB
    monkeypatch.setattr(prefault, "memory_now", lambda: Memory(total, 34 * MIB - taken_bytes(arena)))
    assert not prefault.prefault(arena.fileno(), arena.size_bytes, os.getppid())
    assert taken_bytes(arena) == 32 * MIB


@pytest.mark.parametrize(("host_gib", "is_whole"), [(2048, True), (1040, False)])
def test_prefault_reserve_is_small_in_cgroup_and_large_on_host(monkeypatch, host_gib, is_whole):
    """An arena of 1 TiB, in a cgroup that has 4 GiB more."""
    limit, host, taken = 1028 << 30, host_gib << 30, [256 * MIB]
    monkeypatch.setattr(prefault, "PREFAULT_STEP_BYTES", 512 * MIB)
    monkeypatch.setattr(prefault, "memory_now", lambda: Memory(limit, limit - taken[0], Memory(host, host - taken[0])))
    monkeypatch.setattr(os, "posix_fallocate", lambda _fd, _offset, size: taken.append(taken.pop() + size))
    assert prefault.prefault(-2, 1 << 40, os.getppid()) == is_whole


@pytest.mark.parametrize("advice", [prefault.MADV_POPULATE_READ, 9999], ids=["Linux 5.14", "older"])
def test_engines_see_how_much_of_the_arena_is_allocated(arena: Arena, monkeypatch, advice):
    monkeypatch.setattr(prefault, "MADV_POPULATE_READ", advice)
    mapped = Arena(arena.fileno(), arena.size_bytes, writable=True, tracks_allocation=True)
    arena.view(20 * MIB, 3)[:] = b"abc"
    for size_bytes in (0, 16 * MIB, 40 * MIB):
        assert prefault.prefault(arena.fileno(), size_bytes, os.getppid())
        assert mapped.allocated_bytes() == size_bytes


def test_put_into_a_prefaulted_arena_causes_few_page_faults(agents):
    agent = agents.start("a")
    assert prefault.prefault(agent.arena.fileno(), agent.arena.size_bytes, os.getppid())
    space = kvmesh.Namespace(model="m", revision="r", dtype="uint8", layers=16, kv_heads=8, head_dim=128)
    mesh, faults = agents.mesh("a"), []
    for token in (1, 2):  # the first iteration imports modules
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        mesh.put(space, {space.chain([token] * 256)[0]: lambda view: view.numpy().fill(1)})
        faults.append(resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before)
    assert faults[1] < space.chunk_bytes // 4096 // 4


def test_prefault_that_waits_for_memory_stops_when_agent_is_gone(arena: Arena, monkeypatch):
    monkeypatch.setattr(prefault, "memory_now", lambda: Memory(64 * MIB, 0))

    def lose_agent():
        monkeypatch.setattr(os, "getppid", lambda: -1)
        return True

    assert prefault.prefault(arena.fileno(), arena.size_bytes, os.getppid(), lose_agent)
    assert taken_bytes(arena) == 0


@pytest.mark.slow  # starts a process
def test_agent_hears_that_the_arena_overflows_the_sockets(arena, tmp_path, monkeypatch):
    with pytest.MonkeyPatch.context() as only_the_files:
        FakeNumaHost(tmp_path, only_the_files, [Node(range(2), free_mib=8), Node(free_mib=512)])
    (tmp_path / "sitecustomize.py").write_text(OTHER_NODES.format(folder=str(tmp_path / "numa")))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)

    warnings = []
    asyncio.run(agent_process._preallocate(arena, warnings.append))

    assert taken_bytes(arena) == arena.size_bytes
    assert [warning["remedy"] for warning in warnings] == ["use a smaller --memory"]


@pytest.mark.slow  # starts a process, which retries after a second
@pytest.mark.parametrize("is_freed", [True, False], ids=["memory is freed", "the agent stops"])
def test_agent_warns_once_of_a_shortage_and_allocates_after_it(arena, tmp_path, monkeypatch, caplog, is_freed):
    flag = tmp_path / "full"
    flag.touch()
    (tmp_path / "sitecustomize.py").write_text(FULL_HOST.format(flag=str(flag)))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    caplog.set_level(logging.INFO, agent_process.__name__)

    async def preallocate():
        task = asyncio.create_task(agent_process._preallocate(arena, pytest.fail))
        await asyncio.to_thread(wait_until, lambda: "can spare" in caplog.text, 60, "the agent warns")
        assert taken_bytes(arena) == 0

        if is_freed:
            flag.unlink()
        else:
            task.cancel()
        await asyncio.wait([task])

    asyncio.run(preallocate())

    assert taken_bytes(arena) == (arena.size_bytes if is_freed else 0)
    assert caplog.text.count("can spare") == 1
    assert ("the whole host memory cache is allocated" in caplog.text) == is_freed


@pytest.mark.slow  # starts an agent
def test_killed_agent_leaves_no_process_that_holds_its_arena(tmp_path):
    """The process is stopped here. Busy cores do much the same to it, since it has idle priority."""
    flag = tmp_path / "full"
    flag.touch()
    only_prefault = f"import sys\nif {prefault.__name__!r} in sys.orig_argv: exec({FULL_HOST.format(flag=str(flag))!r})"
    (tmp_path / "sitecustomize.py").write_text(only_prefault)

    with Cluster(tmp_path, {"PYTHONPATH": str(tmp_path)}) as cluster:
        agent = cluster.agent("a")
        wait_until(lambda: "can spare" in agent.log, 60, "the process waits for memory")
        (child,) = (child for child in psutil.Process(agent.pid).children() if prefault.__name__ in child.cmdline())
        child.suspend()

    def has_exited():
        try:
            return child.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    wait_until(has_exited, 60, "the process has exited")
