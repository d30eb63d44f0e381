"""Namespaces, and the chunk keys that are derived from them.

A key is the keyed BLAKE2b-256 of (namespace, parent key, tokens):

    tenant_key  = BLAKE2b-512(tenant, person="kvmesh-tenant")          the hash's key: tenants never share a chunk
    namespace   = BLAKE2b-256(canonical bytes, key=tenant_key, person="kvmesh-space")
    key[0]      = BLAKE2b-256(namespace | 32 zero bytes | tokens[0:n], key=tenant_key, person="kvmesh-chunk")
    key[i]      = BLAKE2b-256(namespace | key[i-1]      | tokens[i*n:(i+1)*n], key=tenant_key, person="kvmesh-chunk")

    named       = BLAKE2b-256(namespace | name, key=tenant_key, person="kvmesh-named")        for an engine's own hashes
    part        = BLAKE2b-256(key | offset | run | stride | count, person="kvmesh-part")      a slice, as a chunk

where n is `chunk_tokens` and tokens are little-endian uint32. With `lookahead_tokens` a > 0, each chunk hashes the
tokens a positions later, and the parent of key[0] is BLAKE2b-256(32 zero bytes | tokens[0:a], person="kvmesh-ahead").

The canonical bytes of a namespace are a list of UTF-8 strings, each with its length as a little-endian uint32 in front,
so no two different namespaces have the same bytes:

    "kvmesh namespace 1"
    name, value       for model, revision, dtype, layers, kv_heads, head_dim, layout, chunk_tokens, shard ("rank/size")
    "tensor", name, dtype, shape ("4x2x8")       for each tensor, ordered by name

The four numbers of a slice are little-endian uint64, in bytes; the stride of a single run is 0. Test vectors:
tests/mesh/keys/test_keys.py.

A wrong byte in a cache is worse than a miss. So whatever changes the content of the tensors must be a field of
`Namespace`. If an engine has a new setting of this kind, it goes into `layout` (engine, backend, block format) or
`tensors`. This module does no I/O and does not import torch.
"""

from __future__ import annotations

import array
import contextlib
import hashlib
import itertools
import json
import operator
import struct
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, SupportsIndex

import numpy as np

from kvmesh.base.errors import NamespaceError
from kvmesh.base.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.base.units import KIB
from kvmesh.discovery.limits import NAMESPACE_ID_BYTES
from kvmesh.keys.parts import Part, Range, part_of_bytes, part_of_kv, part_of_tensor
from kvmesh.keys.tensor_spec import DTYPE_BYTES as DTYPE_BYTES
from kvmesh.keys.tensor_spec import TensorSpec as TensorSpec
from kvmesh.keys.tensor_spec import is_size
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX, CHUNK_BYTES_MAX, KEY_BYTES

if TYPE_CHECKING:
    import torch

    from kvmesh.transport.interface import Slice

    type Tokens = Sequence[int] | np.ndarray[Any, Any] | torch.Tensor

TENSORS_PER_CHUNK_MAX: Final = 1024
NAMESPACE_BYTES_MAX: Final = 64 * KIB
"""The maximum size of a namespace in its canonical serialization."""


ROOT_KEY = bytes(KEY_BYTES)
"""The parent of a chain's first key."""


class Key(bytes):
    """A chunk key that knows its parent key. So an agent can tell a prompt's prefix, which is the most valuable part,
    from its end."""

    parent: bytes = ROOT_KEY


def with_parents(chain: Sequence[bytes], parent: bytes = b"") -> list[Key]:
    """Convert `chain` to `Key`s linked to their predecessors. `parent`: the first key's predecessor, if it has one."""
    keys = [Key(key) for key in chain]
    if keys and parent:
        keys[0].parent = parent
    for before, key in itertools.pairwise(keys):
        key.parent = bytes(before)
    return keys


def parent_of(key: bytes, before: bytes = ROOT_KEY) -> bytes:
    """The key before `key` in its chain; `before` if `key` is plain bytes without a parent link."""
    return key.parent if isinstance(key, Key) else before


