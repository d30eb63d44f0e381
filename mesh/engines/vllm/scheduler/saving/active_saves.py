"""Tracks in-flight saves and the vLLM blocks that they read.

A save does not pin its blocks, so vLLM can use its whole cache for requests, and may clear it at any time. Instead,
vLLM invokes a callback when it reuses one of the blocks. The save is then cancelled, and the workers are told before
the step that overwrites the block.

vLLM reuses uncached sliding-window and recurrent-state blocks before all others. So these are *protected* while a save
reads them: they still count as free, but are reused last.

Runs in the scheduler's thread.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from kvmesh.base.bounded import BoundedDict
from kvmesh.engines.vllm.messages import BlockIds, SaveJob, WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

_job_ids = itertools.count()
"""Unique per process, even with several engines: `metadata.MeshConnectorMetadata` cancels saves in all its workers."""


class BlockPool(Protocol):
    """vLLM's block pool."""

    @property
    def free(self) -> int:
        """The number of blocks that no request uses."""

    def is_cached(self, block: int, request: Any, tokens: int) -> bool:
        """Whether vLLM's prefix cache has this block as the end of the first `tokens` tokens of the request."""

    def watch(self, blocks: Sequence[int], reused: Callable[[int], None]) -> None:
        """Call `reused(block)` when one of `blocks` is reallocated. The eviction order does not change."""

    def protect(self, blocks: Sequence[int]) -> None:
        """Reuse these watched blocks last, even if vLLM's prefix cache does not have them."""

    def release(self, blocks: Sequence[int], *, evicts: bool) -> None:
        """Undo `protect`. `evicts`: also evict the blocks from vLLM's prefix cache, because it has cached them only at
        the connector's request."""


@dataclass(slots=True, eq=False)
class ActiveSave:
    """A save that is waiting to start, or that the workers have not finished yet."""

    tracker: RequestTracker
    kind: int
    chunks: range
    """The chunks' indexes in the prompt."""
    block_ids: BlockIds
    keys: Sequence[bytes] = ()
    """The chunk keys of the first worker that saves. Empty until the save starts."""
    is_cancelled: bool = False
    """vLLM has reused one of the save's blocks, other weights may have computed them, or a purge covers it."""
    is_tail: bool = False
    """If true, `chunks` are indexes of short chunks within the tail."""
    evicts: bool = False
    """See `BlockPool.release`."""
    job_id: int = -1
    """Set by `ActiveSaves.add`."""

    @property
    def blocks(self) -> list[int]:
        """The save's blocks in all KV cache groups."""
        return [block for row in self.block_ids for block in row]


