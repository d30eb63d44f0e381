"""An engine of eight workers for prompts of real length: the connector's real scheduler side and workers, no model.

A chunk has 256 tokens, as for Llama 70B, but 4 KiB instead of 10 MiB. A "prefill" writes each token's id into its
block, and every load is checked against that. Its calls to the connector are those of `tests.mesh.engines.vllm.world`,
which models vLLM in more detail, but takes quadratic time. Also runs with the connector of 2fc4f29.
"""

from __future__ import annotations

import pickle
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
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


def text(tokens: int, seed: int = 0) -> list[int]:
    found: list[int] = np.random.default_rng(seed).integers(1, 100_000, tokens).tolist()
    return found


@dataclass(eq=False)
class Request:
    """What the connector reads of vLLM's requests, and what became of this one."""

    request_id: str
    all_token_ids: list[int]
    blocks: list[int]
    gpu_tokens: int
    num_prompt_tokens: int
    num_computed_tokens: int = 0
    num_in_flight_tokens: int = 0
    num_preemptions: int = 0
    kv_transfer_params: Any = None
    sampling_params: Any = None
    state: str = "waiting"
    loaded_tokens: int = 0
    loading_workers: int = 0
    invalid_blocks: set[int] = field(default_factory=set)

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
        """There are no windows."""

    def release(self, *_: object, **__: object) -> None:
        """There are no windows."""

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
    ) -> None:
        self._pace, self._step_tokens, self._slot_blocks = pace, step_tokens, tokens_max // BLOCK + 2
        self._skipped_s = 0.0
        blocks = 1 + slots * self._slot_blocks

        self._caches = [torch.zeros(blocks, 1, BLOCK, 4) for _ in range(tp)]
        pages = [PagedCache([cache], blocks, [0]) for cache in self._caches]
        self._links = [AgentLink(connect_to(socket)) for _ in range(tp + 1)]
        self.workers = [MeshConnectorWorker(self._links[rank], {0: pages[rank]}, rank) for rank in range(tp)]

        specs = {
            (0, rank): WorkerCacheSpec(rank, (rank, tp), (0, 1), 1, 1, 2, pages[0].head_bytes, BLOCK, "float32", "long")
            for rank in range(tp)
        }
        self.spaces = {which: space_of(spec, "m", "r", "", CHUNK) for which, spec in specs.items()}
        # Twice the blocks, since the connector lets only half of them wait for loads.
        settings = SchedulerSettings(chunk_tokens=CHUNK, num_blocks=2 * blocks, deadline_s=deadline_s)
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

    def ask(self, tokens: Sequence[int], *, slot: int = 0, gpu_tokens: int = 0) -> Request:
        """A new request. `gpu_tokens`: so many are still in the blocks of its slot."""
        first = 1 + slot * self._slot_blocks
        blocks = [*range(first, first + self._slot_blocks)]
        for cache in self._caches:
            cache[first + gpu_tokens // BLOCK : first + self._slot_blocks] = 0

        self._asked += 1
        request = Request(f"r{self._asked}", list(tokens), blocks, gpu_tokens // BLOCK * BLOCK, len(tokens))
        self.requests.append(request)
        self._hook(self.planner.on_new_request, request, (), lambda: self.spaces)
        return request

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
        tokens = 0 if running is None else min(running.num_tokens - first, self._step_tokens)
        scheduled = {} if running is None else {running.request_id: tokens}
        plan = self._hook(self.planner.build_connector_meta, scheduled, lambda _: [running and running.blocks])

        self.counts["plan_bytes"] += len(self._hook(pickle.dumps, plan))
        for worker in self.workers:
            worker.start_kv_transfers(plan)

        if running is None:
            time.sleep(IDLE_STEP_S)
        else:
            self._prefill(running, first, first + tokens)
        self._take_output()

        if running is not None and running.num_computed_tokens == running.num_tokens:
            running.all_token_ids.append(1)
            self._hook(self.planner.request_finished, running, [running.blocks])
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
            self._hook(self.planner.update_state_after_alloc, request, [request.blocks], tokens)

    def _prefill(self, request: Request, first: int, end: int) -> None:
        began_s = time.monotonic()
        for rank in range(len(self.workers)):
            self._tokens_in(request, rank)[first:end] = _content(request, rank, first, end)
        request.num_computed_tokens = end

        for worker in self.workers:  # a real step takes longer than the saves of the one before
            worker._savers.submit(int).result()
        if self._pace is not None:
            self._skipped_s += max(self._pace.seconds(first, end) - (time.monotonic() - began_s), 0.0)

    def _take_output(self) -> None:
        report, ended, invalid = StepReport(), Counter[str](), set[int]()
        for worker in self.workers:
            ended.update(worker.take_finished_loads()[0])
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

        for rank in range(len(self.workers)):
            assert torch.equal(self._tokens_in(request, rank)[:end], _content(request, rank, 0, end)), "a wrong byte"

    def _tokens_in(self, request: Request, rank: int) -> torch.Tensor:
        return self._caches[rank][request.blocks[0] : request.blocks[-1] + 1].view(-1, 4)


def _content(request: Request, rank: int, first: int, end: int) -> torch.Tensor:
    tokens = torch.from_numpy(np.array(request.all_token_ids[first:end], "f4"))
    return (tokens * TP + rank)[:, None].expand(-1, 4)
