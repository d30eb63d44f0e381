"""Chunks whose content is derived from their keys, so that any reader can verify them.

`put` writes straight into the agent's shared memory and `get` checks the data there, so no second copy is kept. Each
8-byte word depends on the key and the offset, which also exposes data at the wrong offset or from another chunk.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

import kvmesh
from kvmesh.client.results import PutResult

KIB, MIB = 1 << 10, 1 << 20


def space_of(chunk_bytes: int, **fields: Any) -> kvmesh.Namespace:
    """A `Namespace` (a model's KV cache layout) whose chunks have `chunk_bytes` bytes, a multiple of 256."""
    heads, left = divmod(chunk_bytes, 256)
    assert not left
    given = {"model": "m", "revision": "r", **fields}
    return kvmesh.Namespace(dtype="float32", layers=1, kv_heads=heads, head_dim=8, chunk_tokens=4, **given)


def chain_of(space: kvmesh.Namespace, seed: int, count: int) -> list[bytes]:
    """The chunk keys of a synthetic prompt of `count` chunks. Each seed gives a different prompt."""
    first = seed * 4096
    return space.chain([(first + token) % (1 << 32) for token in range(count * space.chunk_tokens)])


def bytes_of(key: bytes, count: int) -> np.ndarray[Any, np.dtype[np.uint8]]:
    """Generate the first `count` bytes of a chunk's expected content from its `key`."""
    start, step = np.frombuffer(key[:16], np.uint64)
    # The 8-byte words form an arithmetic sequence modulo 2**64. An odd step ensures that no word repeats.
    words = np.arange(count // 8, dtype=np.uint64)
    words *= step | np.uint64(1)
    words += start
    return words.view(np.uint8)


def fill(key: bytes) -> Any:
    """A callback for `Mesh.put` that writes the content of the chunk `key`."""

    def write(view: torch.Tensor) -> None:
        into = view.view(torch.uint8).view(-1).numpy()
        into[:] = bytes_of(key, into.nbytes)

    return write


def wrong(key: bytes, view: torch.Tensor) -> str:
    """Describe how `view` differs from the content of the chunk `key`. Empty if it matches."""
    got = view.view(torch.uint8).view(-1).numpy()
    differs = got != bytes_of(key, got.nbytes)
    if not differs.any():
        return ""
    places = np.flatnonzero(differs)
    return f"chunk {key.hex()[:16]}: {places.size} bytes are wrong, from {places[0]} to {places[-1]} of {got.nbytes}"


def put(mesh: kvmesh.Mesh, space: kvmesh.Namespace, chain: Sequence[bytes]) -> PutResult:
    """Store one chunk for each key in `chain`, with content derived from the key."""
    return mesh.put(space, {key: fill(key) for key in chain})


def get(mesh: kvmesh.Mesh, space: kvmesh.Namespace, chain: Sequence[bytes], deadline_s: float) -> tuple[int, str]:
    """Fetch the chunks with the keys `chain`, and assert that each is intact. Return the number of chunks found and the
    reason why the cache hit ended, such as "complete" or "deadline"."""
    with mesh.get(space, chain, deadline_s=deadline_s) as hit:
        for key, view in zip(chain, hit, strict=False):
            fault = wrong(key, view)
            assert not fault, fault
            del view
        return hit.count, hit.reason
