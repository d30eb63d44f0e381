"""Detecting a process's memory limit in the cgroup hierarchies typical of services, batch jobs and containers."""

from pathlib import Path

import pytest

from kvmesh.node.memory import Memory, memory_now

MIB = 1 << 20


def group(folder: Path, **files: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / name.replace("__", ".")).write_text(f"{text}\n")


def look(tree: Path, own: str) -> Memory:
    (tree.parent / "own").write_text(f"{own}\n")
    return memory_now(tree, tree.parent / "own")


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    (tmp_path / "tree").mkdir()
    return tmp_path / "tree"


def test_host_memory_applies_without_a_cgroup_limit(tree: Path):
    host = look(tree, "")
    assert 0 < host.available_bytes <= host.total_bytes
    group(tree, memory__max="max")
    group(tree / "memory", memory__limit_in_bytes=str((1 << 63) - 4096))
    assert look(tree, "4:memory:/\n0::/").total_bytes == host.total_bytes


@pytest.mark.parametrize("limited", ["", "a.slice", "a.slice/b.service", "a.slice/b.service/c"])
def test_limits_of_own_cgroup_and_its_ancestors_apply(tree: Path, limited: str):
    """The cases are a container, a systemd service with MemoryMax=, and a Slurm job."""
    group(tree / "a.slice/b.service/c")
    group(tree / limited, memory__max=str(64 * MIB), memory__current=str(24 * MIB))
    assert look(tree, "0::/a.slice/b.service/c") == Memory(64 * MIB, 40 * MIB)


def test_smallest_limit_applies_and_unrelated_cgroups_do_not(tree: Path):
    group(tree / "a", memory__max=str(64 * MIB), memory__current=str(60 * MIB))
    group(tree / "a/b", memory__max=str(32 * MIB), memory__current=str(1 * MIB))
    group(tree / "other", memory__max="1")
    assert look(tree, "0::/a/b") == Memory(32 * MIB, 4 * MIB)


def test_cgroup_memory_high_counts_as_a_limit(tree: Path):
    group(tree / "a", memory__max=str(64 * MIB), memory__high=str(48 * MIB), memory__current="0")
    assert look(tree, "0::/a").total_bytes == 48 * MIB


def test_shared_memory_counts_as_used_and_page_cache_does_not(tree: Path):
    stat = f"anon 0\nfile {40 * MIB}\nshmem {10 * MIB}\ninactive_file {20 * MIB}\nactive_file {10 * MIB}"
    group(tree / "a", memory__max=str(64 * MIB), memory__current=str(50 * MIB), memory__stat=stat)
    assert look(tree, "0::/a") == Memory(64 * MIB, 44 * MIB)


def test_cgroup_v1_memory_tree_is_read(tree: Path):
    stat = f"inactive_file 0\ntotal_inactive_file {8 * MIB}\ntotal_active_file 0"
    group(tree / "memory/job/step", memory__limit_in_bytes=str((1 << 63) - 4096))
    group(
        tree / "memory/job",
        memory__limit_in_bytes=str(64 * MIB), memory__usage_in_bytes=str(24 * MIB), memory__stat=stat,
    )  # fmt: skip
    assert look(tree, "9:name=systemd:/\n4:cpu,memory:/job/step\n0::/") == Memory(64 * MIB, 48 * MIB)


def test_cgroup_is_found_if_a_container_sees_its_host_path(tree: Path):
    group(tree / "memory/inner", memory__limit_in_bytes=str(32 * MIB), memory__usage_in_bytes="0")
    group(tree / "memory", memory__limit_in_bytes=str(64 * MIB), memory__usage_in_bytes="0")
    assert look(tree, "4:memory:/docker/0123/inner").total_bytes == 32 * MIB
    assert look(tree, "4:memory:/docker/0123").total_bytes == 64 * MIB
    group(tree, memory__max=str(16 * MIB), memory__current="0")
    assert look(tree, "0::/../outside").total_bytes == 16 * MIB
