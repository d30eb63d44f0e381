"""The data of a replay: the requests of a trace, the simulated hardware, and a request in progress."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, Any, Final

import msgspec

from kvmesh.cost.price import PrefillCost
from kvmesh.discovery.limits import NAMESPACE_ID_BYTES
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.quotas import Quotas
from kvmesh.node.scoring.account import SentRequest
from kvmesh.node.scoring.parameters import DEFAULT
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.transport.limits import KEY_BYTES

SPACE_ID: Final = bytes(NAMESPACE_ID_BYTES)
"""The namespace of chunks without a tenant."""
BLOCK_TOKENS: Final = 16
"""vLLM's block size on a GPU. A tail has only whole blocks."""
STEP_TOKENS: Final = 8192
"""vLLM's ``--max-num-batched-tokens`` on an H100."""
SLICE_TOKENS: Final = 2048
"""The ``--long-prefill-token-threshold`` that docs/vllm.md recommends."""

type OnRequest = Callable[[], None]
"""A simulation calls it for each request that it has served, to show its progress."""


def key_of(trace_id: int) -> bytes:
    """A key whose first bytes look random, as those of a hash do. The factor is odd, so keys are unique."""
    return (trace_id * 0x9E3779B97F4A7C15 % (1 << 8 * KEY_BYTES)).to_bytes(KEY_BYTES, "little")


class TracedRequest(msgspec.Struct):
    """One row of a trace. If two requests begin with the same ids, they have the same prefix."""

    timestamp: Annotated[float, msgspec.Meta(ge=0, le=1e20)]
    """The arrival time, in milliseconds."""
    input_length: Annotated[int, msgspec.Meta(ge=1)]
    output_length: Annotated[int, msgspec.Meta(ge=0)]
    hash_ids: Annotated[Sequence[Annotated[int, msgspec.Meta(ge=0)]], msgspec.Meta(min_length=1)]
    tenant: Any = None
    """The tenant's name. The ids of different tenants must differ: see `kvmesh.cli.inputs.traces.separate_tenants`."""

    def blocks(self, chunk_tokens: int) -> float:
        """The prompt's weight in a hit rate."""
        return len(self.hash_ids)

    def stored_ids(self) -> Sequence[int]:
        """The ids of the chunks that the request leaves in the cache."""
        return self.hash_ids


class RecordedRequest(TracedRequest):
    """A request from a router's trace or a log. Only whole chunks have ids, so a short prompt has none."""

    response_ids: Sequence[int] = msgspec.field(default_factory=list)
    """The chunks that the response completes."""

    def blocks(self, chunk_tokens: int) -> float:
        """All tokens count, as in an engine's hit rate."""
        return max(self.input_length / chunk_tokens, len(self.hash_ids))

    def stored_ids(self) -> list[int]:
        """The ids of the prompt and the response."""
        return [*self.hash_ids, *self.response_ids]


class Gpus(msgspec.Struct, frozen=True):
    """The GPUs of one node, which one engine uses together."""

    count: int
    cache_tokens: int
    """The capacity of their KV cache."""

    @property
    def bus_bytes_per_s(self) -> float:
        """The bandwidth from the node's memory. Each GPU copies its own shard."""
        return self.count * DEFAULT.bus_bytes_per_s


class Machine(msgspec.Struct, frozen=True):
    """The speed of each node, and the size of a chunk."""

    prefill_tokens_per_s: float
    output_token_s: float
    link_bytes_per_s: float
    chunk_tokens: int
    chunk_bytes: int
    disk_chunks: int = 0
    disk_bytes_per_s: float = 1.0
    disk_writes_all: bool = False
    evicts_duplicates: bool = True
    """Whether duplicates that a peer has fetched are evicted early, as on agents. False is for comparisons."""
    cache_nodes: int = 0
    cache_chunks: int = 0
    """The memory capacity of each cache node, in chunks."""
    quotas: Quotas | None = None
    """The tenants' memory quotas. Simulated disks have none."""
    prefill_slowdown: float = 0.0
    gpus: Gpus | None = None
    """None: the engines have no cache of their own."""
    stops_if_overloaded: bool = False
    """Whether a long queue at an engine ends the simulation with `OverloadedError`."""

    @property
    def prefill(self) -> PrefillCost:
        """The cost of a prefill on each node."""
        return PrefillCost(self.prefill_tokens_per_s, self.prefill_slowdown)


class Job(msgspec.Struct, eq=False):
    """A request on its way through the cluster."""

    request: TracedRequest
    arrived_s: float
    keys: list[bytes]
    sent: SentRequest
    space_id: bytes = SPACE_ID
    """The simulated namespace id: the tag of the request's tenant, padded with zero bytes."""
    node: str = ""
    have: int = 0
    """The length in chunks of the prompt's prefix that the chosen node holds."""
    keeps: bool = False
    """Whether the request's client sends a retention hint."""
    has_leased: bool = False
    """Whether the job has reached the front of its node's queue and leased the chunks cached there."""

    @classmethod
    def of(cls, request: TracedRequest, now: float, machine: Machine, *, keeps: bool = False) -> Job:
        """The job of a request that arrives."""
        keys = [key_of(id_) for id_ in request.hash_ids]
        prompt = ChunkedPrompt(keys, request.input_length, machine.chunk_tokens, machine.chunk_bytes)

        job = cls(request, now, keys, SentRequest(prompt, 0.0, is_stream=True), keeps=keeps)
        if request.tenant:
            job.space_id = tag_of(request.tenant).encode().ljust(NAMESPACE_ID_BYTES, b"\0")
        return job

    @property
    def cached_tokens(self) -> int:
        """The tokens of `have`. The last token of a prompt is always computed."""
        return min(self.have * self.sent.prompt.chunk_tokens, self.request.input_length - 1)

    def response_keys(self) -> list[bytes]:
        """The keys of the chunks that the response completes."""
        return [key_of(id_) for id_ in self.request.stored_ids()[len(self.request.hash_ids) :]]
