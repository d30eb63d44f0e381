"""The lines of ``kvmesh router --trace``, and the keyed ids that stand for a prompt's prefixes. No I/O.

A line has the fields of Mooncake's traces and a few more. It depends on no other line, so files can be cut and joined.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from kvmesh.prompts.content import CHARS_PER_TOKEN
from kvmesh.prompts.hashes import HASH_BYTES, PromptHashes
from kvmesh.transport.limits import KEY_BYTES

VERSION: Final = 1
VERSION_FIELD: Final = "kvmesh_trace"
ID_BITS: Final = 53
"""Tools that read JSON numbers as doubles, such as jq, would round longer ids."""
_LINE_START: Final = f'{{"{VERSION_FIELD}":'.encode()
_AES_BLOCK_BYTES: Final = 16


class TraceLine(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One request."""

    kvmesh_trace: Annotated[int, msgspec.Meta(ge=1, le=VERSION)]
    timestamp: Annotated[float, msgspec.Meta(ge=0, le=1e20)]
    """The arrival, as Unix time in milliseconds."""
    model: str
    """The served name of the base model."""
    input_length: Annotated[int, msgspec.Meta(ge=1, le=1 << 32)]
    output_length: Annotated[int, msgspec.Meta(ge=0, le=1 << 24)]
    chunk_tokens: Annotated[int, msgspec.Meta(ge=1)]
    kv_bytes_per_token: Annotated[int, msgspec.Meta(ge=0)] = 0
    """What agents store for a token, in all shards; 0 if the engine does not report it."""
    estimated: bool = False
    """The prompt's length and ids come from its text, and not from the engine."""
    hash_ids: Sequence[int]
    """One id for each whole chunk of the prompt."""


def is_trace_start(data: bytes) -> bool:
    """Whether `data` begins like a `TraceLine`, which may be cut anywhere. A power loss can leave zero bytes."""
    first_line = data.partition(b"\n")[0].strip(b"\0\r")
    if first_line == b"{":  # pretty-printed JSON
        return False
    return _LINE_START.startswith(first_line[: len(_LINE_START)])


def ids_of_keys(packed_keys: bytes, keys_per_id: int, secret: bytes) -> list[int]:
    """The ids of a prompt whose chunk keys are known."""
    keys = np.frombuffer(packed_keys, np.uint8).reshape(-1, KEY_BYTES)
    return _keyed(keys[keys_per_id - 1 :: keys_per_id, :_AES_BLOCK_BYTES].tobytes(), secret)


def ids_of_text(hashes: PromptHashes, chunk_tokens: int, secret: bytes) -> list[int]:
    """The ids of a prompt whose tokens are unknown. A chunk is named by the shortest hashed prefix that contains it."""
    chunk_bytes = chunk_tokens * CHARS_PER_TOKEN
    ends = np.arange(chunk_bytes, hashes.prefix_bytes[-1] + 1, chunk_bytes, dtype="<u4")
    prefixes = np.frombuffer(b"".join(hashes.prefixes), np.uint8).reshape(-1, HASH_BYTES)

    containing = prefixes[np.searchsorted(hashes.prefix_bytes, ends)]
    positions = ends.view(np.uint8).reshape(-1, _AES_BLOCK_BYTES - HASH_BYTES)
    return _keyed(np.hstack((containing, positions)).tobytes(), secret)


def _keyed(blocks: bytes, secret: bytes) -> list[int]:
    """A keyed hash of each block. Truncated AES is a pseudorandom function, and takes a whole prompt in one call."""
    key = hmac.digest(secret, b"kvmesh trace ids", "sha256")
    cipher = Cipher(algorithms.AES(key), modes.ECB())  # noqa: S305 - equal blocks must get equal ids
    words = np.frombuffer(cipher.encryptor().update(blocks), "<u8")

    ids: list[int] = (words[::2] >> (64 - ID_BITS)).tolist()
    return ids


CHECKPOINT_SHARE = 1 / 3
"""What the checkpoints of a hybrid model add to its full-attention layers, at the vLLM connector's default interval."""
