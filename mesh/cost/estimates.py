"""What a fetch is asked for, and what it is expected to bring. No I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple, Self

import msgspec

from kvmesh.cost.price import Stretch
from kvmesh.keys.namespace import Namespace
from kvmesh.protocol.reasons import Reason
from kvmesh.transport.interface import Slice


class FetchRequest(msgspec.Struct, frozen=True):
    """The parameters of a fetch: the namespace, the slice of each chunk (if any), and the time limits."""

    space_id: bytes
    chunk_bytes: int
    """The size of a whole chunk."""
    chunk_tokens: int
    deadline: float
    """When the fetch ends at the latest, on the fetcher's clock."""
    prefill_tokens_per_s: float | None = None
    """The prefill throughput of the requesting engine. None: the fetch is not compared with a prefill."""
    part: Slice | None = None
    shards: int = 1
    """For estimates only: the number of shards fetched concurrently as one load. The caller sums their times."""
    stall_s: float = math.inf
    """The caller gives up if the holders send nothing for this long."""
    is_transient: bool = False
    """See `Chunk.is_transient`."""
    evicts_kept: bool = True
    """Whether retained chunks may be evicted as a last resort."""

    @classmethod
    def of(
        cls, space: Namespace, deadline: float, prefill_tokens_per_s: float | None = None, part: Slice | None = None
    ) -> Self:
        """A request for chunks of `space`."""
        return cls(space.id_bytes, space.chunk_bytes, space.chunk_tokens, deadline, prefill_tokens_per_s, part)

    @property
    def size_bytes(self) -> int:
        """The size of what is fetched of each chunk."""
        return self.part.bytes if self.part is not None else self.chunk_bytes


class Estimate(NamedTuple):
    """The result that a get would have now. Chunks are named by their indexes in the chain."""

    chunks: int
    """The length of the prefix that it would return."""
    reason: Reason | None
    """The miss reason of the first chunk after that prefix; None if the prefix is the whole chain."""
    missing: Sequence[int]
    """The chunks that this node does not hold."""
    to_fetch: Sequence[int] = ()
    """The chunks of `missing` that are not in flight yet."""
    stretches: Sequence[Stretch] = ()
    """How fast the holders send the chunks of `to_fetch`."""
    rtt_s: float = 0.0
    """The round trip to the nearest holder of the first chunk to fetch."""
