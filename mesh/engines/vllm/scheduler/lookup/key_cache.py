"""Caches the chunk keys of recent prompts, so that a new turn need not rehash its history in every namespace.

A prompt is cut into segments, and each segment is hashed once. That hash and the preceding chunk key determine the
segment's keys in a namespace (one per shard and kind of layers), so together they form the cache key. Thread-safe.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvmesh.base.bounded import BoundedDict
from kvmesh.engines.vllm.scheduler.lookup.chains import Media, chain_of
from kvmesh.keys.namespace import ROOT_KEY, Namespace, token_bytes
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

SEGMENT_CHUNKS: Final = 32
SEGMENTS_MAX: Final = 32_768
"""The capacity of the LRU cache, in segments over all namespaces: 32 million tokens at TP 8, in 45 MB."""


class Segment(NamedTuple):
    """Up to `SEGMENT_CHUNKS` chunks of a prompt, from the token `first` on, with their lookahead tokens."""

    first: int
    tokens: NDArray[np.uint32]
    media: Media
    """The multimodal inputs that overlap it."""
    digest: bytes
    """A hash of the other fields. Empty for the last segment, if it is not full."""


def segments_of(tokens: Sequence[int], media: Media, space: Namespace) -> list[Segment]:
    """The segments of a prompt's first `CHAIN_CHUNKS_MAX` chunks, for all namespaces of this chunk size."""
    size = SEGMENT_CHUNKS * space.chunk_tokens
    ahead = space.lookahead_tokens
    packed = np.frombuffer(token_bytes(tokens), "<u4")

    segments = []
    for first in range(0, min(len(packed), CHAIN_CHUNKS_MAX * space.chunk_tokens), size):
        covered = packed[first : first + size + ahead]
        overlapping = [item for item in media if item[0] < first + size + ahead and item[1] > first]

        digest = b""
        if len(covered) == size + ahead:
            state = hashlib.blake2b(covered.data, digest_size=32)
            state.update(repr((first, ahead, overlapping)).encode())
            digest = state.digest()
        segments.append(Segment(first, covered, overlapping, digest))
    return segments


class KeyCache:
    """The keys of one engine's recent prompts."""

    def __init__(self) -> None:
        self._packed: BoundedDict[bytes, bytes] = BoundedDict(SEGMENTS_MAX)
        self._lock = threading.Lock()

    def chain(self, space: Namespace, segments: Sequence[Segment]) -> list[bytes]:
        """The prompt's chunk keys as `chain_of` computes them, as plain bytes."""
        chain: list[bytes] = []
        for segment in segments:
            parent = chain[-1] if chain else ROOT_KEY
            chain += unpack_keys(self._keys(space, segment, parent))
        return chain

    def _keys(self, space: Namespace, segment: Segment, parent: bytes) -> bytes:
        name = space.digest + parent + segment.digest
        with self._lock:
            packed = self._packed.get(name)
            if packed is not None:
                self._packed.move_to_end(name)
                return packed

        packed = b"".join(chain_of(space, segment.tokens, segment.media, parent=parent, first=segment.first))
        if segment.digest:
            with self._lock:
                self._packed.put(name, packed)
        return packed
