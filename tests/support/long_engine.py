"""`SimulatedVllm` for prompts of realistic length: by default eight workers, each connected to a real agent.

The block pool and the model of `SimulatedVllm` take quadratic time, so this module replaces both. Each request has a
fixed range of blocks. A "prefill" writes each token's id into its block, and every load is checked against that.
A chunk has 256 tokens, as for Llama 70B, but 4 KiB instead of 10 MiB.

A model may have sliding windows or recurrent states (`Layers`). A response is decoded up to a chunk at a time, as if
all drafts were accepted.
"""

from __future__ import annotations

import itertools
import pickle
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.vllm.messages import CacheId, StepPlan, StepReport, WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.scheduler import MeshConnectorScheduler
from kvmesh.engines.vllm.scheduler.settings import SchedulerSettings
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from tests.mesh.engines.vllm.pool import Kind, Pool
from tests.mesh.engines.vllm.simulated_vllm import Pages, Request, SimulatedVllm, Specs

BLOCK = 16
CHUNK = 256
CHUNK_BYTES = 4096
TP = 8
IDLE_STEP_S = 0.01


class Pace(NamedTuple):
    """A model of prefill time: the token at position p takes ``token_s + p * attention_s`` seconds."""

    token_s: float
    attention_s: float = 0.0

    def seconds(self, first: int, end: int) -> float:
        return (end - first) * (self.token_s + self.attention_s * (first + end) / 2)


LLAMA_70B = Pace(3.7e-5, 6.5e-10)
"""The modelled prefill time of Llama 70B at TP 8 and 4 PFLOP/s: 7 s for 100,000 tokens, 360 s for a million."""


class Layers(NamedTuple):
    """A layer type (full attention, sliding window or recurrent) with its own KV cache group. `chunk_bytes`: the size
    of one worker's chunk. `reach`: how many preceding tokens a prefix hit needs; None for all."""

    chunk_bytes: int = CHUNK_BYTES
    reach: int | None = None
    is_state: bool = False

    @property
    def block_tokens(self) -> int:
        return CHUNK if self.is_state else BLOCK


def text(tokens: int, seed: int = 0) -> list[int]:
    found: list[int] = np.random.default_rng(seed).integers(1, 100_000, tokens).tolist()
    return found


@dataclass(eq=False)
class LongRequest(Request):
    final_tokens: Any = None
    """The token ids of the prompt and of the whole predetermined response, as a NumPy array."""
    gpu_tokens: int = 0
    """The length, in tokens, of the request's hit in the engine's GPU prefix cache."""
    shared_prefix_boundary: int = 0


class _SlotPool(Pool):
    """A block pool that does no bookkeeping: each request arrives with a fixed range of blocks, and no block is reused
    while the connector is saving it."""

    block_tokens = BLOCK
    state_tokens = CHUNK

    def cached_prefix(self, request: LongRequest) -> tuple[int, list[list[int]]]:
        return request.gpu_tokens, request.rows

    def _succeed(self, *_: Any, **__: Any) -> bool:
        return True

    def _ignore(self, *_: Any, **__: Any) -> None:
        pass

    is_cached = admit = grow = _succeed
    protect = release = watch = end_load = free_request = _ignore