@dataclass(frozen=True)
class Namespace:
    """Everything besides the tokens that a KV cache depends on. Chunks are shared only if all fields are equal.

    `revision` identifies the weights, and `tenant` isolates users. `tensors` describes a chunk of `chunk_tokens`
    tokens. By default (`layout` "torch") that is one tensor `kv` of shape
    `[layers, 2, kv_heads, chunk_tokens, head_dim]`: K, then V, with this shard's heads only. Raises `NamespaceError`,
    which names the invalid field.
    """

    model: str
    revision: str
    dtype: str
    layers: int
    kv_heads: int
    head_dim: int
    layout: str = "torch"
    chunk_tokens: int = CHUNK_TOKENS_DEFAULT
    shard: tuple[int, int] = (0, 1)
    """(rank, size) of tensor parallelism."""
    tenant: str = ""
    tensors: Mapping[str, TensorSpec] = field(default_factory=dict, hash=False)
    lookahead_tokens: int = 0
    """The number of tokens after a chunk that also affect its KV cache, because a draft model (EAGLE, MTP) reads
    ahead. The key hashes these tokens too, so a chunk has a key only if the prompt includes them."""

    def __post_init__(self) -> None:
        self._check_scalar_fields()
        object.__setattr__(self, "shard", _shard(self.shard))
        object.__setattr__(self, "tensors", self._tensors())

        if self.chunk_bytes > CHUNK_BYTES_MAX:
            raise NamespaceError(
                f"a chunk of this namespace has {self.chunk_bytes} bytes, more than {CHUNK_BYTES_MAX}: "
                "lower 'chunk_tokens'"
            )
        if len(self.canonical) > NAMESPACE_BYTES_MAX:
            raise NamespaceError(f"the namespace takes more than {NAMESPACE_BYTES_MAX} bytes: shorten its names")

    def _check_scalar_fields(self) -> None:
        for name in ("model", "revision", "dtype", "layout", "tenant"):
            _check_text(f"namespace field {name!r}", getattr(self, name))
        for name in ("model", "dtype", "layout"):
            if not getattr(self, name):
                raise NamespaceError(f"namespace field {name!r} must not be empty")

        for name in ("layers", "kv_heads", "head_dim", "chunk_tokens"):
            value = getattr(self, name)
            if not is_size(value):
                raise NamespaceError(f"namespace field {name!r} must be a positive integer, not {value!r}")
        if type(self.lookahead_tokens) is not int or self.lookahead_tokens < 0:
            raise NamespaceError(f"namespace field 'lookahead_tokens' must be 0 or more, not {self.lookahead_tokens!r}")

        if self.dtype not in DTYPE_BYTES:
            raise NamespaceError(f"namespace field 'dtype' is {self.dtype!r}: use one of {', '.join(DTYPE_BYTES)}")

    def _tensors(self) -> dict[str, TensorSpec]:
        shape = (self.layers, 2, self.kv_heads, self.chunk_tokens, self.head_dim)
        kv = TensorSpec(self.dtype, shape)
        if not self.tensors:
            if self.layout != "torch":
                raise NamespaceError(f"namespace field 'tensors' must be given for layout {self.layout!r}")
            return {"kv": kv}

        if len(self.tensors) > TENSORS_PER_CHUNK_MAX:
            raise NamespaceError(f"namespace field 'tensors' has more than {TENSORS_PER_CHUNK_MAX} tensors")
        for name, spec in self.tensors.items():
            _check_text("a name in namespace field 'tensors'", name)
            if not isinstance(spec, TensorSpec):
                raise NamespaceError(f"namespace field 'tensors' has {spec!r} for {name!r}, which is not a TensorSpec")

        # Catch a stale tensor spec: `dataclasses.replace(space, chunk_tokens=...)` keeps the old one.
        if self.layout == "torch" and self.tensors.get("kv", kv) != kv:
            raise NamespaceError(f"namespace field 'tensors' has kv as {self.tensors['kv']}, but its fields imply {kv}")
        return {name: self.tensors[name] for name in sorted(self.tensors)}

    @cached_property
    def chunk_bytes(self) -> int:
        """The size of one chunk in bytes: its tensors in sequence, each aligned to 64 bytes."""
        end = 0
        for start, spec in self.placements.values():
            end = start + spec.bytes
        return end

    @cached_property
    def placements(self) -> dict[str, tuple[int, TensorSpec]]:
        """The byte offset within a chunk and the spec of each tensor, by name."""
        placements: dict[str, tuple[int, TensorSpec]] = {}
        offset = 0
        for name, spec in self.tensors.items():
            placements[name] = (offset, spec)
            offset = -(-(offset + spec.bytes) // 64) * 64
        return placements

    @cached_property
    def canonical(self) -> bytes:
        """The serialized namespace that `digest` hashes. It omits the tenant, with which that hash is keyed."""
        parts = [b"kvmesh namespace 1"]
        for item in fields(self):
            if item.name in ("tenant", "tensors", "lookahead_tokens"):  # lookahead changes the root key instead
                continue
            value = getattr(self, item.name)
            text = "{}/{}".format(*value) if item.name == "shard" else str(value)
            parts += [item.name.encode(), text.encode()]

        for name, spec in self.tensors.items():
            parts += [b"tensor", name.encode(), spec.dtype.encode(), "x".join(map(str, spec.shape)).encode()]
        return b"".join(struct.pack("<I", len(part)) + part for part in parts)

    @cached_property
    def digest(self) -> bytes:
        """32 bytes that identify the namespace, including its tenant. Every chunk key depends on them."""
        return hashlib.blake2b(self.canonical, digest_size=32, key=self._tenant_key, person=b"kvmesh-space").digest()

    @cached_property
    def id_bytes(self) -> bytes:
        """The first bytes of `digest`, which identify the namespace on the wire."""
        return self.digest[:NAMESPACE_ID_BYTES]

    @property
    def id(self) -> str:
        """`id_bytes` in hex."""
        return self.id_bytes.hex()

    @cached_property
    def _tenant_key(self) -> bytes:
        return hashlib.blake2b(self.tenant.encode(), digest_size=64, person=b"kvmesh-tenant").digest()

    def part(
        self,
        *,
        layers: Range | None = None,
        heads: Range | None = None,
        tensor: str | None = None,
        byte_range: Range | None = None,
    ) -> Part:
        """Select a slice of each chunk, so that a get transfers only that. Ranges are (first, end), end excluded.

        Pass one of: `layers` and/or `heads` (layout "torch" only; heads count within this shard); `tensor`, the name of
        one tensor; `byte_range` within the chunk. Raises `NamespaceError`.
        """
        selectors = [layers is not None or heads is not None, tensor is not None, byte_range is not None]
        if selectors.count(True) != 1:
            raise NamespaceError("select a part in one way only: by layers and heads, by tensor, or by byte_range")

        if byte_range is not None:
            return part_of_bytes(byte_range, self.chunk_bytes)

        if tensor is not None:
            if tensor not in self.tensors:
                raise NamespaceError(f"this namespace has no tensor {tensor!r}, only {', '.join(self.tensors)}")
            offset, spec = self.placements[tensor]
            return part_of_tensor(spec, offset)

        if self.layout != "torch" or list(self.tensors) != ["kv"]:
            raise NamespaceError("only layout 'torch' can be sliced by layers and heads: pass tensor or byte_range")
        return part_of_kv(self.tensors["kv"], layers, heads)

    def chain(self, token_ids: Tokens) -> list[bytes]:
        """The chunk keys of a prompt: one per whole chunk, each a hash of the prefix up to that chunk's end.

        `token_ids`: integers in [0, 2^32), as a list, a 1-D numpy array or a CPU tensor. Raises `NamespaceError` for
        anything else, and for a prompt of more than 16,384 chunks.
        """
        return self.extend(ROOT_KEY, token_ids)

    def extend(self, parent: bytes, token_ids: Tokens) -> list[bytes]:
        """Like `chain`, for tokens that follow the chunk with the key `parent`."""
        if len(parent) != KEY_BYTES:
            raise NamespaceError(f"a parent chunk key must have {KEY_BYTES} bytes, not {len(parent)}")

        view = token_bytes(token_ids)
        ahead = self.lookahead_tokens * 4
        if ahead:
            if parent == ROOT_KEY:
                parent = lookahead_root(np.frombuffer(view[:ahead], "<u4"))
            view = view[ahead:]

        step = self.chunk_tokens * 4
        if len(view) // step > CHAIN_CHUNKS_MAX:
            raise NamespaceError(f"the prompt has more than {CHAIN_CHUNKS_MAX} chunks of {self.chunk_tokens} tokens")

        # Initialize the keyed hash with the namespace once and copy it per chunk, which is faster than re-keying.
        base = hashlib.blake2b(self.digest, digest_size=KEY_BYTES, key=self._tenant_key, person=b"kvmesh-chunk")
        keys: list[bytes] = []
        for start in range(0, len(view) - step + 1, step):
            state = base.copy()
            state.update(parent)
            state.update(view[start : start + step])
            digest = state.digest()
            key = Key(digest)
            key.parent = parent
            parent = digest
            keys.append(key)
        return keys

    def key_of(self, name: bytes) -> bytes:
        """The chunk key for an engine's own block hash, `name`. It never collides with a key from `chain`. `name` must
        identify all tokens up to the chunk's end, but need not identify the model."""
        return hashlib.blake2b(
            self.digest + name, digest_size=KEY_BYTES, key=self._tenant_key, person=b"kvmesh-named"
        ).digest()


def lookahead_root(token_ids: Tokens) -> bytes:
    """The parent of the first key in a namespace with `lookahead_tokens`. `token_ids`: that many leading tokens."""
    return hashlib.blake2b(ROOT_KEY + token_bytes(token_ids), digest_size=KEY_BYTES, person=b"kvmesh-ahead").digest()


def salted(tenant: str, salt: str) -> str:
    """The effective tenant of a request with a salt (``cache_salt`` in vLLM's API). Any client may choose a salt, so
    the encoding prevents collisions with a bare salt or a bare tenant name. An empty salt counts as none."""
    return f"salted {json.dumps([tenant, salt])}" if salt else tenant


def unsalted(tenant: str) -> tuple[str, str]:
    """The tenant and the salt that `salted` has joined."""
    with contextlib.suppress(ValueError, TypeError, RecursionError):
        base, salt = map(str, json.loads(tenant.removeprefix("salted ")))
        if salted(base, salt) == tenant and f"{base}{salt}".encode():
            return base, salt
    return tenant, ""


def part_key(key: bytes, part: Slice) -> bytes:
    """The key under which the slice `part` of the chunk `key` is stored as a chunk of its own."""
    stride_bytes = part.stride_bytes if part.count > 1 else 0
    numbers = struct.pack("<4Q", part.offset_bytes, part.run_bytes, stride_bytes, part.count)
    return hashlib.blake2b(key + numbers, digest_size=KEY_BYTES, person=b"kvmesh-part").digest()


def token_bytes(token_ids: Tokens) -> memoryview:
    """Token ids as little-endian uint32, without a per-token Python loop. Zero-copy if already in this format."""
    if isinstance(token_ids, (list, tuple)):
        data = array.array("I")
        try:
            data.fromlist(token_ids if isinstance(token_ids, list) else [*token_ids])  # faster than the constructor
        except (OverflowError, TypeError) as error:
            raise NamespaceError(f"token ids must be integers from 0 to 2^32-1: {error}") from None
        if sys.byteorder == "big":
            data.byteswap()
        return memoryview(data).cast("B")

    try:
        tokens = np.asarray(token_ids)
    except (TypeError, ValueError, RuntimeError) as error:  # a tensor on a GPU, of a dtype that numpy lacks, or ragged
        raise NamespaceError(f"token ids must be a 1-D array of integers in CPU memory: {error}") from None

    if tokens.ndim != 1 or tokens.dtype.kind not in "iu":
        raise NamespaceError(f"token ids must be a 1-D array of integers, not {tokens.dtype} of shape {tokens.shape}")
    may_overflow = tokens.size and tokens.dtype != np.uint32
    if may_overflow and (int(tokens.min()) < 0 or int(tokens.max()) > 0xFFFFFFFF):
        raise NamespaceError("token ids must lie between 0 and 2^32-1")
    return np.ascontiguousarray(tokens, "<u4").view("u1").data


def _shard(value: Sequence[SupportsIndex]) -> tuple[int, int]:
    try:
        rank, size = (operator.index(part) for part in value)
    except (TypeError, ValueError):
        raise NamespaceError(f"namespace field 'shard' must be (rank, size), not {value!r}") from None
    if not 0 <= rank < size:
        raise NamespaceError(f"namespace field 'shard' is ({rank}, {size}): the rank must be from 0 to size-1")
    return rank, size


def _check_text(what: str, value: object) -> None:
    """Check that text can be written as UTF-8. A lone surrogate has no bytes, so it cannot be part of a name."""
    if not isinstance(value, str):
        raise NamespaceError(f"{what} must be a string, not {value!r}")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise NamespaceError(f"{what} is {value!r}, which is not valid Unicode") from None
