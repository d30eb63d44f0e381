"""Copies pages between a host pool of SGLang and the arena.

SGLang itself says where a page is in memory (`get_page_buffer_meta`, made for zero-copy storage). Depending on the
pool's layout, a page is one address range, or one for K and one for V, or such ranges for each layer. A chunk stores
them in the order of SGLang's `get_data_page`, so a page saved through the non-zero-copy interface has the same bytes.

DeepSeek V4's KV pool holds no bytes: all of its data is in its other pools. Each of its pages is stored as a short
marker, so that routers, `top` and `explain` have a chain to follow.

A page is copied and hashed in one pass (`kvmesh.client.hashed_copy`). This module does not use the mesh.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import torch

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.client.hashed_copy import NO_TARGET, Hashes, Spans, copy_and_hash

type PageBuffers = list[tuple[int, int]]
"""A page in memory: (address, bytes) of each range."""

MARKER_POOL: Final = "LogicalHostPool"
DEEPSEEK_V4: Final = frozenset({MARKER_POOL, "DeepSeekV4PagedHostPool", "DeepSeekV4StateHostPool"})
_KNOWN = DEEPSEEK_V4 | {
    "MHATokenToKVPoolHost", "AsymmetricMHATokenToKVPoolHost", "MHATokenToKOnlyPoolHost", "MLATokenToKVPoolHost",
    "DSAIndexerPoolHost", "QSAIndexerPoolHost", "MambaPoolHost",
}  # fmt: skip
"""The pools whose pages are known to be complete, and to depend only on the tokens up to their end."""


class HostPages:
    """The pages of `pool`, which SGLang allocates and addresses by token. Raises `UnsupportedModelError`."""

    def __init__(self, pool: Any) -> None:
        self.kind = type(pool).__name__
        if self.kind not in _KNOWN:
            raise UnsupportedModelError(f"the host pool type {self.kind} is not supported")
        if getattr(pool, "storage_format_tag", None) is not None:
            raise UnsupportedModelError(f"its pages have the unsupported format {pool.storage_format_tag}")
        if getattr(pool, "storage_pages_per_key", 1) > 1:
            raise UnsupportedModelError(f"one key names several pages of its {self.kind}")

        self.pool = pool
        self.page_tokens = int(pool.page_size)
        self.marker = torch.zeros(8, dtype=torch.uint8) if self.kind == MARKER_POOL else None

        try:
            [first] = self.page_buffers(torch.arange(self.page_tokens))
        except Exception as error:  # noqa: BLE001 - each pool has its own error for a layout that no storage can use
            raise UnsupportedModelError(
                f"the pages of a {self.kind} cannot be read in the layout {pool.layout} ({error}): start SGLang with "
                "--hicache-mem-layout page_first"
            ) from None
        self.page_bytes = sum(size for _, size in first)
        self.size_bytes = int(getattr(pool, "size", 0)) // self.page_tokens * self.page_bytes
        """Of the whole pool; 0 if it does not say."""

    def page_buffers(self, host_indices: torch.Tensor) -> list[PageBuffers]:
        """The memory of the pages whose tokens have these indexes, `page_tokens` consecutive ones for each page.

        Raises `ValueError` if they are not whole pages.
        """
        if len(host_indices) % self.page_tokens:
            raise ValueError(f"{len(host_indices)} tokens are not a multiple of the page size {self.page_tokens}")
        if not len(host_indices):
            return []
        if self.marker is not None:
            return [[(self.marker.data_ptr(), self.marker.nbytes)]] * (len(host_indices) // self.page_tokens)

        addresses, sizes = self.pool.get_page_buffer_meta(host_indices)
        ranges = list(zip(addresses, sizes, strict=True))
        ranges_per_page = len(ranges) // (len(host_indices) // self.page_tokens)
        pages = [ranges[first : first + ranges_per_page] for first in range(0, len(ranges), ranges_per_page)]
        if self.pool.layout == "layer_first" and ranges_per_page == 2 * self.pool.layer_num:
            pages = [page[0::2] + page[1::2] for page in pages]  # SGLang returns K, V, K, V by layer
        return pages


def copy_pages(pages: Sequence[PageBuffers], chunks: Sequence[int], *, to_pool: bool) -> list[Hashes]:
    """Copy pages between the pool and their chunks, which are at the addresses `chunks`. Returns the copies' hashes."""
    return copy_and_hash([_spans(page, chunk, to_pool=to_pool) for page, chunk in zip(pages, chunks, strict=True)])


def copy_page(buffers: PageBuffers, chunk: torch.Tensor, *, to_pool: bool) -> Hashes:
    """As `copy_pages`, for one chunk, which is uint8 and of the page's size."""
    assert sum(size for _, size in buffers) == chunk.nbytes
    return copy_pages([buffers], [chunk.data_ptr()], to_pool=to_pool)[0]


def hash_pages(pages: Sequence[PageBuffers]) -> list[Hashes]:
    """Hash pages without copying them."""
    return copy_and_hash([[(address, NO_TARGET, size) for address, size in page] for page in pages])


def _spans(buffers: PageBuffers, chunk: int, *, to_pool: bool) -> Spans:
    spans = []
    position = chunk
    for address, size in buffers:
        spans.append((position, address, size) if to_pool else (address, position, size))
        position += size
    return spans
