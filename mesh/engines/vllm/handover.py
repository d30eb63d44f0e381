"""Prefill/decode disaggregation, by the ``kv_transfer_params`` that proxies send for vLLM's NixlConnector.

    to the prefill engine    {"do_remote_decode": true}
    in its response          {"do_remote_prefill": true, "kvmesh_handover": {"tp": 1, "chains": [[tag, node, 7]]}}
    to the decode engine     what the response had

The prefill engine responds before its last chunks are saved, and holds their blocks until they are. The decode engine
asks the named nodes, which answer as the chunks are committed. Whatever does not come is computed.

Any client can send these fields. They name no address, block or key: only members of the mesh, which are asked for the
keys of the request's own prompt. Waits and held blocks are bounded.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Sequence
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from kvmesh.client.mesh import Mesh
from kvmesh.engines.vllm.messages import HeadSlice
from kvmesh.keys.namespace import Namespace

FIELD: Final = "kvmesh_handover"
HANDOVER_WAIT_S: Final = 1.75
"""How long a decode engine waits for the next chunk. With the time for an answer, a silent node costs 2 s."""
HANDOVER_LATE_S: Final = 2.25
"""The scheduler gives up a handover that has made no progress for so long."""
HANDOVER_HOLD_S: Final = 10.0
"""How long a prefill engine holds the blocks of a finished request at most."""
HANDOVER_HOLD_SHARE: Final = 2
"""At most this fraction (1/n) of its blocks are held. Further requests are saved as any other."""
CHAINS_MAX: Final = 256


class Chain(msgspec.Struct, frozen=True, array_like=True):
    """The chunks of one worker and form of layers."""

    space: Annotated[str, msgspec.Meta(max_length=16)]
    """See `tag_of`."""
    node: Annotated[str, msgspec.Meta(max_length=253)]
    saving: Annotated[int, msgspec.Meta(ge=0)]
    """Up to so many chunks from the front were still being saved. Others are there already, or never."""


class Handover(msgspec.Struct, frozen=True):
    """Where a prefill engine has put a prompt. `tp`: its tensor-parallel size."""

    tp: Annotated[int, msgspec.Meta(ge=1, le=CHAINS_MAX)]
    chains: Annotated[list[Chain], msgspec.Meta(max_length=CHAINS_MAX)]

    def params(self) -> dict[str, Any]:
        """For the response."""
        return {"do_remote_prefill": True, "do_remote_decode": False, FIELD: msgspec.to_builtins(self)}

    def chains_of(self, sources: Sequence[HeadSlice]) -> list[Chain]:
        """The chain of each source; none if any is missing."""
        by_space = {chain.space: chain for chain in self.chains}
        found = [by_space.get(tag_of(source.space)) for source in sources]
        return [chain for chain in found if chain is not None] if all(found) else []


def tag_of(space: Namespace) -> str:
    """Identifies a namespace to an engine that has it, and tells clients nothing of its keys."""
    return hashlib.blake2b(space.digest, digest_size=8, person=b"kvmesh-handover").hexdigest()


def is_for_decoder(request: Any) -> bool:
    """Whether another engine will decode this request."""
    params = getattr(request, "kv_transfer_params", None)
    return isinstance(params, dict) and params.get("do_remote_decode") is True


def handover_of(request: Any) -> Handover | None:
    """None unless another engine has prefilled this request."""
    params = getattr(request, "kv_transfer_params", None)
    try:
        return msgspec.convert(params[FIELD], Handover) if isinstance(params, dict) and FIELD in params else None
    except msgspec.ValidationError:
        return None


def await_chain(
    mesh: Mesh, chain: Chain, source: HeadSlice, *, prefetches: bool, on_progress: Callable[[], None]
) -> bool:
    """Wait until the node has saved the chain. False if it is dead or silent, or stops before the end."""
    last, known = min(chain.saving, len(source.keys)) - 1, 0
    while True:
        held = mesh.await_chunks(chain.node, source.keys, known=known, wait_s=HANDOVER_WAIT_S if last >= 0 else 0.0)
        if held is None or (last >= 0 and last not in held and len(held) <= known):
            return False
        if held:
            on_progress()
        if last < 0 or last in held:
            return True
        known = len(held)
        if prefetches:  # these travel while the others are saved
            mesh.prefetch(source.space, source.keys)


class _Held(NamedTuple):
    blocks: int
    until_s: float
    is_saving: Callable[[], bool]


class HeldBlocks:
    """The finished requests of a prefill engine whose blocks vLLM must not reuse yet."""

    def __init__(self, num_blocks: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._room = num_blocks // HANDOVER_HOLD_SHARE
        self._clock = clock
        self._held: dict[str, _Held] = {}

    def __bool__(self) -> bool:
        return bool(self._held)

    def hold(self, request_id: str, blocks: int, is_saving: Callable[[], bool]) -> bool:
        """Whether the request's blocks are held. One request always may, however long it is."""
        if not is_saving() or (self._held and blocks + sum(one.blocks for one in self._held.values()) > self._room):
            return False
        self._held[request_id] = _Held(blocks, self._clock() + HANDOVER_HOLD_S, is_saving)
        return True

    def take_released(self) -> list[str]:
        """The requests that are saved, or whose time is over."""
        released = [name for name, one in self._held.items() if self._clock() >= one.until_s or not one.is_saving()]
        for name in released:
            del self._held[name]
        return released
