"""Decides whether a request is saved if vLLM's own cache has its history, and the mesh does not.

See `kvmesh.engines.resaves`. Without the history, the request's new chunks would be useless too. Runs in the
scheduler's thread.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvmesh.engines.resaves import ResaveLimit
from kvmesh.engines.vllm.messages import WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker
from kvmesh.engines.vllm.scheduler.saving.active_saves import ActiveSaves


def may_save(
    tracker: RequestTracker, savers: Sequence[WorkerCacheSpec], active: ActiveSaves, limit: ResaveLimit
) -> bool:
    """Call this once each time that a request begins to run, when its lookup is done."""
    lookup = tracker.lookup
    assert lookup is not None
    spaces = [lookup.by_cache[cache.id] for cache in savers if cache.reach is None]
    if not spaces:
        return True

    size = spaces[0].chunk_tokens
    lost = lookup.chains[spaces[0].digest][lookup.attention_chunks : tracker.cached_tokens // size]
    # Requests that arrive together are looked up before the first of them has saved their common prefix.
    if tracker.is_kept or not lookup.has_reply or (lost and active.was_saved_since(lost[-1], lookup.asked_at)):
        lost = []

    chunk_bytes = sum(space.chunk_bytes for space in spaces)
    computed_tokens = tracker.request.num_tokens - tracker.cached_tokens
    return limit.allows(len(lost) * chunk_bytes, computed_tokens * chunk_bytes // size)
