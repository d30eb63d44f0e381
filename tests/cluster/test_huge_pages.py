"""The ``--huge-pages`` option.

Tests that allocate huge pages are skipped unless the host has reserved some: ``sysctl vm.nr_hugepages=32``.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
from contextlib import closing
from pathlib import Path

import pytest

from kvmesh.agent import agent
from kvmesh.base import syscalls
from kvmesh.base.errors import SettingsError
from kvmesh.cli.doctor.checks import check_huge_pages
from kvmesh.config.settings import AgentSettings
from kvmesh.node import memory
from kvmesh.node.memory import HugePages, Memory, huge_pages_now
from kvmesh.protocol.arena import Arena
from tests.cluster.arena_sharing import BACKENDS, mappings, share
from tests.support.cluster import Cluster

MIB = 1 << 20
HERE = huge_pages_now()
needs_pages = pytest.mark.skipif(HERE.page_bytes != 2 * MIB or HERE.available < 32, reason="no 32 huge pages of 2 MiB")
needs_none = pytest.mark.skipif(not HERE.page_bytes or HERE.available > 64, reason="it would use up the huge pages")


@needs_pages
def test_huge_page_arena_is_allocated_at_once_in_whole_pages() -> None:
    with closing(Arena.create(3 * MIB, huge_pages=True)) as arena:
        assert arena.size_bytes == os.fstat(arena.fileno()).st_blocks * 512 == 4 * MIB
        assert not syscalls.can_shrink(arena.fileno())


@needs_pages
@pytest.mark.slow  # real processes
@pytest.mark.cluster
@pytest.mark.parametrize("backend", BACKENDS)
def test_agents_share_chunks_with_arenas_backed_by_huge_pages(backend: str, tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        a, b = share(cluster, backend, "--huge-pages", memory="7MiB")
        assert a.ready["memory_bytes"] == 8 * MIB
        assert {"ht", "dd"} <= set.intersection(*map(set, mappings(b.pid)))
        for process in (a, b):
            process.stop()
            assert "--memory" not in process.log


@needs_none
@pytest.mark.slow  # real processes
@pytest.mark.cluster
@pytest.mark.parametrize("source", ["flag", "variable", "file"])
def test_too_few_huge_pages_fail_with_advice(source: str, tmp_path: Path) -> None:
    (tmp_path / "kvmesh.toml").write_text("huge-pages = true")
    flags = {"flag": ["--huge-pages"], "variable": [], "file": ["--config", str(tmp_path / "kvmesh.toml")]}[source]
    size = str(100 * HERE.page_bytes - 1)
    with Cluster(tmp_path, {"KVMESH_HUGE_PAGES": "1"} if source == "variable" else {}) as cluster:
        process = cluster.agent("a", memory=size, flags=flags, wait=False)
        assert process.wait_ended() > 0
        assert "needs 100 huge pages" in process.log
        assert "vm.nr_hugepages" in process.log
        if source != "file":
            ran = cluster.command("doctor", "--json", "--memory", size, "--agent", str(tmp_path / "none"), *flags)
            [finding] = [entry for entry in json.loads(ran.stdout)["findings"] if entry["name"] == "memory"]
            assert (ran.returncode, finding["status"]) == (1, "problem")


def test_arena_creation_raises_if_kernel_lacks_huge_page_support(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> int:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    monkeypatch.setattr(syscalls, "memfd_create", refuse)
    with pytest.raises(SettingsError, match="--huge-pages does not work here"):
        Arena.create(MIB, huge_pages=True)


def test_huge_page_arena_ignores_the_ordinary_memory_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def create(size_bytes: int, *, huge_pages: bool) -> Arena:
        raise SettingsError(f"reached with {huge_pages}")

    async def main() -> None:
        async with agent.open_agent(AgentSettings(memory_bytes=8 * MIB, huge_pages=True, socket=Path("a.sock"))):
            pass

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(agent, "memory_now", lambda: Memory(MIB, MIB))
    monkeypatch.setattr(Arena, "create", create)
    with pytest.raises(SettingsError, match="reached with True"):
        asyncio.run(main())


def test_doctor_counts_available_huge_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "MEMINFO", tmp_path / "meminfo")
    monkeypatch.setattr(memory, "HUGE_PAGES_ON_DEMAND", tmp_path / "overcommit")
    assert check_huge_pages(huge_pages_now(), MIB, agent_runs=False).advice == "leave out --huge-pages"
    counts = "HugePages_Total: 12\nHugePages_Free: 7\nHugePages_Rsvd: 3\nHugePages_Surp: 2\n"
    memory.MEMINFO.write_text(f"MemTotal: 9 kB\n{counts}Hugepagesize: 2048 kB\n")
    memory.HUGE_PAGES_ON_DEMAND.write_text("3\n")
    pages = huge_pages_now()
    assert pages == HugePages(2 * MIB, pool=10, available=5)
    assert check_huge_pages(pages, 10 * MIB, agent_runs=False).status == "ok"
    assert check_huge_pages(pages, 11 * MIB, agent_runs=False).advice == "sysctl vm.nr_hugepages=11"
    assert check_huge_pages(pages, 11 * MIB, agent_runs=True).status == "ok"
