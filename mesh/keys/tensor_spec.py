"""The dtype and shape of a tensor in a chunk, without torch."""

from __future__ import annotations

import math
from dataclasses import dataclass

from kvmesh.base.errors import NamespaceError

DTYPE_BYTES: dict[str, int] = {
    "float64": 8, "float32": 4, "float16": 2, "bfloat16": 2, "float8_e4m3fn": 1, "float8_e5m2": 1,
    "int64": 8, "int32": 4, "int16": 2, "int8": 1, "uint8": 1, "bool": 1,
}  # fmt: skip
"""The dtypes that a chunk's tensors may have, by torch's names, and the bytes of one element."""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """The dtype (as torch names it, such as "bfloat16") and shape of one contiguous, row-major tensor of a chunk."""

    dtype: str
    shape: tuple[int, ...]

    def __post_init__(self) -> None:
        if self.dtype not in DTYPE_BYTES:
            raise NamespaceError(f"dtype {self.dtype!r} is not known: use one of {', '.join(DTYPE_BYTES)}")
        if not isinstance(self.shape, (tuple, list)) or not self.shape or not all(is_size(n) for n in self.shape):
            raise NamespaceError(f"tensor shape {self.shape!r} must be one or more positive sizes")
        object.__setattr__(self, "shape", tuple(self.shape))  # a list, as it comes from JSON

    @property
    def bytes(self) -> int:
        """The size of the tensor in bytes."""
        return math.prod(self.shape) * DTYPE_BYTES[self.dtype]


def is_size(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value > 0
