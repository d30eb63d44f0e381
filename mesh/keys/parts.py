"""Parts: a slice of each chunk, as an engine asks for it.

An engine of another tensor-parallel degree needs some heads of a chunk, a layer-by-layer loader some layers, a tool
some bytes. `kvmesh.transport` moves only these bytes (`kvmesh.transport.interface.Slice`: runs at a regular distance).
This module says what such a slice means as a tensor. A part that came from a peer is stored alone, run after run, under
a key of its own (`kvmesh.keys.namespace.part_key`). If the whole chunk is held, a part is a view into it.

    mesh.get(space, chain, part=space.part(heads=(0, 2)))        views of shape [layers, 2, 2, chunk_tokens, head_dim]
    mesh.get(space, chain, part=space.part(layers=(0, 4)))       views of shape [4, 2, kv_heads, chunk_tokens, head_dim]
    mesh.get(space, chain, part=space.part(tensor="hidden"))     one of several tensors
    mesh.get(space, chain, part=space.part(byte_range=(0, 64)))  uint8

Pure values: this module does no I/O and does not import torch.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, SupportsIndex

from kvmesh.transport.errors import NamespaceError
from kvmesh.transport.interface import Slice

if TYPE_CHECKING:
    from kvmesh.keys.namespace import Namespace

Range = Sequence[SupportsIndex]
"""(first, end), without `end` itself."""


@dataclass(frozen=True, slots=True)
class Part:
    """A slice of every chunk of a namespace, for `Mesh.get(part=…)`. Create it with `Namespace.part`."""

    slice: Slice
    dtype: str
    shape: tuple[int, ...]
    """The shape of the view that a get returns, in elements of `dtype`."""
    stride: tuple[int, ...]
    """The strides of that view within a whole chunk, in elements. A part that is fetched on its own is contiguous."""


def part_of(
    space: Namespace,
    *,
    layers: Range | None,
    heads: Range | None,
    tensor: str | None,
    byte_range: Range | None,
) -> Part:
    """See `Namespace.part`."""
    kinds = [layers is not None or heads is not None, tensor is not None, byte_range is not None]
    if sum(kinds) != 1:
        raise NamespaceError("a part is layers and heads, or one tensor, or one byte_range: pass one of the three")
    if byte_range is not None:
        first, end = _range("byte_range", byte_range, space.chunk_bytes)
        return Part(Slice(first, end - first), "uint8", (end - first,), (1,))
    if tensor is not None:
        if tensor not in space.tensors:
            raise NamespaceError(f"this namespace has no tensor {tensor!r}, only {', '.join(space.tensors)}")
        start, spec = space.placements[tensor]
        return Part(Slice(start, spec.bytes), spec.dtype, spec.shape, _strides(spec.shape))
    return _layers_and_heads(space, layers, heads)


def _layers_and_heads(space: Namespace, layers: Range | None, heads: Range | None) -> Part:
    if space.layout != "torch" or list(space.tensors) != ["kv"]:
        raise NamespaceError("only layout 'torch' can be sliced by layers and heads: pass tensor or byte_range")
    spec = space.tensors["kv"]
    item_bytes = spec.bytes // math.prod(spec.shape)
    layer, layer_end = _range("layers", (0, space.layers) if layers is None else layers, space.layers)
    head, head_end = _range("heads", (0, space.kv_heads) if heads is None else heads, space.kv_heads)
    head_bytes = space.chunk_tokens * space.head_dim * item_bytes
    row_bytes = space.kv_heads * head_bytes  # K, or V, of one layer
    shape = (layer_end - layer, 2, head_end - head, space.chunk_tokens, space.head_dim)
    rows = 2 * (layer_end - layer)
    offset = 2 * layer * row_bytes + head * head_bytes
    if head_end - head == space.kv_heads:
        part = Slice(offset, rows * row_bytes)
    else:
        part = Slice(offset, (head_end - head) * head_bytes, row_bytes, rows)
    return Part(part, spec.dtype, shape, _strides(spec.shape))


def _strides(shape: tuple[int, ...]) -> tuple[int, ...]:
    """The strides of a contiguous tensor, in elements."""
    return tuple(math.prod(shape[axis + 1 :]) for axis in range(len(shape)))


def _range(name: str, value: Range, size: int) -> tuple[int, int]:
    try:
        first, end = (operator.index(bound) for bound in value)
    except (TypeError, ValueError):
        raise NamespaceError(f"{name} must be (first, end), not {value!r}") from None
    if not 0 <= first < end <= size:
        raise NamespaceError(f"{name} is ({first}, {end}): it must lie within (0, {size}) and not be empty")
    return first, end
