"""A load into an SGLang host pool that ends early returns a prefix of complete pages, or no pages."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from kvmesh.base.errors import CorruptChunkError, LeaseError, UnsupportedModelError
from kvmesh.engines.sglang.memory import HostPages
from kvmesh.engines.sglang.pool_storage import TransferStats
from kvmesh.keys.namespace import Namespace
from tests.mesh.engines.sglang.pool_storage import cache
from tests.mesh.engines.sglang.support import contents, equal, host_pool, page_names, places


@dataclass
class Hit:
    chunks: Iterator[torch.Tensor]
    fetched = bytes_moved = 0
    reason = "complete"

    def __iter__(self) -> Iterator[torch.Tensor]:
        return self.chunks

    def _copy_and_verify(self, copy: Any) -> Iterator[int]:
        for index, chunk in enumerate(self.chunks):
            copy(index, [chunk.data_ptr()])
            yield index


class FailingMesh:
    """A mesh whose gets yield `good` chunks of ones, and then raise `error`: at once, or when the hit is released."""

    def __init__(self, good: int, error: Exception, *, at_the_end: bool = False) -> None:
        self.good, self.error, self.at_the_end = good, error, at_the_end
        self.deadlines: list[float] = []

    @contextmanager
    def get(self, space: Namespace, chain: list[bytes], *, deadline_s: float, is_reported: bool) -> Iterator[Any]:
        self.deadlines.append(deadline_s)
        yield Hit(self._chunks(space))
        raise self.error

    def _chunks(self, space: Namespace) -> Iterator[torch.Tensor]:
        for _ in range(self.good):
            yield torch.ones(space.chunk_bytes, dtype=torch.uint8)
        if not self.at_the_end:
            raise self.error

    def lookup(self, *_: Any, **__: Any) -> Any:
        raise self.error


def test_load_keeps_pages_before_a_failed_page() -> None:
    stats, pool = TransferStats(), host_pool("page_first")
    before = contents(pool, 2, 3)
    loading = cache(FailingMesh(2, CorruptChunkError("it has changed")), pool, stats)
    assert loading.load(page_names(4), places(0, 1, 2, 3)) == [True, True, False, False]
    assert equal(contents(pool, 2, 3), before)
    assert [pages for pages, _, _ in stats.take()[0]] == [2]


def test_hit_with_expired_leases_loads_no_pages() -> None:
    stats = TransferStats()
    loading = cache(FailingMesh(2, LeaseError("they ran out"), at_the_end=True), host_pool("page_first"), stats)
    assert loading.load(page_names(2), places(0, 1)) == [False, False]
    assert loading.load_flat(page_names(2), [None, None]) == [None, None]
    assert stats.take() == ([], [])


def test_internal_error_is_a_miss_and_logs_a_traceback(caplog: pytest.LogCaptureFixture) -> None:
    broken = cache(FailingMesh(0, ZeroDivisionError("ours")), host_pool("page_first"))
    assert broken.load(page_names(1), places(0)) == [False]
    assert broken.count_available(page_names(1)) == 0
    assert broken.save(page_names(1), places(0)) == [False], "it has no put"
    assert caplog.text.count("Traceback") == 3
    caplog.clear()


@pytest.mark.parametrize(("given", "expected"), [(None, 1 + 2 * 4 / 4096), (0.25, 0.25)])
def test_load_deadline_matches_sglang_prefetch_timeout(given: float | None, expected: float) -> None:
    mesh = FailingMesh(0, CorruptChunkError("late"))
    cache(mesh, host_pool("page_first"), deadline_s=given).load(page_names(2), places(0, 1))
    assert mesh.deadlines == [expected]


def test_host_pool_with_unsupported_layout_is_rejected_with_a_reason() -> None:
    pool = host_pool("page_first")
    pool.storage_format_tag = "interleaved"
    with pytest.raises(UnsupportedModelError, match="the unsupported format interleaved"):
        HostPages(pool)
    pool = host_pool("page_first")
    pool.get_page_buffer_meta = SimpleNamespace()
    with pytest.raises(UnsupportedModelError, match="start SGLang with --hicache-mem-layout page_first"):
        HostPages(pool)
    assert HostPages(host_pool("page_first")).page_buffers(torch.arange(0)) == []
