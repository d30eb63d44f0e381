"""An engine of eight workers for prompts of real length: the connector's real scheduler side and workers, no model.

A chunk has 256 tokens, as for Llama 70B, but 4 KiB instead of 10 MiB. A "prefill" writes each token's id into its
block, and every load is checked against that. Its calls to the connector are those of `tests.mesh.engines.vllm.simulated_vllm`,
which models vLLM in more detail, but takes quadratic time. Also runs with the connector of 2fc4f29.

A model may have sliding windows or recurrent states (`Layers`). A response is decoded up to a chunk at a time, as if
all drafts were accepted.
"""

from __future__ import annotations

import itertools
import pickle
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.vllm.messages import StepReport, WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.lookups import LookupClient
from kvmesh.engines.vllm.scheduler.scheduler import MeshConnectorScheduler
from kvmesh.engines.vllm.scheduler.settings import SchedulerSettings
from kvmesh.engines.vllm.sharding import space_of
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker

BLOCK, CHUNK, CHUNK_BYTES, TP = 16, 256, 4096, 8
IDLE_STEP_S = 0.01


class Pace(NamedTuple):
    """The token at position p takes ``token_s + p * attention_s`` to prefill."""

    token_s: float
    attention_s: float = 0.0

    def seconds(self, first: int, end: int) -> float:
        return (end - first) * (self.token_s + self.attention_s * (first + end) / 2)


LLAMA_70B = Pace(3.7e-5, 6.5e-10)
"""At TP 8 and 4 PFLOP/s: 7 s for 100,000 tokens, 360 s for a million."""


class Layers(NamedTuple):
    """One kind of layers, in a KV cache group of its own. `chunk_bytes`: of one worker."""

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
class Request:
    """What the connector reads of vLLM's requests, and what became of this one."""

    request_id: str
    all_token_ids: list[int]
    rows: list[list[int]]
    """Its blocks, for each kind of layers."""
    final_tokens: Any
    """The prompt and the whole response, as an array."""
    num_prompt_tokens: int
    gpu_tokens: int = 0
    shared_prefix_boundary: int = 0
    num_computed_tokens: int = 0
    num_in_flight_tokens: int = 0
    num_preemptions: int = 0
    kv_transfer_params: Any = None
    sampling_params: Any = None
    state: str = "queued"
    loaded_tokens: int = 0
    loading_workers: int = 0
    invalid_blocks: set[int] = field(default_factory=set)

    @property
    def blocks(self) -> list[int]:
        return self.rows[0]

    @property
    def num_tokens(self) -> int:
        return len(self.all_token_ids)

    @property
    def num_output_tokens(self) -> int:
        return self.num_tokens - self.num_prompt_tokens

    @property
    def hit(self) -> float:
        """The share of the prompt that was loaded."""
        return self.loaded_tokens / self.num_prompt_tokens


class _Pool:
    """No block is reused while it is saved."""

    free = 0

    def is_cached(self, *_: object) -> bool:
        return True

    def protect(self, *_: object) -> None:
        pass

    def release(self, *_: object, **__: object) -> None:
        pass

    def watch(self, *_: object) -> None:
        pass


