"""Reads and writes chunks as safetensors files, the usual format, so that shell scripts can use the mesh.

For each complete chunk i of a prompt, counted from 0, the file has the tensors ``chunk.<i>.<tensor name>``. The file's
metadata has the fields ``namespace``, ``keys`` and ``chunks``; a file written by another program may omit them.

All names, dtypes and shapes in the file's header are validated before the first chunk is stored. Chunks are written
directly from the arena (the agent's shared memory), because safetensors' `save_file` would copy each of them first.
Writes are atomic: a temporary file is renamed when complete. The module needs no agent and runs on the caller's thread.
"""

from __future__ import annotations

import json
import os
import re
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from kvmesh.base.errors import NamespaceError, SettingsError, TensorError
from kvmesh.keys.namespace import DTYPE_BYTES, Namespace, TensorSpec

if TYPE_CHECKING:
    import torch

    type Views = torch.Tensor | Mapping[str, torch.Tensor]

DTYPES = {
    "F64": "float64", "F32": "float32", "F16": "float16", "BF16": "bfloat16",
    "F8_E4M3": "float8_e4m3fn", "F8_E5M2": "float8_e5m2",
    "I64": "int64", "I32": "int32", "I16": "int16", "I8": "int8", "U8": "uint8", "BOOL": "bool",
}  # fmt: skip
"""Maps safetensors dtype codes to torch dtype names."""
CODES = {dtype: code for code, dtype in DTYPES.items()}
TENSOR_NAME = re.compile(r"chunk\.(0|[1-9]\d*)\.(.+)", re.DOTALL)


class ChunkFile:
    """An open safetensors file whose chunks have been validated against a namespace and a prompt's chunk keys."""

    def __init__(self, path: Path, handle: Any, space: Namespace, chain: Sequence[bytes]) -> None:
        self._path = path
        self._handle = handle
        self._space = space
        self.chunks = self._count(len(chain))
        self._check_metadata(chain)

    def fill(self, index: int) -> Callable[[Views], None]:
        """A function that copies chunk `index` into views of the arena. It reads the file only when it is called."""

        def fill(views: Views) -> None:
            for name, view in by_name(self._space, views).items():
                view.copy_(self._handle.get_tensor(f"chunk.{index}.{name}"))

        return fill

    def _count(self, chunks_max: int) -> int:
        """The number of chunks in the file. Raises `TensorError` for a tensor that is missing or does not match."""
        expected = self._space.tensors
        names_by_chunk: dict[int, set[str]] = {}
        for full_name in self._handle.keys():  # noqa: SIM118 - the handle is not a dict
            match = TENSOR_NAME.fullmatch(full_name)
            if not match or match[2] not in expected:
                raise TensorError(
                    f"{self._path}: tensor {full_name!r} is not in this namespace, whose chunks have "
                    f"{', '.join(f'chunk.<i>.{name}' for name in expected)}"
                )
            self._check_tensor(full_name, expected[match[2]])
            names_by_chunk.setdefault(int(match[1]), set()).add(match[2])

        if not names_by_chunk:
            raise TensorError(f"{self._path} contains no chunks: name its tensors chunk.<i>.<tensor name>")
        if max(names_by_chunk) >= chunks_max:
            raise TensorError(
                f"{self._path} holds chunk {max(names_by_chunk)}, but the prompt has {chunks_max} whole chunks: "
                "pass the --tokens that the file was made from"
            )

        for index in range(max(names_by_chunk) + 1):
            missing = expected.keys() - names_by_chunk.get(index, set())
            if missing:
                raise TensorError(f"{self._path} lacks chunk.{index}.{min(missing)}: give whole chunks, starting at 0")
        return len(names_by_chunk)

    def _check_tensor(self, full_name: str, spec: TensorSpec) -> None:
        tensor = self._handle.get_slice(full_name)
        dtype = DTYPES.get(tensor.get_dtype(), tensor.get_dtype())
        shape = tuple(tensor.get_shape())
        if (dtype, shape) != (spec.dtype, spec.shape):
            raise TensorError(
                f"{self._path}: {full_name} is {dtype} {list(shape)}, "
                f"but the namespace says {spec.dtype} {list(spec.shape)}"
            )

    def _check_metadata(self, chain: Sequence[bytes]) -> None:
        metadata = self._handle.metadata() or {}
        written = metadata.get("namespace", self._space.id)
        if written != self._space.id:
            raise NamespaceError(f"{self._path} belongs to namespace {written}, but --space is {self._space.id}")

        keys = metadata.get("keys", "").split()
        if keys and keys != [key.hex() for key in chain[: len(keys)]]:
            raise TensorError(f"{self._path} is for another prompt: its chunk keys do not match --tokens and --space")


@contextmanager
def open_chunks(path: Path, space: Namespace, chain: Sequence[bytes]) -> Iterator[ChunkFile]:
    """Open and check a file. Raises `SettingsError` if it cannot be read, and the errors of `ChunkFile`."""
    from safetensors import SafetensorError, safe_open

    try:
        # Open it first for a clear error: safetensors repeats the path, and says "No such device" for a directory.
        path.open("rb").close()
        handle = safe_open(path, framework="pt")
    except OSError as error:
        raise SettingsError(f"cannot read {path}: {error.strerror or error}") from None
    except SafetensorError as error:
        raise SettingsError(f"{path} is not a safetensors file: {error}") from None
    with handle as opened:
        yield ChunkFile(path, opened, space, chain)


def by_name(space: Namespace, views: Views) -> Mapping[str, torch.Tensor]:
    """A chunk's tensors by name. If the namespace has only one tensor, `views` is that tensor."""
    if isinstance(views, Mapping):
        return views
    return {next(iter(space.tensors)): views}


def save_chunks(path: Path, space: Namespace, keys: Sequence[bytes], chunks: Sequence[Views]) -> int:
    """Write the chunks, and return the file's size. An existing file at `path` is replaced atomically."""
    # Widest dtypes first, as safetensors does, so that every tensor is aligned to its element size.
    order = sorted(
        ((index, name) for index in range(len(keys)) for name in space.tensors),
        key=lambda tensor: (-DTYPE_BYTES[space.tensors[tensor[1]].dtype], tensor),
    )

    header = _header(space, keys, order)
    temporary = path.with_name(f".{path.name}.{os.getpid()}.part")
    try:
        with temporary.open("xb") as file:
            file.write(header)
            for index, name in order:
                _write_tensor(file, by_name(space, chunks[index])[name])
            size = file.tell()
        temporary.replace(path)
    except OSError as error:
        raise SettingsError(f"cannot write {path}: {error.strerror or error}") from None
    finally:
        temporary.unlink(missing_ok=True)
    return size


def _header(space: Namespace, keys: Sequence[bytes], order: Sequence[tuple[int, str]]) -> bytes:
    """The safetensors header: an 8-byte length, followed by JSON that is padded to a multiple of 8 bytes."""
    metadata = {"namespace": space.id, "keys": " ".join(key.hex() for key in keys), "chunks": str(len(keys))}
    entries: dict[str, Any] = {"__metadata__": metadata}
    offset = 0
    for index, name in order:
        spec = space.tensors[name]
        entries[f"chunk.{index}.{name}"] = {
            "dtype": CODES[spec.dtype],
            "shape": list(spec.shape),
            "data_offsets": [offset, offset + spec.bytes],
        }
        offset += spec.bytes

    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text


def _write_tensor(file: BinaryIO, tensor: torch.Tensor) -> None:
    import torch

    file.write(tensor.contiguous().reshape(-1).view(torch.uint8).numpy().data)