class ActiveSaves:
    """The pending and in-flight saves of one engine.

    `savers`: for each set of layers (`WorkerCacheSpec.kind`), the caches of the workers that save it.
    `counts`: the metric counters to update (see `stats`).
    """

    def __init__(
        self,
        pool: BlockPool,
        savers: Mapping[int, Sequence[WorkerCacheSpec]],
        counts: Counter[str],
        clock: Callable[[], float],
    ) -> None:
        self._clock = clock
        self._saved_at: BoundedDict[bytes, float] = BoundedDict(CHAIN_CHUNKS_MAX)
        """When the saves of the latest chunks ended, by their keys in the first cache."""
        self._pool = pool
        self._savers = savers
        self._counts = counts
        self._active: dict[int, ActiveSave] = {}
        """By `job_id`."""
        self._readers: dict[int, list[int]] = {}
        """Block id -> ids of the saves that read it. Full-attention saves stay listed after they finish."""
        self._new: dict[int, SaveJob] = {}
        self._cancelled: list[int] = []
        self._completed: Counter[int] = Counter()
        self._unreleased: list[ActiveSave] = []
        """Saves dropped inside vLLM's reuse callback. Their blocks are released later, because vLLM's free queue must
        not change during the callback."""

    def __iter__(self) -> Iterator[ActiveSave]:
        return iter(self._active.values())

    def __len__(self) -> int:
        return len(self._active)

    def __contains__(self, save: ActiveSave) -> bool:
        return save.job_id in self._active

    def add(self, save: ActiveSave) -> ActiveSave:
        """Register a save and watch its blocks. The caller must later pass it to `start`, `drop` or `remove`."""
        save.job_id = next(_job_ids)
        blocks = save.blocks

        self._pool.watch(blocks, self._reused)
        for block in blocks:
            earlier = self._readers.get(block)
            others = [other for other in earlier if other in self._active] if earlier else ()
            self._readers[block] = [*others, save.job_id]
        if self._is_protected(save):
            self._pool.protect(blocks)

        self._active[save.job_id] = save
        return save

    def start(self, save: ActiveSave, job: SaveJob) -> None:
        """Queue a save for the workers."""
        savers = self._savers[save.kind]
        save.keys = job.slices[savers[0].rank].keys
        self._new[save.job_id] = job
        self._counts["computed_chunks"] += len(save.keys) * len(savers)

    def take_new(self) -> tuple[list[SaveJob], list[int]]:
        """The saves that the workers have to start, and those that they have to cancel."""
        for save in [self._active[job_id] for job_id in self._new]:
            if not save.tracker.fence.begin_save():
                self._cancel(save)

        while self._unreleased:
            self._release(self._unreleased.pop())

        new = list(self._new.values())
        self._new = {}
        cancelled, self._cancelled = self._cancelled, []
        return new, cancelled

    def count_completed(self, counts: Counter[int]) -> None:
        """Record finished saves. `counts`: by `job_id`, how many more workers have finished each."""
        self._completed.update(counts)
        for job_id in counts:
            save = self._active[job_id]
            if self._completed[job_id] >= len(self._savers[save.kind]):
                del self._completed[job_id]
                save.tracker.fence.end_save()
                self.remove(save)
                self._note_saved(save)

    def is_saving(self, keys: Sequence[bytes]) -> bool:
        """Whether an active save has all of these consecutive chunks."""
        return any(keys[0] in save.keys and keys[-1] in save.keys and not save.is_cancelled for save in self)

    def was_saved_since(self, key: bytes, since: float) -> bool:
        """Whether a chunk of the first cache is being saved, or its save has ended after the time `since`."""
        return self._saved_at.get(key, -math.inf) > since or self.is_saving([key])

    def drop(self, save: ActiveSave) -> None:
        """Abandon a save that has not been sent to the workers, and count its chunks as dropped."""
        self._count_dropped(save)
        self.remove(save)

    def cancel_unsent(self, is_affected: Callable[[Any], bool]) -> None:
        """Cancel the saves that the workers do not have yet, of the requests that `is_affected` selects."""
        unsent = [save for save in self if not save.keys or save.job_id in self._new]
        for save in unsent:
            if is_affected(save.tracker.request):
                self._cancel(save)

    def cancel_purged(self) -> None:
        """Cancel all saves of the requests that a purge covers."""
        for save in list(self):
            if save.tracker.fence.is_closed and not save.is_cancelled:
                self._cancel(save)

    def close(self) -> None:
        """No report of the workers will be read any more, so no purge must wait for one."""
        for save in list(self):
            if save.keys and save.job_id not in self._new:
                del self._active[save.job_id]
                save.tracker.fence.end_save()

    def remove(self, save: ActiveSave) -> None:
        """Forget a save that has ended, or that is not needed."""
        del self._active[save.job_id]
        self._release(save)

    def _note_saved(self, save: ActiveSave) -> None:
        if not (save.kind or save.is_tail or save.is_cancelled):
            now = self._clock()
            for key in save.keys:
                self._saved_at.put(key, now)

    def _count_dropped(self, save: ActiveSave) -> None:
        chunks = len(save.chunks) * len(self._savers[save.kind])
        if not save.keys:  # else `start` has counted them
            self._counts["computed_chunks"] += chunks
        self._counts["dropped_chunks"] += chunks

    def _release(self, save: ActiveSave) -> None:
        """End the protection of the blocks that no other save reads."""
        if not self._is_protected(save):
            return

        unread = []
        for block in save.blocks:
            readers = self._readers.get(block, [])
            if save.job_id in readers:  # else vLLM has reused the block
                readers.remove(save.job_id)
                if not readers:
                    del self._readers[block]
                    unread.append(block)
        self._pool.release(unread, evicts=save.evicts)

    def _is_protected(self, save: ActiveSave) -> bool:
        return self._savers[save.kind][0].reach is not None

    def _reused(self, block: int) -> None:
        """Cancel the saves that read this block: vLLM is about to overwrite it."""
        for job_id in self._readers.pop(block, ()):
            save = self._active.get(job_id)
            if save is not None and not save.is_cancelled:
                self._cancel(save)

    def _cancel(self, save: ActiveSave) -> None:
        save.is_cancelled = True
        if not self._is_protected(save) and not save.is_tail:
            save.tracker.saved_chunks = min(save.tracker.saved_chunks, save.chunks.start)

        is_at_workers = bool(save.keys) and self._new.pop(save.job_id, None) is None
        if is_at_workers:
            self._cancelled.append(save.job_id)
        else:
            self._count_dropped(save)
            self._unreleased.append(self._active.pop(save.job_id))
