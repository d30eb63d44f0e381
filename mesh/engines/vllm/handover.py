"""Prefill/decode disaggregation, by the ``kv_transfer_params`` that proxies send for vLLM's NixlConnector.

    to the prefill engine    {"do_remote_decode": true}
    in its response          {"do_remote_prefill": true, "kvmesh_handover": {"tp": 1, "chains": [[tag, node, 7, 2]]}}
    to the decode engine     what the response had

Our router asks both engines at once. It tells the decode engine which node to expect the prompt from, and how long it
may take to begin: ``{"kvmesh_handover": {"tp": 1, "node": "p", "wait_s": 10}}``.

The prefill engine responds before its last chunks are saved, and holds their blocks until they are. The decode engine
asks the named nodes, which answer as the chunks are committed. Whatever does not come is computed.

Any client can send these fields. They name no address, block or key: only members of the mesh, which are asked for the
keys of the request's own prompt. Waits and held blocks are bounded.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from kvmesh.client.mesh import Mesh
from kvmesh.engines.vllm.messages import HeadSlice
from kvmesh.keys.namespace import Namespace
from kvmesh.protocol.handover import FIELD, Chain, Handover, handover_in, parse_handover

HANDOVER_WAIT_S: Final = 1.75
"""How long a decode engine waits for the next chunk. With the time for an answer, a silent node costs 2 s."""
HANDOVER_LATE_S: Final = 2.25
"""The scheduler gives up a handover that has made no progress for so long."""
HANDOVER_HOLD_S: Final = 10.0
"""How long a prefill engine holds the blocks of a finished request at most."""
HANDOVER_HOLD_SHARE: Final = 2
"""At most this fraction (1/n) of its blocks are held. Further requests are saved as any other."""

log = logging.getLogger("vllm.kvmesh")


def tag_of(space: Namespace) -> str:
    """Identifies a namespace to an engine that has it, and tells clients nothing of its keys."""
    return hashlib.blake2b(space.digest, digest_size=8, person=b"kvmesh-handover").hexdigest()


def is_for_decoder(request: Any) -> bool:
    """Whether another engine will decode this request."""
    params = getattr(request, "kv_transfer_params", None)
    return isinstance(params, dict) and params.get("do_remote_decode") is True


def handover_of(request: Any) -> Handover | None:
    """None unless another engine prefills this request."""
    return handover_in(getattr(request, "kv_transfer_params", None))


def log_unusable_handover(request: Any) -> None:
    """Log why a new request cannot use the handover that it has."""
    try:
        handover = parse_handover(getattr(request, "kv_transfer_params", None))
    except msgspec.ValidationError:
        warn_of_recompute(f"its {FIELD} is invalid; the proxy must pass on the prefill engine's kv_transfer_params")
        return
    if handover is not None and handover.has_media and not request.mm_features:
        log.error(
            "request %r was prefilled with images, audio or video, and has reached this decode engine without them. "
            "Its placeholders are computed as text, so its response is wrong: the proxy must send the media to both "
            "engines",
            request.request_id,
        )


def warn_of_recompute(why: str) -> None:
    """Log why a handed-over prompt is computed again, once a minute for each reason."""
    _warn_once(why, int(time.monotonic() / 60))


@functools.lru_cache(8)
def _warn_once(why: str, _minute: int) -> None:
    log.warning("kvmesh cannot load all that a prefill engine has handed over, so it is computed here: %s", why)


def chains_of(handover: Handover, sources: Sequence[HeadSlice], tail_chunks: int) -> list[Chain]:
    """The chain of each source; none if any is missing. All of a prompt is expected of a prefill that has not ended."""
    if handover.node:
        return [Chain("", handover.node, len(source.keys), tail_chunks) for source in sources]
    by_space = {chain.space: chain for chain in handover.chains}
    found = [by_space.get(tag_of(source.space)) for source in sources]
    return [chain for chain in found if chain is not None] if all(found) else []


class Patience:
    """How long a request still waits for its handover. The scheduler and a thread of lookups share it."""

    def __init__(self, handover: Handover) -> None:
        self.prefill_s = handover.wait_s
        """How long a chunk may take to be computed, beside being saved."""
        self._progress_at = time.monotonic()
        self.is_cancelled = False

    def note_progress(self) -> None:
        """More chunks are there."""
        self._progress_at = time.monotonic()

    def left_s(self, saving_s: float = HANDOVER_WAIT_S) -> float:
        """Until the request gives up, if nothing more comes."""
        return 0.0 if self.is_cancelled else self._progress_at + self.prefill_s + saving_s - time.monotonic()


def await_chain(
    mesh: Mesh, chain: Chain, whole: HeadSlice, tail: HeadSlice | None, patience: Patience, *, prefetches: bool
) -> bool:
    """Wait until the node has saved the chain. False if it is dead or silent, or stops before the end."""
    keys, known = [*whole.keys, *(tail.keys if tail else ())], 0
    last = min(chain.saving, len(whole.keys)) - 1
    if chain.tail and len(keys) > len(whole.keys):
        last = min(len(whole.keys) + chain.tail, len(keys)) - 1
    while keys:
        wait_s = min(max(patience.left_s(), 0.0), HANDOVER_WAIT_S) if last >= 0 else 0.0
        if (held := mesh.await_chunks(chain.node, keys, known=known, wait_s=wait_s)) is None:
            return False
        if len(held) > known:
            patience.note_progress()
        if last < 0 or last in held:
            break
        if patience.left_s() <= 0:
            return False
        if prefetches and len(held) > known:  # these travel while the others are computed and saved
            mesh.prefetch(whole.space, whole.keys)
        known = len(held)
    return True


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
