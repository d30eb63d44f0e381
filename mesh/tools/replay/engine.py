"""A simulated engine with a prefix cache on its GPUs. All rows of a comparison use it, whatever lies behind that cache.

It follows vLLM's scheduler. Requests start in the order of their arrival, once prompt and response fit into the KV
cache. One with a hit outside the GPUs waits for its load, while the others continue. Each step prefills a slice of
several prompts, and decodes one token of every other request, so a prefill delays them all. Steps that only decode are
not simulated one by one. No I/O, no clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from kvmesh.node.scoring.gpu_cache import GpuCache
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.tools.replay.events import EventQueue
from kvmesh.tools.replay.model import SLICE_TOKENS, STEP_TOKENS, Job, Machine
from kvmesh.tools.replay.overload import check_queue


class Connector(Protocol):
    """What lies behind the engines' own caches. `SimulatedMesh` describes the methods."""

    def load(self, job: Job, gpu_chunks: int, on_loaded: Callable[[], None]) -> bool:
        """Set `job.have`. If that takes time, return True, and call `on_loaded` afterwards."""

    def prefilled(self, job: Job) -> None:
        """Save the prompt."""

    def finished(self, job: Job) -> None:
        """Save the response."""


@dataclass(slots=True)
class Outcome:
    """How a request was served."""

    blocks: float
    """See `TracedRequest.blocks`."""
    cached_chunks: int
    prefill_s: float
    ttft_s: float


@dataclass(slots=True, eq=False)
class _Sequence:
    job: Job
    blocks: ChunkedPrompt
    """What it occupies in the KV cache: the prompt and the response."""
    on_end: Callable[[Outcome], None]
    gpu_chunks: int = 0
    position: int = 0
    """The tokens whose KV cache is on the GPUs."""


