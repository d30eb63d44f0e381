"""Extraction of slices (some layers or KV heads) from a chunk, checked against NumPy indexing."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvmesh.base.units import KIB, MIB
from kvmesh.transport.interface import Slice
from kvmesh.transport.slices import extract_slice, run_count
from tests.transport.ends import pattern


@given(st.data())
def test_layer_and_head_slices_match_numpy_indexing(data: st.DataObject) -> None:
    shape = tuple(data.draw(st.integers(1, most)) for most in (5, 2, 6, 4, 3))
    chunk = np.frombuffer(pattern(1, int(np.prod(shape))), np.uint8).reshape(shape)
    layer, head = data.draw(st.integers(0, shape[0] - 1)), data.draw(st.integers(0, shape[2] - 1))
    layers = data.draw(st.integers(1, shape[0] - layer))
    heads = data.draw(st.integers(1, shape[2] - head))
    row = shape[3] * shape[4]
    offset = (layer * shape[1] * shape[2] + head) * row
    part = Slice(offset, heads * row, shape[2] * row, layers * shape[1])
    expected = chunk[layer : layer + layers, :, head : head + heads].tobytes()
    assert part.end <= chunk.size
    assert bytes(extract_slice(memoryview(chunk.tobytes()), part)) == expected
    assert (run_count(part) == 1) == (heads == shape[2] or part.count == 1)


def test_contiguous_slice_is_not_copied() -> None:
    chunk = memoryview(bytearray(MIB))
    for part in (Slice(10, 100 * KIB), Slice(5, KIB, KIB, 100)):
        view = extract_slice(chunk, part)
        chunk[part.offset_bytes + KIB // 2] = 1
        assert view[KIB // 2] == 1
        chunk[part.offset_bytes + KIB // 2] = 0


def test_slice_that_extends_past_the_chunk_raises_value_error() -> None:
    with pytest.raises(ValueError, match="size of buffer"):
        extract_slice(memoryview(bytearray(100)), Slice(0, 10, 31, 4))
