"""Parts: a slice of each chunk, as an engine asks for it.

An engine of another tensor-parallel degree needs some heads of a chunk, a layer-by-layer loader some layers, a tool
some bytes. `kvmesh.transport` moves only these bytes (`kvmesh.transport.interface.Slice`: runs at a fixed stride).
This module says what such a slice means as a tensor. A part that came from a peer is stored contiguously, under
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
from typing import SupportsIndex

from kvmesh.base.errors import NamespaceError
from kvmesh.keys.tensor_spec import TensorSpec
from kvmesh.transport.interface import Slice

type Range = Sequence[SupportsIndex]
"""A half-open range: (first, end), excluding `end`."""


@dataclass(frozen=True, slots=True)
class Part:
    """A slice of every chunk of a namespace, for `Mesh.get(part=…)`. Create it with `Namespace.part`."""

    slice: Slice
    """The bytes of a chunk that the part covers."""
    dtype: str
    """The dtype of the view that a get returns."""
    shape: tuple[int, ...]
    """The shape of the view that a get returns, in elements of `dtype`."""
    stride: tuple[int, ...]
    """The strides of that view within a whole chunk, in elements. A part that is fetched on its own is contiguous."""


def part_of_bytes(byte_range: Range, chunk_bytes: int) -> Part:
    """A range of a chunk's bytes."""
    first, end = _range("byte_range", byte_range, chunk_bytes)
    return Part(Slice(first, end - first), "uint8", (end - first,), (1,))


def part_of_tensor(spec: TensorSpec, offset: int) -> Part:
    """One tensor, which begins at `offset` in its chunk."""
    return Part(Slice(offset, spec.bytes), spec.dtype, spec.shape, _strides(spec.shape))


def part_of_kv(spec: TensorSpec, layers: Range | None, heads: Range | None) -> Part:
    """Layers and heads of a chunk whose only tensor is ``[layers, 2, kv_heads, chunk_tokens, head_dim]``."""
    all_layers, _, kv_heads, chunk_tokens, head_dim = spec.shape
    item_bytes = spec.bytes // math.prod(spec.shape)

    layer, layer_end = _range("layers", (0, all_layers) if layers is None else layers, all_layers)
    head, head_end = _range("heads", (0, kv_heads) if heads is None else heads, kv_heads)

    head_bytes = chunk_tokens * head_dim * item_bytes
    row_bytes = kv_heads * head_bytes  # K, or V, of one layer
    shape = (layer_end - layer, 2, head_end - head, chunk_tokens, head_dim)

    rows = 2 * (layer_end - layer)
    offset = 2 * layer * row_bytes + head * head_bytes
    if head_end - head == kv_heads:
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