class SimulatedEngine:
    """The engine of one node."""

    def __init__(self, machine: Machine, events: EventQueue, connector: Connector) -> None:
        assert machine.gpus is not None
        self._machine = machine
        self._gpus = machine.gpus
        self._events = events
        self._connector = connector
        self._cache = GpuCache()

        self._waiting: deque[_Sequence] = deque()
        self._loading: list[_Sequence] = []
        self._prefilling: list[_Sequence] = []
        self._open = 0
        self._is_in_step = False

        self._bus_until_s = 0.0
        self._stalled_s = 0.0
        """The sum of the times by which prefills have made steps longer."""

    def submit(self, job: Job, on_end: Callable[[Outcome], None]) -> None:
        """Queue a job. `on_end` is called after its last token."""
        request = job.request
        keys = [*job.keys, *job.response_keys()]
        blocks = job.sent.prompt._replace(keys=keys, tokens=request.input_length + request.output_length)

        self._waiting.append(_Sequence(job, blocks, on_end))
        if self._machine.stops_if_overloaded:
            check_queue(len(self._waiting), self._events.now - self._waiting[0].job.arrived_s)
        self._begin_step()

    # --- admission and loads -----------------------------------------------------------------------------------------
    def _admit(self) -> None:
        while self._waiting and len(self._prefilling) * SLICE_TOKENS < STEP_TOKENS and self._fits(self._waiting[0]):
            sequence = self._waiting.popleft()
            sequence.gpu_chunks = self._cached_chunks(sequence.job.keys)
            sequence.position = sequence.gpu_chunks * self._machine.chunk_tokens
            self._cache.add(sequence.blocks, self._gpus.cache_tokens)
            self._open += 1
            self._load(sequence)

    def _fits(self, sequence: _Sequence) -> bool:
        """A request that is longer than the whole cache runs alone."""
        needed_tokens = self._cache.used_tokens + self._cache.needed_tokens(sequence.blocks)
        return not self._open or needed_tokens <= self._gpus.cache_tokens

    def _cached_chunks(self, keys: list[bytes]) -> int:
        """The prefix that the GPUs have. It ends where another request has yet to load or prefill it."""
        chunks = self._cache.cached_chunks(keys)
        for other in (*self._loading, *self._prefilling):
            ready = other.position // self._machine.chunk_tokens
            if ready < chunks and other.job.keys[ready : ready + 1] == [keys[ready]]:
                chunks = ready
        return chunks

    def _load(self, sequence: _Sequence) -> None:
        job = sequence.job
        copy = partial(self._copy_to_gpus, sequence, self._events.now)

        if self._connector.load(job, sequence.gpu_chunks, copy):
            self._loading.append(sequence)
        elif job.have > sequence.gpu_chunks:
            self._loading.append(sequence)
            copy()
        else:
            self._queue_prefill(sequence)

    def _copy_to_gpus(self, sequence: _Sequence, begun_s: float) -> None:
        """Chunks are copied as they arrive, so the copy overlaps a read that began at `begun_s`."""
        size_bytes = (sequence.job.have - sequence.gpu_chunks) * self._machine.chunk_bytes
        self._bus_until_s = max(self._bus_until_s, begun_s) + size_bytes / self._gpus.bus_bytes_per_s
        self._events.at(max(self._bus_until_s, self._events.now), partial(self._loaded, sequence))

    def _loaded(self, sequence: _Sequence) -> None:
        self._loading.remove(sequence)
        self._queue_prefill(sequence)
        self._begin_step()

    def _queue_prefill(self, sequence: _Sequence) -> None:
        sequence.position = sequence.job.cached_tokens
        self._prefilling.append(sequence)

    # --- steps -------------------------------------------------------------------------------------------------------
    def _begin_step(self) -> None:
        """Begin a step that prefills, if there is a prompt and the engine is not in such a step."""
        if self._is_in_step:
            return

        self._admit()
        if not self._prefilling:
            return

        slice_tokens = STEP_TOKENS if self._open == 1 and not self._waiting else SLICE_TOKENS
        left_tokens = STEP_TOKENS
        prefill_s = 0.0
        for sequence in self._prefilling:
            tokens = min(sequence.job.request.input_length - sequence.position, slice_tokens, left_tokens)
            prefill_s += self._machine.prefill.seconds(sequence.position, sequence.position + tokens)
            sequence.position += tokens
            left_tokens -= tokens

        # Decoding is bound by memory bandwidth and prefill by compute, so a step takes the longer of the two.
        step_s = max(prefill_s, self._machine.output_token_s)
        self._stalled_s += step_s - self._machine.output_token_s
        self._is_in_step = True
        self._events.at(self._events.now + step_s, self._end_step)

    def _end_step(self) -> None:
        self._is_in_step = False
        done = [sequence for sequence in self._prefilling if sequence.position == sequence.job.request.input_length]
        for sequence in done:
            self._prefilling.remove(sequence)
            self._begin_decoding(sequence)

        self._begin_step()

    def _begin_decoding(self, sequence: _Sequence) -> None:
        job = sequence.job
        request = job.request
        now = self._events.now
        prefill_s = self._machine.prefill.seconds(job.cached_tokens, request.input_length)
        outcome = Outcome(request.blocks(self._machine.chunk_tokens), job.have, prefill_s, now - job.arrived_s)

        self._connector.prefilled(job)
        decode_s = request.output_length * self._machine.output_token_s
        self._events.at(now + decode_s, partial(self._end_decoding, sequence, outcome, self._stalled_s))

    def _end_decoding(self, sequence: _Sequence, outcome: Outcome, stalled_before_s: float) -> None:
        """End a request, or put its end off by the time for which prefills have stalled it meanwhile."""
        late_s = self._stalled_s - stalled_before_s
        if late_s:
            self._events.at(self._events.now + late_s, partial(self._end_decoding, sequence, outcome, self._stalled_s))
            return

        self._cache.end(sequence.blocks, is_cached=True)
        self._cache.evict(self._gpus.cache_tokens, self._machine.chunk_tokens)
        self._open -= 1
        self._connector.finished(sequence.job)

        sequence.on_end(outcome)
        self._begin_step()