class LongEngine:
    """It has blocks for `slots` requests of `tokens_max` tokens each. A prefill takes no real time, but the scheduler's
    clock jumps as `pace` says. Without a pace, the engine measures no prefill."""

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
        self._pace, self._step_tokens, self._slot_tokens = pace, step_tokens, (tokens_max // CHUNK + 2) * CHUNK
        self._skipped_s = 0.0
        self._kinds = kinds
        self._has_states = any(kind.is_state for kind in kinds)
        self.tail_tokens = 0 if self._has_states else BLOCK * tails
        self.idle_step_s = IDLE_STEP_S

        self._caches: dict[tuple[int, int], torch.Tensor] = {}
        self.specs: dict[tuple[int, int], WorkerCacheSpec] = {}
        pages: list[dict[int, PagedCache]] = [{} for _ in range(tp)]
        for (number, kind), rank in itertools.product(enumerate(kinds), range(tp)):
            shape = (1 + slots * self._slot_tokens // kind.block_tokens, 1, kind.block_tokens, kind.chunk_bytes // 1024)
            cache = self._caches[number, rank] = torch.from_numpy(np.zeros(shape, "f4"))
            paged = pages[rank][number] = PagedCache([cache], len(cache), [0])
            self.specs[number, rank] = WorkerCacheSpec(
                rank, (rank, tp), (0, 1), 1, 1, 2, paged.head_bytes, kind.block_tokens, "float32", f"long {number}",
                kind=number, groups=(number,), reach=kind.reach, is_state=kind.is_state,
            )  # fmt: skip

        self._links = [AgentLink(connect_to(socket)) for _ in range(tp + 1)]
        self.workers = [MeshConnectorWorker(self._links[rank], pages[rank], rank) for rank in range(tp)]

        specs = self.specs
        self.spaces = self.spaces_of("")
        # Twice the blocks, since the connector lets only half of them wait for loads.
        settings = SchedulerSettings(chunk_tokens=CHUNK, num_blocks=2 * len(self._caches[0, 0]), deadline_s=deadline_s)
        if tails or len(kinds) > 1:
            block_tokens = CHUNK if self._has_states else BLOCK
            settings = replace(settings, tail_tokens=block_tokens, tails=tails, step_tokens=step_tokens)

        others = set(threading.enumerate())
        lookups = LookupClient(self._links[-1], specs)
        self.planner = MeshConnectorScheduler(lookups, _Pool(), [*specs.values()], settings, clock=self._clock)
        self._helpers = [one for one in set(threading.enumerate()) - others if "load" not in one.name]
        if pace is None:
            self.planner._rate.observe = lambda *_: None  # type: ignore[method-assign]

        self.requests: list[Request] = []
        self.counts: Counter[str] = Counter()
        """Those of the workers' reports, and the bytes of the plans that the workers got."""
        self._hooks_s = 0.0
        self._asked = 0

    @property
    def scheduler_cpu_s(self) -> float:
        """The CPU time of the connector in the scheduler's process so far: its hooks, and its helper threads."""
        clocks = [time.pthread_getcpuclockid(one.ident) for one in self._helpers if one.ident and one.is_alive()]
        return self._hooks_s + sum(map(time.clock_gettime, clocks))

    def spaces_of(self, tenant: str) -> dict[tuple[int, int], Any]:
        return {which: space_of(spec, "m", "r", tenant, CHUNK) for which, spec in self.specs.items()}

    def ask(self, tokens: Sequence[int], *, slot: int = 0, gpu_tokens: int = 0) -> Request:
        """A new request, which may run at once."""
        request = self.enqueue(tokens, slot=slot)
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
    ) -> Request:
        """A new request, which waits for `dequeue`."""
        counts = [self._slot_tokens // kind.block_tokens for kind in self._kinds]
        rows = [[*range(1 + slot * count, 1 + (slot + 1) * count)] for count in counts]

        self._asked += 1
        request = Request(f"r{self._asked}", list(tokens), rows, np.array([*tokens, *response]), len(tokens))
        request.kv_transfer_params = {"kvmesh": hint} if hint else None
        spaces = self.spaces_of(tenant) if tenant else self.spaces
        self._hook(self.planner.on_new_request, request, (), lambda: spaces)
        return request

    def dequeue(self, request: Request, gpu_tokens: int = 0) -> None:
        """Give a request its slot. `gpu_tokens`: its hit in the engine's own prefix cache."""
        request.gpu_tokens = gpu_tokens // BLOCK * BLOCK
        request.state = "waiting"
        self.requests.append(request)

        self._write(request, 0, request.gpu_tokens)
        for which in self._caches:
            self._tokens_in(request, which)[request.gpu_tokens : request.num_tokens] = 0

    def answer(self, tokens: Sequence[int], *, gpu_tokens: int = 0) -> Request:
        request = self.ask(tokens, gpu_tokens=gpu_tokens)
        self.run()
        return request

    def run(self, until: Callable[[], bool] = bool, timeout_s: float = 900.0) -> None:
        """Take steps until nothing is left to do, or `until`."""
        end = time.monotonic() + timeout_s
        while (self.requests or self.planner.has_active_saves) and not until():
            assert time.monotonic() < end, "the engine has not finished"
            self.step()

    def step(self) -> None:
        for request in [one for one in self.requests if one.state == "waiting"]:
            self._admit(request)

        running = next((one for one in self.requests if one.state == "running"), None)
        first = 0 if running is None else running.num_computed_tokens
        tokens = 0 if running is None else self._step_end(running) - first
        scheduled = {} if running is None else {running.request_id: tokens}
        states = {} if running is None else {running.request_id: self._states_after(running, first + tokens)}
        plan = self._hook(self.planner.build_connector_meta, scheduled, lambda _: running and running.rows, states)

        self.counts["plan_bytes"] += len(self._hook(pickle.dumps, plan))
        for worker in self.workers:
            worker.start_kv_transfers(plan)

        if running is None:
            time.sleep(self.idle_step_s)
        else:
            self._prefill(running, first, first + tokens)
        self._take_output()

        if running is None:
            return
        running.all_token_ids += running.final_tokens[running.num_tokens : running.num_computed_tokens + 1].tolist()
        if running.num_tokens == len(running.final_tokens):
            self._hook(self.planner.request_finished, running, running.rows)
            self.requests.remove(running)

    def close(self) -> None:
        self.planner.close()
        self._links[-1].close()
        for worker in self.workers:
            worker.close()

    def _clock(self) -> float:
        return time.monotonic() + self._skipped_s

    def _hook(self, call: Callable[..., Any], *arguments: Any) -> Any:
        began_s = time.thread_time()
        result = call(*arguments)
        self._hooks_s += time.thread_time() - began_s
        return result

    def _admit(self, request: Request) -> None:
        tokens = self._hook(self.planner.get_num_new_matched_tokens, request, request.gpu_tokens)
        if tokens is None:
            return

        request.num_computed_tokens = request.gpu_tokens + tokens
        request.state, request.loading_workers = "loading" if tokens else "running", len(self.workers)
        if tokens:
            self._hook(self.planner.update_state_after_alloc, request, request.rows, tokens)

    def _step_end(self, request: Request) -> int:
        """With recurrent states, vLLM ends a step where it keeps one (``Scheduler._mamba_block_aligned_split``)."""
        first = request.num_computed_tokens
        if request.num_output_tokens:
            return min((first // CHUNK + 1) * CHUNK, len(request.final_tokens) - 1)

        ends = [request.num_tokens, first + self._step_tokens]
        if self._has_states:
            ends += [request.shared_prefix_boundary, (request.num_tokens - 1) // CHUNK * CHUNK]
        return min(end for end in ends if end > first)

    def _states_after(self, request: Request, end: int) -> list[tuple[int, int, int]]:
        groups = [number for number, kind in enumerate(self._kinds) if kind.is_state and end % CHUNK == 0]
        return [(group, request.rows[group][end // CHUNK - 1], end) for group in groups]

    def _write(self, request: Request, first: int, end: int) -> None:
        for kind, rank in self._caches:
            self._tokens_in(request, (kind, rank))[first:end] = _content(request, rank, first, end)

    def _prefill(self, request: Request, first: int, end: int) -> None:
        began_s = time.monotonic()
        self._write(request, first, end)
        request.num_computed_tokens = end

        for worker in self.workers:  # a real step takes longer than the saves of the one before
            worker._savers.submit(int).result()
        if self._pace is not None:
            self._skipped_s += max(self._pace.seconds(first, end) - (time.monotonic() - began_s), 0.0)

    def _take_output(self) -> None:
        report, ended, invalid = StepReport(), Counter[str](), set[int]()
        for worker in self.workers:
            finished, failed = worker.take_finished_loads()
            assert not failed, "the load of a hybrid model was partial"
            ended.update(finished)
            invalid |= worker.take_invalid_block_ids()
            report.add(worker.take_report() or StepReport())
        self.counts += report.counts

        loaded = []
        for request in [one for one in self.requests if one.state == "loading"]:
            request.invalid_blocks |= {block for block in invalid if request.blocks[0] <= block <= request.blocks[-1]}
            request.loading_workers -= ended[request.request_id]
            if not request.loading_workers:
                self._end_load(request)
                loaded.append(request.request_id)
        self._hook(self.planner.update_connector_output, report, loaded)

    def _end_load(self, request: Request) -> None:
        ends = [(block - request.blocks[0]) * BLOCK for block in request.invalid_blocks]
        end = request.num_computed_tokens = min([request.num_computed_tokens, *ends])
        request.state, request.loaded_tokens = "running", end - request.gpu_tokens

        for (kind, rank), spec in self.specs.items():
            first = max(end - (spec.reach or end), 0)
            loaded = self._tokens_in(request, (kind, rank))[first:end]
            assert (loaded == _content(request, rank, first, end)).all(), "a wrong byte"

    def _tokens_in(self, request: Request, which: tuple[int, int]) -> Any:
        """The first 16 bytes of each token in a request's blocks, as one number."""
        row = request.rows[which[0]]
        return self._caches[which][row[0] : row[-1] + 1].flatten(0, 2).numpy().view("c16")[:, 0]


def _content(request: Request, rank: int, first: int, end: int) -> Any:
    return (request.final_tokens[first:end] * TP + rank) * (np.pi + np.e * 1j)