class LongEngine(SimulatedVllm):
    """A simulated engine with KV blocks for `slots` requests of `tokens_max` tokens each. A prefill takes no real time,
    but advances the connector's clock by the duration that `pace` gives. If `pace` is None, the connector does not
    measure prefill throughput."""

    chunk_tokens = CHUNK
    # Idle steps sleep in `_forward` instead, so that a KV transfer can finish in the step that started it.
    _pause_after_idle_step_s = 0.0

    def __init__(
        self,
        socket: Path,
        tokens_max: int,
        *,
        slots: int = 1,
        pace: Pace | None = None,
        step_tokens: int = 8192,
        deadline_s: float | None = None,
        tp: int = TP,
        kinds: Sequence[Layers] = (Layers(),),
        tails: bool = False,
    ) -> None:
        self._socket = socket
        self._pace = pace
        self._slot_tokens = (tokens_max // CHUNK + 2) * CHUNK
        self._layers = kinds
        self._has_tails = tails
        self._has_states = any(kind.is_state for kind in kinds)
        self.tail_tokens = 0 if self._has_states else BLOCK * tails
        self.idle_step_s = IDLE_STEP_S

        self._skipped_s = 0.0
        self.counts: Counter[str] = Counter()
        """The sums of the counters that the workers report each step, and "plan_bytes": the total pickled size of the
        connector metadata sent to the workers."""

        super().__init__(
            mesh=None,
            tp=tp,
            blocks=slots * self._slot_tokens // BLOCK,
            budget=step_tokens,
            kinds=[Kind((group,), kind.reach, kind.is_state) for group, kind in enumerate(kinds)],
            deadline_s=deadline_s,
            checkpoint_tokens=None,
        )
        self.spaces = self.spaces_of("")

    def _make_pool(self, blocks: int, shares: bool, kinds: Sequence[Kind]) -> Pool:
        return _SlotPool(1, shares, kinds)

    def _make_caches(self, blocks: int, kinds: Sequence[Kind]) -> tuple[Specs, Pages]:
        self._tensors: dict[CacheId, torch.Tensor] = {}
        specs: Specs = {}
        pages: Pages = [{} for _ in range(self._tp)]
        for (number, kind), rank in itertools.product(enumerate(self._layers), range(self._tp)):
            shape = (1 + (blocks - 1) * BLOCK // kind.block_tokens, 1, kind.block_tokens, kind.chunk_bytes // 1024)
            cache = self._tensors[number, rank] = torch.from_numpy(np.zeros(shape, "f4"))
            paged = pages[rank][number] = PagedCache([cache], len(cache), [0])
            specs[number, rank] = WorkerCacheSpec(
                rank, (rank, self._tp), (0, 1), 1, 1, 2, paged.head_bytes, kind.block_tokens, "float32",
                f"long {number}", kind=number, groups=(number,), reach=kind.reach, is_state=kind.is_state,
            )  # fmt: skip
        return specs, pages

    def _make_links(self, count: int) -> list[AgentLink]:
        return [AgentLink(connect_to(self._socket)) for _ in range(count)]

    def _make_planner(self, settings: SchedulerSettings, **options: Any) -> MeshConnectorScheduler:
        # Report twice the real block count: the connector lets pending KV loads occupy only half of the blocks.
        settings = replace(settings, num_blocks=2 * settings.num_blocks)
        if self._has_tails or len(self._layers) > 1:
            block_tokens = CHUNK if self._has_states else BLOCK
            settings = replace(settings, tail_tokens=block_tokens, tails=self._has_tails, step_tokens=self.budget)

        planner = super()._make_planner(settings, clock=lambda: time.monotonic() + self._skipped_s, **options)

        if self._pace is None:
            planner._rate.observe = lambda *_: None  # type: ignore[method-assign]
        return planner

    # --- the interface for tests -------------------------------------------------------------------------------------
    def ask(
        self, tokens: Sequence[int], answer_tokens: int = 1, tenant: str = "", *, gpu_tokens: int = 0, **more: Any
    ) -> LongRequest:
        """Submit a request that may run at once. `more`: other arguments of `enqueue`."""
        request = self.enqueue(tokens, response=[1] * answer_tokens, tenant=tenant, **more)
        self.dequeue(request, gpu_tokens)
        return request

    def enqueue(
        self,
        tokens: Sequence[int],
        *,
        slot: int = 0,
        response: Sequence[int] = (1,),
        tenant: str = "",
        hint: Any = None,
    ) -> LongRequest:
        """Announce a request to the connector, which starts its cache lookup. It is not scheduled until `dequeue`."""
        request = LongRequest(f"r{next(self._numbers)}", list(tokens), len(response), state="queued")
        request.final_tokens = np.array([*tokens, *response])
        request.kv_transfer_params = {"kvmesh": hint} if hint else None

        counts = [self._slot_tokens // kind.block_tokens for kind in self._layers]
        request.rows = [[*range(1 + slot * count, 1 + (slot + 1) * count)] for count in counts]

        self._announce(request, self.spaces_of(tenant) if tenant else self.spaces)
        return request

    def dequeue(self, request: LongRequest, gpu_tokens: int = 0) -> None:
        """Make an enqueued request schedulable, and initialize its KV blocks. `gpu_tokens`: the length of its hit in
        the engine's GPU prefix cache."""
        request.gpu_tokens = gpu_tokens // BLOCK * BLOCK
        request.state = "waiting"
        self.requests[request.request_id] = request

        self._write(request, 0, request.gpu_tokens)
        for cache_id in self._tensors:
            self._tokens_in(request, cache_id)[request.gpu_tokens : request.num_tokens] = 0

    def run(self, timeout_s: float = 900.0, until: Callable[[], bool] = bool) -> None:
        """Step until all dequeued requests and all saves have finished, or `until` returns True."""
        self._step_while_busy(timeout_s, until)

    # --- measurements ------------------------------------------------------------------------------------------------
    def _compute(self, plan: StepPlan, scheduled: dict[str, int], finished: set[str]) -> Callable[[], None]:
        self.counts["plan_bytes"] += len(pickle.dumps(plan))
        return super()._compute(plan, scheduled, finished)

    def _process(self, done: Any, loaded: Any, failed: set[str], invalid: Any, report: StepReport | None) -> None:
        assert not failed, "the load of a hybrid model was partial"
        if report is not None:
            self.counts += report.counts
        super()._process(done, loaded, failed, invalid, report)

    # --- the model ---------------------------------------------------------------------------------------------------
    def _step_tokens(self, request: Any, budget: int) -> int:
        """The number of the request's tokens to compute in this step. With recurrent layers, a prefill step ends where
        vLLM caches a state (``Scheduler._mamba_block_aligned_split``)."""
        first: int = request.num_computed_tokens
        ends: list[int] = [request.num_tokens]
        if request.num_output_tokens:
            ends = [(first // CHUNK + 1) * CHUNK, request.end - 1]
        elif self._has_states:
            ends += [request.shared_prefix_boundary, (request.num_tokens - 1) // CHUNK * CHUNK]
        return min(budget, *(end - first for end in ends if end > first))

    def _forward(self, work: Sequence[tuple[Request, int]]) -> None:
        if not work:
            time.sleep(self.idle_step_s)

        for request, tokens in work:
            began_s = time.monotonic()
            end = request.num_computed_tokens
            self._write(request, end - tokens, end)

            # Wait for each worker's queued KV saves. A real forward pass is slow enough for the previous step's saves
            # to finish; the simulated one is not.
            for worker in self.workers:
                worker._savers.submit(int).result()
            if self._pace is not None:
                self._skipped_s += max(self._pace.seconds(end - tokens, end) - (time.monotonic() - began_s), 0.0)

    def _sample(self, request: Any) -> Any:
        return request.final_tokens[request.num_tokens : request.num_computed_tokens + 1].tolist()

    def _write(self, request: Request, first: int, end: int) -> None:
        for kind, rank in self._tensors:
            self._tokens_in(request, (kind, rank))[first:end] = _expected(request, rank, first, end)

    def check(self, request: Request, end: int, *, states: bool) -> None:
        for (kind, rank), spec in self.specs.items():
            if spec.is_state == states:
                first = max(end - (spec.reach or end), 0)
                loaded = self._tokens_in(request, (kind, rank))[first:end]
                assert (loaded == _expected(request, rank, first, end)).all(), "a wrong byte"

    def _tokens_in(self, request: Request, cache_id: CacheId) -> Any:
        """A writable view of a request's KV blocks with one element per token: its first 16 bytes, as a complex128."""
        row = request.rows[cache_id[0]]
        return self._tensors[cache_id][row[0] : row[-1] + 1].flatten(0, 2).numpy().view("c16")[:, 0]


def _expected(request: Any, rank: int, first: int, end: int) -> Any:
    return (request.final_tokens[first:end] * TP + rank) * (np.pi + np.e * 1j)
