"""One load in one worker: streams its chunks from the agent's memory into the engine's blocks, piece by piece.

A long prompt's KV cache may be larger than the agent's memory. So only two pieces are leased at a time: the one that is
being copied, and the next, which arrives and is verified meanwhile. A worker alternates between its kinds of layers and
its sources, and all workers get small pieces over the same link. They advance together, so whenever a load ends, what
it has loaded is a usable prefix.

| a piece ends early because | the load |
|---|---|
| the agent's memory is full | tries again for a while, with smaller pieces that may evict its own prefix |
| its deadline has passed, but more loads have begun since | continues: see `LoadPace.due_s` |
| of anything else | brings its other full-attention layers up to the same prefix, and ends |

A load runs in the worker's load thread pool, on one thread at a time.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch

from kvmesh.base.errors import KVMeshError
from kvmesh.base.units import MIB
from kvmesh.engines.link import CACHED_SHARE, AgentLink, LoadedChunks, OpenLoad
from kvmesh.engines.vllm.messages import NULL_BLOCK_ID, HeadSlice, LoadJob, LoadPart
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.protocol.arena import page_aligned
from kvmesh.protocol.reasons import Reason
from kvmesh.transport.limits import DEADLINE_MAX_S

ENGINE_LOAD_THREADS: Final = 4
"""The number of loads that one worker streams concurrently; additional loads share these threads round-robin. A second
pool of the same size serves local hits, which must not wait for the network."""
PIECES_OPEN: Final = 2
PIECE_CHUNKS_MAX: Final = 64
PIECE_BYTES_MAX: Final = 512 * MIB
LEASED_SHARE: Final = 1 / 2
"""The open pieces of all loads and workers of an engine take at most this share of the agent's memory."""
ROOM_WAIT_S: Final = 0.02
ROOM_WAIT_SHARE: Final = 0.1
"""While the agent's memory is full, a load retries every `ROOM_WAIT_S`, for up to this fraction of its deadline."""

log = logging.getLogger("vllm.kvmesh")


@dataclass(slots=True, eq=False)
class _Lane:
    """A load's progress along one chain of chunks: one slice of KV heads (`source`) for one kind of layers."""

    kind: int
    part: LoadPart
    source: HeadSlice
    good: int = 0
    """The number of leading chunks that have been copied into the engine's blocks."""
    asked: int = 0
    """The number of leading chunks that are copied or have been requested from the agent."""

    @property
    def chunk_bytes(self) -> int:
        byte_range = self.source.byte_range
        if byte_range is None:
            return page_aligned(self.source.space.chunk_bytes)
        return page_aligned(byte_range[1] - byte_range[0])


@dataclass(slots=True)
class _Piece:
    lane: _Lane
    chunks: range
    shares: tuple[float, float]
    """The fraction of the load's bytes requested so far: (before this piece, including this piece)."""
    due_s: float
    load: OpenLoad


def _no_wait() -> None:
    """A `wait_for_model` for blocks that the GPU does not write to."""


