"""The arena's memory is taken by the agent, and what is in it stays."""

import os
import resource

import pytest

import kvmesh
from kvmesh.node import prefault
from kvmesh.node.memory import Memory
from kvmesh.store.arena import Arena

MIB = 1 << 20


@pytest.fixture
def arena():
    made = Arena.create(40 * MIB)
    yield made
    made.close()


def taken_bytes(arena: Arena) -> int:
    return os.fstat(arena.fileno()).st_blocks * 512


def test_all_of_it_is_taken_and_nothing_changed(arena: Arena):
    arena.view(20 * MIB, 3)[:] = b"abc"
    assert taken_bytes(arena) < MIB
    assert prefault.prefault(arena.fileno(), arena.size_bytes, os.getppid())
    assert taken_bytes(arena) == 40 * MIB
    assert bytes(arena.view(20 * MIB, 3)) == b"abc"


def test_it_ends_with_the_agent(arena: Arena):
    assert prefault.prefault(arena.fileno(), arena.size_bytes, os.getpid())
    assert taken_bytes(arena) == 0


def test_what_others_need_is_left(arena: Arena, monkeypatch: pytest.MonkeyPatch):
    total = 64 * MIB
    monkeypatch.setattr(prefault, "memory_now", lambda: Memory(total, 34 * MIB - taken_bytes(arena)))
    assert not prefault.prefault(arena.fileno(), arena.size_bytes, os.getppid())
    assert taken_bytes(arena) == 32 * MIB


def test_a_put_takes_few_page_faults(agents):
    agent = agents.start("a")
    assert prefault.prefault(agent.arena.fileno(), agent.arena.size_bytes, os.getppid())
    space = kvmesh.Namespace(model="m", revision="r", dtype="uint8", layers=16, kv_heads=8, head_dim=128)
    mesh, faults = agents.mesh("a"), []
    for token in (1, 2):  # the first one imports
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        mesh.put(space, {space.chain([token] * 256)[0]: lambda view: view.numpy().fill(1)})
        faults.append(resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before)
    assert faults[1] < space.chunk_bytes // 4096 // 4
