"""An arena of huge pages is registered in whole pages. The tests need no huge page to be reserved."""

import os
from pathlib import Path
from unittest import mock

import pytest
import torch

from kvmesh.base import syscalls
from kvmesh.client.gpu import cuda, gpu_budget, host_regions, pinned_arena, registration
from tests.mesh.client.gpu_fixtures import MIB, STEP, cache_of, random_bytes, regions_in_use, runtime, space_of

__all__ = ["runtime"]

GIB = 1 << 30
MFD_HUGE_SHIFT = 26


@pytest.fixture
def use_pages(runtime, monkeypatch):
    def use(page_bytes):
        runtime.huge_page_bytes = page_bytes
        monkeypatch.setattr(pinned_arena, "huge_page_bytes", lambda _: page_bytes)

    return use


@pytest.mark.parametrize("page_bytes", [0, 2 * MIB, 512 * MIB, GIB])
def test_page_size_of_a_memfd_is_found(page_bytes):
    flags = syscalls.MFD_CLOEXEC
    if page_bytes:
        if not Path(f"/sys/kernel/mm/hugepages/hugepages-{page_bytes // 1024}kB").exists():
            pytest.skip("this kernel has no huge pages of that size")
        flags |= syscalls.MFD_HUGETLB | (page_bytes.bit_length() - 1) << MFD_HUGE_SHIFT

    fd = syscalls.memfd_create("pages", flags)
    try:
        assert pinned_arena.huge_page_bytes(fd) == page_bytes
    finally:
        os.close(fd)


@pytest.mark.parametrize("page_bytes", [STEP // 4, 4 * STEP, MIB, 2 * MIB])
def test_arena_of_huge_pages_is_copied_as_pinned(agents, runtime, use_pages, monkeypatch, page_bytes):
    monkeypatch.setattr(cuda, "STEP_BYTES", STEP)
    monkeypatch.setattr(cuda, "FIRST_BYTES", 4 * STEP)
    use_pages(page_bytes)
    agents.start("a", memory=2 * MIB, allocated=True)
    client = agents.mesh("a")
    _, cache = cache_of(2, 1, blocks=4)

    space = space_of(STEP)
    chain = space.chain(range(26))
    client.put(space, {key: random_bytes(STEP) for key in chain})
    client.start_pinning(cache.gpu, wait=True)

    assert (regions_in_use(client, cache.gpu), runtime.refusals) == (32, 0)
    assert client.stats()["store"]["chunks"] == len(chain), "the self-test needs no whole page"
    assert client.pin_memory()


@pytest.mark.parametrize("page_bytes", [512 * MIB, GIB, 16 * GIB])
def test_large_pages_use_the_whole_budget_of_gpu_memory(runtime, monkeypatch, page_bytes):
    """The arena is a 1 TiB mock. The GPU has room for the page tables of 96 GiB."""
    arena = mock.Mock(size_bytes=1024 * GIB, registered_bytes=0)
    free_bytes = gpu_budget.FREE_BYTES_MIN + 96 * GIB // 512
    monkeypatch.setattr(host_regions, "register", lambda *_: "")
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda: (free_bytes - arena.registered_bytes // 512, 80 * GIB))

    registration.register(arena, arena.size_bytes, page_bytes)

    assert arena.registered_bytes == 96 * GIB
