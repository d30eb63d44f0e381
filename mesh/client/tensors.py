"""Tensors over the arena: zero-copy views, and the copy that a put makes. Needs torch.

Each view has a small *keeper* object. It lives as long as any tensor, numpy array or slice made from the view. When it
is freed, the hit learns that the lease is no longer needed. torch cannot invalidate a tensor. So the lease lasts until
the last view is gone, and there is never a view of an evicted chunk.
"""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from kvmesh.base.extras import needs

with needs("torch"):
    import torch

from kvmesh.base.errors import TensorError
from kvmesh.client.gpu import cuda
from kvmesh.keys.namespace import Namespace, TensorSpec
from kvmesh.keys.parts import Part
from kvmesh.protocol.arena import Arena

type Views = torch.Tensor | dict[str, torch.Tensor]
"""A chunk for an engine: one tensor, or several by name."""
type Fill = Callable[[Any], None]
type Value = torch.Tensor | Mapping[str, torch.Tensor] | Fill
"""The value of one chunk in a put: its tensor, its tensors by name, or a function that fills the views that it gets."""


def views(arena: Arena, offset: int, space: Namespace, on_end: Callable[[], None] | None = None) -> Views:
    """The tensors of the chunk at `offset`. `on_end` is called, in any thread, when nothing made from them is left."""
    keeper = (ctypes.c_char * space.chunk_bytes).from_address(arena.address + offset)
    # The callback refers to the arena, so the memory stays mapped as long as a view lives.
    end = weakref.finalize(keeper, _ended, arena, on_end)
    end.atexit = False

    by_name = {
        name: torch.frombuffer(
            keeper, dtype=dtype_of(spec), count=spec.bytes // dtype_of(spec).itemsize, offset=start
        ).view(spec.shape)
        for name, (start, spec) in space.placements.items()
    }
    if len(by_name) == 1:
        return next(iter(by_name.values()))
    return by_name


class BatchWriter(NamedTuple):
    """Pass this as the value of all chunks of a put, to write them in batches: `write` fills the views of up to
    `chunks_max` new chunks, by key."""

    chunks_max: int
    write: Callable[[Mapping[bytes, Any]], None]
    checksum_of: Callable[[bytes], int] | None = None
    """Returns the checksum of a written chunk by its key, if `write` computes that while it copies."""
    is_flat: bool = False
    """`write` gets each chunk as a 1-D byte tensor, which is ten times cheaper to make than the chunk's own tensors."""


def part_view(
    arena: Arena, offset: int, space: Namespace, part: Part, whole: bool, on_end: Callable[[], None] | None = None
) -> torch.Tensor:
    """A zero-copy tensor over the slice `part` of a chunk.

    `whole`: whether the entire chunk is stored at `offset`. If False, only the slice is stored there.
    """
    size_bytes = space.chunk_bytes if whole else part.slice.bytes
    keeper = (ctypes.c_char * size_bytes).from_address(arena.address + offset)
    weakref.finalize(keeper, _ended, arena, on_end).atexit = False

    dtype: torch.dtype = getattr(torch, part.dtype)
    if not whole:
        return torch.frombuffer(keeper, dtype=dtype).view(part.shape)

    start = part.slice.offset_bytes
    end = part.slice.end
    flat = torch.frombuffer(keeper, dtype=dtype, count=(end - start) // dtype.itemsize, offset=start)
    return flat.as_strided(part.shape, part.stride)


def _ended(_arena: Arena, on_end: Callable[[], None] | None) -> None:
    if on_end is not None:
        on_end()


def dtype_of(spec: TensorSpec) -> torch.dtype:
    """The torch dtype that `spec` names."""
    dtype = getattr(torch, spec.dtype)
    assert isinstance(dtype, torch.dtype)
    return dtype


def check(space: Namespace, value: Value) -> None:
    """Raises `TensorError` if `value` does not fit the chunks of `space`."""
    if callable(value) and not isinstance(value, torch.Tensor):
        return

    given = value if isinstance(value, Mapping) else {next(iter(space.tensors)): value}
    if set(given) != set(space.tensors):
        need = ", ".join(space.tensors)
        got = ", ".join(map(str, given)) if isinstance(value, Mapping) else "one unnamed tensor"
        raise TensorError(f"a chunk of this namespace needs the tensors {need}; got: {got}")

    for name, spec in space.tensors.items():
        tensor = given[name]
        if not isinstance(tensor, torch.Tensor):
            raise TensorError(f"tensor {name!r} must be a torch tensor, not {type(tensor).__name__}")
        if tuple(tensor.shape) != spec.shape:
            raise TensorError(f"tensor {name!r} has shape {tuple(tensor.shape)}; its namespace requires {spec.shape}")
        if tensor.dtype is not dtype_of(spec):
            raise TensorError(f"tensor {name!r} has dtype {tensor.dtype}; its namespace requires torch.{spec.dtype}")


def gpus_of(value: Value) -> set[torch.device]:
    """The GPUs on which a value of a put has tensors. For a function this is unknown, and counts as none."""
    given = value.values() if isinstance(value, Mapping) else (value,)
    return {tensor.device for tensor in given if isinstance(tensor, torch.Tensor) and tensor.is_cuda}


def write(into: Views, value: Value) -> None:
    """Copy `value`, which `check` has accepted, into the views of a reserved chunk."""
    if callable(value) and not isinstance(value, torch.Tensor):
        value(into)
    elif isinstance(into, dict):
        assert isinstance(value, Mapping)
        for name, target in into.items():
            _copy(value[name], target)
    elif isinstance(value, Mapping):
        _copy(next(iter(value.values())), into)
    else:
        _copy(value, into)


def _copy(source: torch.Tensor, into: torch.Tensor) -> None:
    if source.is_cuda:
        cuda.copy_to_chunk(source, into)
    else:
        into.copy_(source)
