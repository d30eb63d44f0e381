"""The prefill side of a handover: builds the response, holds blocks until they are saved, and signals completion.

Every request for a decode engine gets exactly one signal: after its last save, or when it is aborted. Runs in the
scheduler's thread.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from kvmesh.engines.vllm.messages import NULL_BLOCK_ID, BlockIds
from kvmesh.engines.vllm.scheduler.handover.params import tag_of
from kvmesh.engines.vllm.scheduler.reports import EndedPrefill
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker
from kvmesh.engines.vllm.scheduler.saving.saves import SavePlanner
from kvmesh.protocol.handover import ID_CHARS_MAX, ID_FIELD, Chain, Handover, PrefillEnd, new_handover_id

HANDOVER_HOLD_S: Final = 10.0
HANDOVER_HOLD_S_PER_CHUNK: Final = 0.01
"""A prefill engine holds a finished request's blocks for at most this many seconds per chunk, or `HANDOVER_HOLD_S` if
that is longer. Each worker saves more than 1 GB/s."""
HANDOVER_HOLD_SHARE: Final = 2
"""At most this fraction (1/n) of the blocks is held. Further handovers are saved without holding their blocks."""


class _Saving(NamedTuple):
    id: str
    tracker: RequestTracker
    held_blocks: int | None
    """None: the request's blocks are not held, and vLLM may reuse them."""
    until_s: float


class HandoverSender:
    """The handovers of one prefill engine.

    `nodes`: the agent of each worker, by rank. `signal` reports the end of a prefill to these agents.
    """

    def __init__(
        self,
        saves: SavePlanner,
        nodes: Mapping[int, str],
        signal: Callable[[EndedPrefill], None],
        num_blocks: int,
        clock: Callable[[], float],
    ) -> None:
        self._saves = saves
        self._nodes = nodes
        self._signal = signal
        self._clock = clock
        self._held_blocks_max = num_blocks // HANDOVER_HOLD_SHARE
        self._saving: dict[str, _Saving] = {}
        """The handovers whose saves have not ended, by request."""
        self._released: list[str] = []

    @property
    def is_busy(self) -> bool:
        """Whether a completion signal or a block release is pending. Both need another engine step."""
        return bool(self._saving or self._released)

    def finish(
        self, tracker: RequestTracker, block_ids: BlockIds, *, is_prefilled: bool
    ) -> tuple[bool, dict[str, Any] | None]:
        """Handle a finished request. Returns whether its blocks are held, and the parameters for its decode engine. If
        no other request holds blocks, this one may do so even if it exceeds the limit on held blocks."""
        lookup = tracker.lookup
        handover_id = _id_of(tracker.request)
        if not is_prefilled or lookup is None or not lookup.done.is_set() or not lookup.by_cache:
            self._end(handover_id, "failed")
            return False, None

        savers = self._saves.savers
        saving = self._saves.saving_upto(tracker)
        chains = [
            Chain(
                space=tag_of(lookup.by_cache[cache.id]),
                node=self._nodes.get(cache.rank, ""),
                saving=saving.get((cache.kind, False), 0),
                tail=saving.get((cache.kind, True), 0),
            )
            for cache in savers
        ]
        tp_size = max(cache.shard[1] for cache in savers)
        params = Handover(tp_size, chains, has_media=bool(tracker.media), id=handover_id).params()
        if not saving:
            self._end(handover_id, "saved")
            return False, params

        blocks = sum(block != NULL_BLOCK_ID for row in block_ids for block in row)
        held = sum(other.held_blocks or 0 for other in self._saving.values())
        is_held = not held or held + blocks <= self._held_blocks_max
        until_s = self._clock() + max(HANDOVER_HOLD_S, HANDOVER_HOLD_S_PER_CHUNK * sum(saving.values()))
        self._saving[tracker.request.request_id] = _Saving(handover_id, tracker, blocks if is_held else None, until_s)
        return is_held, params

    def update(self) -> None:
        """Signal the handovers that are saved or have timed out, and release their blocks."""
        for request_id, handover in list(self._saving.items()):
            is_saving = bool(self._saves.saving_upto(handover.tracker))
            if is_saving and self._clock() < handover.until_s:
                continue

            del self._saving[request_id]
            self._end(handover.id, "failed" if is_saving else "saved")
            if handover.held_blocks is not None:
                self._released.append(request_id)

    def take_released(self) -> list[str]:
        """The requests whose blocks vLLM may reuse."""
        self.update()
        released, self._released = self._released, []
        return released

    def _end(self, handover_id: str, end: PrefillEnd) -> None:
        self._signal(EndedPrefill(handover_id, set(self._nodes.values()) or {""}, end))


def _id_of(request: Any) -> str:
    """The handover id that the router has given a request, or a new one."""
    given = request.kv_transfer_params.get(ID_FIELD)
    is_valid = isinstance(given, str) and given.isascii() and 0 < len(given) <= ID_CHARS_MAX
    return str(given) if is_valid else new_handover_id()