class LoadStream:
    """One load in the worker `rank`. `wait_for_model` blocks until the GPU has stopped writing to the load's blocks."""

    def __init__(
        self,
        job: LoadJob,
        link: AgentLink,
        caches: Mapping[int, PagedCache],
        rank: int,
        wait_for_model: Callable[[], object] = _no_wait,
    ) -> None:
        self.job = job
        self.began_at = time.monotonic()
        self.cancelled = threading.Event()
        self.rivals = 1.0
        """The number of loads that compete for bandwidth, which extends the deadline: see `LoadPace.due_s`."""
        self.counts: Counter[str] = Counter()
        self.reason = ""
        """The miss reason, if the load is partial."""

        self._link = link
        self._caches = caches
        self._rank = rank
        self._wait_for_model = wait_for_model
        self._lanes: list[_Lane] = []
        self._phases: deque[list[_Lane]] | None = None
        self._open: deque[_Piece] = deque()
        self._end: int | None = None
        """Set when a piece fails: the length, in chunks, to which the loaded prefix is truncated."""
        self._piece_chunks_max = PIECE_CHUNKS_MAX
        self._is_short_of_room = False
        self._progress_at = self.began_at

    def good_chunks(self, part: LoadPart) -> int:
        """How many leading chunks of a part have arrived for all heads of this worker."""
        return min((lane.good for lane in self._lanes if lane.part is part), default=0)

    def run(self, count_loads: Callable[[], int] = lambda: 1) -> bool:
        """Run the load to completion, or yield the thread after at least one piece if other loads are waiting for it.

        Returns whether the load has ended.
        `count_loads`: returns the number of loads that share the thread pool, including this one."""
        if self._phases is None:
            self._phases = deque(self._plan())

        try:
            while self._phases and not self.cancelled.is_set():
                lanes = self._phases[0]
                self._open_pieces(lanes, count_loads())
                if not self._open:
                    self._phases.popleft()
                    if self._end is not None:
                        break
                    continue

                self._copy(self._open.popleft())
                if not self._open and count_loads() > ENGINE_LOAD_THREADS and any(map(self._left, lanes)):
                    return False
        finally:
            self._close_pieces()
        return True

    def _plan(self) -> list[list[_Lane]]:
        """Group the lanes into sequential phases; the lanes of a phase advance together.

        Sliding windows, recurrent states and tail blocks come later: they are useless without all preceding chunks.
        """
        phases = []
        for parts in (self.job.parts, self.job.tails):
            lanes = [
                _Lane(kind, part, source)
                for kind, part in parts.items()
                if kind in self._caches  # this kind of layer may exist only in another pipeline stage
                for source in part.slices[self._rank]
            ]
            self._lanes += lanes
            phases += [[lane for lane in lanes if lane.part.is_all_or_nothing == is_end] for is_end in (False, True)]
        return phases

    def _left(self, lane: _Lane) -> int:
        """How many more chunks of a lane to request."""
        if self._end is None:
            return lane.part.chunks - lane.asked
        if lane.part.is_all_or_nothing:
            return 0
        return max(min(self._end, lane.part.chunks) - lane.asked, 0)

    def _open_pieces(self, lanes: Sequence[_Lane], loads: int) -> None:
        """Request the next pieces from the agent, each time for the lane that is furthest behind."""
        pieces = PIECES_OPEN if loads <= ENGINE_LOAD_THREADS else 1  # a load that waits for a thread leases nothing
        while len(self._open) < pieces:
            unfinished = [lane for lane in lanes if self._left(lane)]
            if not unfinished:
                return

            lane = min(unfinished, key=lambda lane: lane.asked)
            worker_bytes = self._link.arena_bytes / len(lane.part.slices)
            cached_chunks = CACHED_SHARE * worker_bytes / sum(other.chunk_bytes for other in lanes)

            # A load too large to cache entirely leases less memory, to leave room for the prefix that stays cached.
            leased_share = LEASED_SHARE if lane.part.chunks <= cached_chunks else (1 - CACHED_SHARE) / 2
            count = self._piece_chunks(lane, leased_share * worker_bytes / min(loads, ENGINE_LOAD_THREADS))

            is_transient = self._is_short_of_room or lane.asked + count > cached_chunks
            self._open.append(self._open_piece(lane, count, is_transient=is_transient))

    def _piece_chunks(self, lane: _Lane, leased_bytes: float) -> int:
        """The number of chunks in the next piece, rounded down to whole GPU copy batches if at least one batch fits."""
        count = min(int(min(leased_bytes / PIECES_OPEN, PIECE_BYTES_MAX) // lane.chunk_bytes), self._piece_chunks_max)
        if count >= self._left(lane):
            return self._left(lane)

        batch = self._caches[lane.kind].batch_chunks(lane.part.chunk_blocks)
        return count // batch * batch or max(count, 1)

    def _open_piece(self, lane: _Lane, count: int, *, is_transient: bool) -> _Piece:
        chunks = range(lane.asked, lane.asked + count)
        share_before = self._asked_share()
        lane.asked = chunks.stop
        shares = share_before, self._asked_share()
        due_s = self._due_s(shares)

        source = lane.source
        pace = self.job.pace
        parent = source.keys[chunks.start - 1] if chunks.start else source.parent
        # The lookup has compared fetch and prefill time for all workers together, so only the deadline applies here.
        load = self._link.open_load(
            source.space,
            source.keys[chunks.start : chunks.stop],
            deadline_s=min(max(self.began_at + due_s - time.monotonic(), 0.0), DEADLINE_MAX_S),
            stall_s=None if pace is None else pace.stall_s,
            part=source.part,
            parent=b"" if is_transient else parent,
            is_transient=is_transient,
            is_reported=True,
        )
        return _Piece(lane, chunks, shares, due_s, load)

    def _asked_share(self) -> float:
        asked_bytes = sum(lane.asked * lane.chunk_bytes for lane in self._lanes)
        return asked_bytes / sum(lane.part.chunks * lane.chunk_bytes for lane in self._lanes)

    def _due_s(self, shares: tuple[float, float]) -> float:
        pace = self.job.pace
        return self.job.deadline_s if pace is None else pace.due_s(*shares, self.rivals)

    def _copy(self, piece: _Piece) -> None:
        """Copy the chunks of a piece as they arrive."""
        lane = piece.lane
        cache = self._caches[lane.kind]
        part = lane.part
        size = part.chunk_blocks

        def copy(first: int, chunks: Sequence[torch.Tensor]) -> Callable[[], object]:
            if self.cancelled.is_set():
                raise KVMeshError("the request has finished")

            for later in self._open:
                later.load.verify_ahead()

            self._wait_for_model()
            self._wait_for_model = _no_wait

            start = (piece.chunks.start + first) * size
            end = start + len(chunks) * size
            skip = part.block_ids[0][start:end].count(NULL_BLOCK_ID)
            return cache.write(chunks, lane.source.heads, skip, [row[start + skip : end] for row in part.block_ids])

        loaded = piece.load.copy_batches(cache.batch_chunks(size), copy)
        self.counts["fetched_bytes"] += loaded.bytes_moved
        lane.good += loaded.count
        if loaded.count:
            self._progress_at = time.monotonic()

        if loaded.count < len(piece.chunks):
            self._close_pieces()
            self._after_short(piece, loaded)

    def _after_short(self, piece: _Piece, loaded: LoadedChunks) -> None:
        """Retry or end the load after a piece has ended early: see the table at the top of this module."""
        lane = piece.lane
        pace = self.job.pace
        now = time.monotonic()
        due_s = self._due_s(piece.shares)
        has_time = now < self.began_at + due_s and (pace is None or now - self._progress_at < pace.stall_s)

        if has_time and loaded.missing == Reason.DEADLINE and due_s > piece.due_s:
            return

        may_wait = now - self._progress_at < ROOM_WAIT_SHARE * self.job.deadline_s
        if has_time and loaded.missing == Reason.NO_ROOM and (may_wait or not self._is_short_of_room):
            self._is_short_of_room = True
            self._piece_chunks_max = max(len(piece.chunks) // 2, 1)
            self.cancelled.wait(ROOM_WAIT_S)
            return

        log.info("loaded %d of %d chunks from the mesh: %s", lane.good, lane.part.chunks, loaded.reason)
        self.reason = loaded.missing or Reason.HOLDER_GONE
        self._end = lane.good

    def _close_pieces(self) -> None:
        while self._open:
            self._open.pop().load.close()
        for lane in self._lanes:
            lane.asked = lane.good
