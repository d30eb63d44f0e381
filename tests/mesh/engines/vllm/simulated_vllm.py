"""A simulated vLLM engine around the connector's real scheduler side and workers, with a model that verifies its cache.

The value that the model writes for a token depends on the token's prefix, the layer and the head. So
`SimulatedVllm.step` fails at the first wrong byte that a request would read. Blocks are reference-counted, shared,
evicted and reused. Requests are prefilled in chunks, preempted and aborted. An `asynchronous` engine processes each
output one step late.

A model may be hybrid (`pool.MODELS`). All KV cache groups share the same memory, so a block that is copied for the
wrong group is detected. As in vLLM, blocks that no later token needs return to the pool in the next step.

The calls to the connector are those of vLLM 0.32 (``vllm/v1/core/sched/scheduler.py``), in its order.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch

from kvmesh.engines.link import AgentLink
from kvmesh.engines.vllm.messages import NULL_BLOCK_ID, CacheId, StepPlan, StepReport, WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.lookup.lookups import LookupClient
from kvmesh.engines.vllm.scheduler.scheduler import MeshConnectorScheduler
from kvmesh.engines.vllm.scheduler.settings import SchedulerSettings
from kvmesh.engines.vllm.sharding import space_of
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker
from kvmesh.keys.namespace import Namespace
from tests.mesh.engines.vllm.pool import BLOCK, PLAIN, Kind, Pool

LAYERS, HEADS, HEAD_DIM = 2, 4, 2
CHUNK = 2 * BLOCK
"""The number of tokens in a chunk, the unit in which kvmesh stores KV cache."""
PRIME = 65_521

Specs = dict[CacheId, WorkerCacheSpec]
Pages = list[dict[int, PagedCache]]
"""For each worker, one `PagedCache` per layer type (such as full attention or sliding window), by the type's index."""


class InjectedError(Exception):
    """An internal error that a test injects into the connector."""


@dataclass(eq=False)
class Request:
    """The fields of vLLM's `Request` that the connector reads, and the simulated scheduler's own state."""

    request_id: str
    all_token_ids: list[int] = field(repr=False)
    answer_tokens: int = 4
    num_computed_tokens: int = 0
    num_in_flight_tokens: int = 0
    num_preemptions: int = 0
    kv_transfer_params: dict[str, Any] | None = None
    sampling_params: Any = None
    rows: list[list[int]] = field(default_factory=list)
    """The request's block ids, for each KV cache group."""
    state: str = "waiting"
    loaded_tokens: int = 0
    """The number of tokens whose KV cache the connector loaded successfully, summed over the request's loads."""
    load_from: int = 0
    offers: int = 0
    session_id: str | None = None
    skip_reading_prefix_cache: bool = False
    skip_reading_external_kv: bool = False

    def __post_init__(self) -> None:
        self.num_prompt_tokens = len(self.all_token_ids)
        self.end = len(self.all_token_ids) + self.answer_tokens

    @property
    def num_tokens(self) -> int:
        return len(self.all_token_ids)

    @property
    def num_output_tokens(self) -> int:
        return self.num_tokens - (self.end - self.answer_tokens)

    @property
    def blocks(self) -> list[int]:
        """The request's block ids in all groups, without null blocks."""
        return [block for row in self.rows for block in row if block != NULL_BLOCK_ID]

    @property
    def hit(self) -> float:
        """The request's hit rate: the fraction of its prompt tokens that the connector loaded."""
        return self.loaded_tokens / self.num_prompt_tokens


class SimulatedVllm:
    """A simulated vLLM engine with `stages` pipeline stages of `tp` tensor-parallel workers each. Its attribute
    `planner` is the connector's scheduler side."""

    chunk_tokens = CHUNK
    loads_after_failure = False
    """Whether a request may load again after a failed load, as before vLLM 0.36 (``Request.has_failed_kv_load``)."""
    _pause_after_idle_step_s = 0.0005

    def __init__(
        self,
        mesh: Any,
        *,
        tp: int = 1,
        stages: int = 1,
        replicas: int = 1,
        blocks: int = 128,
        shares: bool = True,
        budget: int = 1000,
        asynchronous: bool = False,
        ahead: int = 0,
        kinds: Sequence[Kind] = PLAIN,
        name: str = "e",
        tails: bool = False,
        heads: int = HEADS,
        head_dim: int = HEAD_DIM,
        deadline_s: float | None = None,
        checkpoint_tokens: int | None = CHUNK,
        returns_experts: bool = False,
    ) -> None:
        """`mesh`: a `kvmesh.Mesh` or a `FakeMesh`. `replicas`: how many workers hold the same heads. `shares`: whether
        vLLM's prefix cache is on. `budget`: tokens per step. `ahead`: a draft model's lookahead, in tokens."""
        self.mesh = mesh
        self.budget = budget
        self.asynchronous = asynchronous
        self.name = name
        self.ahead = ahead

        self._tp = tp
        self._stages = stages
        self._replicas = replicas
        self._model_heads = heads
        self._head_dim = head_dim

        blocks += 1  # vLLM reserves block 0 as the null block
        self.pool = self._make_pool(blocks, shares, kinds)
        self.specs, pages = self._make_caches(blocks, kinds)
        self.link, *worker_links = self._make_links(1 + len(pages))
        self.workers = [MeshConnectorWorker(worker_links[rank], caches, rank) for rank, caches in enumerate(pages)]

        settings = SchedulerSettings(
            chunk_tokens=self.chunk_tokens,
            num_blocks=blocks,
            lookahead_tokens=ahead,
            tail_tokens=BLOCK * tails,
            deadline_s=deadline_s,
            checkpoint_tokens=checkpoint_tokens,
            returns_experts=returns_experts,
        )
        self.planner = self._make_planner(settings)

        self.requests: dict[str, Request] = {}
        self._finished: set[str] = set()
        self._loaded_by: dict[str, int] = {}
        self._failed: set[str] = set()
        self._output: Callable[[], None] = lambda: None
        self._numbers = itertools.count()

    def _make_pool(self, blocks: int, shares: bool, kinds: Sequence[Kind]) -> Pool:
        return Pool(blocks, shares, kinds)

    def _make_caches(self, blocks: int, kinds: Sequence[Kind]) -> tuple[Specs, Pages]:
        shards = self._tp // self._replicas
        heads = self._model_heads // shards
        ranks = range(self._tp * self._stages)
        shape = (blocks, heads, BLOCK, 2 * self._head_dim)
        self.caches = [list(torch.zeros(LAYERS, *shape)) for _ in ranks]  # one allocation per worker, as in vLLM

        pages = [
            {
                number: PagedCache(cache * len(kind.groups), blocks, sorted([*range(len(kind.groups))] * LAYERS))
                for number, kind in enumerate(kinds)
            }
            for cache in self.caches
        ]
        specs = {
            (number, rank): WorkerCacheSpec(
                rank=rank,
                shard=(rank % self._tp // self._replicas, shards),
                stage=(rank // self._tp, self._stages),
                layers=LAYERS * len(kind.groups),
                heads=heads,
                head_dim=self._head_dim,
                head_bytes=pages[rank][number].head_bytes,
                block_tokens=BLOCK,
                dtype="float32",
                layout=f"test {number}" if number else "test",
                kind=number,
                groups=kind.groups,
                reach=kind.reach,
                is_state=kind.is_state,
                sliceable=not kind.is_state,
            )
            for number, kind in enumerate(kinds)
            for rank in ranks
        }
        return specs, pages

    def _make_planner(self, settings: SchedulerSettings, **options: Any) -> MeshConnectorScheduler:
        self.lookups = LookupClient(self.link, self.specs)
        return MeshConnectorScheduler(self.lookups, self.pool, [*self.specs.values()], settings, **options)

    def _make_links(self, count: int) -> list[AgentLink]:
        # This fake clock jumps 60 s per call, so `AgentLink` reconnects to a lost agent without a delay.
        clock = itertools.count(0.0, 60.0)
        return [AgentLink(lambda: self.mesh, clock=lambda: next(clock))] * count

    # --- the interface for tests -------------------------------------------------------------------------------------
    def spaces_of(self, tenant: str) -> dict[CacheId, Namespace]:
        return {
            cache_id: space_of(spec, "m", "r", tenant, self.chunk_tokens, self.ahead)
            for cache_id, spec in self.specs.items()
        }

    def ask(self, tokens: Sequence[int], answer_tokens: int = 4, tenant: str = "", **more: Any) -> Request:
        """Submit a request. `more`: other fields of `Request`."""
        request = Request(f"{self.name}{next(self._numbers)}", list(tokens), answer_tokens, **more)
        self.requests[request.request_id] = request
        self._announce(request, self.spaces_of(tenant))
        return request

    def answer(self, tokens: Sequence[int], *arguments: Any, **options: Any) -> Request:
        """Submit a request, as `ask` does, and run until the engine is idle."""
        request = self.ask(tokens, *arguments, **options)
        self.run()
        return request

    def wait_lookups(self) -> None:
        """Wait until every request's cache lookup has finished, so that requests are admitted in order of arrival."""
        for tracker in self.planner._requests.values():
            assert tracker.lookup is not None
            assert tracker.lookup.done.wait(10)

    def abort(self, request: Request) -> None:
        """Abort a request, as if its client had disconnected."""
        if request.state != "over":
            self._end(request)

    def run(self, timeout_s: float = 30.0) -> None:
        """Step until all requests and saves have finished, and check that no block has leaked."""
        self._step_while_busy(timeout_s)
        self.step()
        assert self.pool.free == len(self.pool.used) - 1, "blocks are held for ever"
        assert not self.pool.protected, "blocks are protected for ever"

    def _step_while_busy(self, timeout_s: float, until: Callable[[], bool] = bool) -> None:
        deadline = time.monotonic() + timeout_s
        while (self.requests or self.planner.has_active_saves) and not until():
            self.step()
            assert time.monotonic() < deadline, f"{self.requests} {self.planner.has_active_saves}"

    def set_in_planner(self, name: str, value: object) -> None:
        """Replace an attribute, such as the clock, on the connector's scheduler side and on each of its helper objects
        that has the attribute."""
        for part in (self.planner, self.planner._loads, self.planner._request_lookups, self.planner._reporter):
            if hasattr(part, name):
                setattr(part, name, value)

    def close(self) -> None:
        """Stop the connector's threads, and disconnect from the agent."""
        self.planner.close()
        for worker in self.workers:
            worker.close()
        self.link.close()

    # --- the scheduler -----------------------------------------------------------------------------------------------
    def _announce(self, request: Request, spaces: dict[CacheId, Namespace]) -> None:
        self.planner.on_new_request(request, (), lambda: spaces)

    def step(self) -> None:
        """Run one engine step, which is idle if no request can be scheduled."""
        scheduled = self._schedule()
        states = {name: self._states_after(self.requests[name], tokens) for name, tokens in scheduled.items()}
        plan = self.planner.build_connector_meta(scheduled, lambda request_id: self.requests[request_id].rows, states)
        for request_id, tokens in scheduled.items():
            self.requests[request_id].num_computed_tokens += tokens
            self.requests[request_id].num_in_flight_tokens += tokens

        finished, self._finished = self._finished, set()
        previous, self._output = self._output, self._compute(plan, scheduled, finished)
        if self.asynchronous:
            previous()
        else:
            self._output()
            self._output = lambda: None

        if not scheduled and self._pause_after_idle_step_s:
            time.sleep(self._pause_after_idle_step_s)

    def _schedule(self) -> dict[str, int]:
        """Choose how many tokens of each request this step computes. Running requests come first."""
        budget = self.budget
        scheduled: dict[str, int] = {}
        self.pool.new = set()
        for request in [request for request in self.requests.values() if request.state == "running"]:
            tokens = self._step_tokens(request, budget)
            if tokens <= 0 or request.state != "running":
                continue
            while not self.pool.grow(request, request.num_computed_tokens + tokens):
                self._preempt([other for other in self.requests.values() if other.state == "running"][-1], scheduled)
                if request.state != "running":
                    break
            else:
                scheduled[request.request_id] = tokens
                budget -= tokens

        for request in [request for request in self.requests.values() if request.state == "waiting"]:
            if budget <= 0 or (admitted := self._admit(request, budget)) is None:
                continue
            scheduled[request.request_id] = admitted
            budget -= admitted
        return scheduled

    def _step_tokens(self, request: Request, budget: int) -> int:
        """The number of the request's tokens to compute in this step. With recurrent layers, steps are cut at block
        boundaries, where the recurrent state can be cached."""
        start = request.num_computed_tokens
        end = min(start + budget, request.num_tokens)
        if any(kind.is_state for kind in self.pool.kinds.values()):
            whole = min(end, request.num_tokens - 1) // BLOCK * BLOCK
            if start % BLOCK:
                end = min(end, -(-start // BLOCK) * BLOCK)
            elif whole > start:
                end = whole
        return end - start

    def _states_after(self, request: Request, tokens: int) -> list[tuple[int, int, int]]:
        """The recurrent states that a step caches, as (group, block id, position in tokens)."""
        end = request.num_computed_tokens + tokens
        size = self.pool.state_tokens
        groups = [group for group, kind in self.pool.kinds.items() if kind.is_state and end % size == 0]
        return [(group, request.rows[group][end // size - 1], end) for group in groups]

    def _admit(self, request: Request, budget: int) -> int | None:
        """Schedule a waiting request, or start loading its KV cache. Returns the number of tokens to compute in this
        step, or None if the request cannot run yet."""
        if not request.num_computed_tokens:
            if (prefix := self.pool.cached_prefix(request)) is None:
                return None

            computed, cached = prefix
            load = self.planner.get_num_new_matched_tokens(request, computed)
            if request.skip_reading_prefix_cache or request.skip_reading_external_kv:
                load = 0  # as in ``vllm/v1/core/sched/scheduler.py``
            if load is None:
                return None
            assert load % self.pool.block_tokens == 0
            assert computed + load < request.num_tokens, "the last token must be computed"

            if not self.pool.admit(request, cached, computed, load):
                self._free(request)
                return None

            request.num_computed_tokens = computed + load
            if load:
                request.offers += 1
                request.state = "loading"
                request.load_from = computed
                # The real connector catches and logs exceptions in its hooks, so vLLM continues.
                with contextlib.suppress(InjectedError):
                    self.planner.update_state_after_alloc(request, request.rows, load)
                return None

        tokens = self._step_tokens(request, budget)
        if not self.pool.grow(request, request.num_computed_tokens + tokens):
            return None  # too few free blocks; the request waits, and keeps any blocks that it has loaded
        request.state = "running"
        return tokens

    def _free(self, request: Request) -> None:
        self.pool.free_request(request)
        request.rows = []
        request.num_computed_tokens = 0

    def _preempt(self, request: Request, scheduled: dict[str, int]) -> None:
        scheduled.pop(request.request_id, None)
        self._free(request)
        request.state = "waiting"
        request.num_preemptions += 1

    def _end(self, request: Request) -> None:
        self.planner.request_finished(request, request.rows)
        self._finished.add(request.request_id)
        # During a KV load, the request's blocks stay allocated until every worker has reported the load's end.
        if request.state != "loading":
            self.pool.free_request(request)
            del self.requests[request.request_id]
        request.state = "over"

    # --- the workers -------------------------------------------------------------------------------------------------
    def _compute(self, plan: StepPlan, scheduled: dict[str, int], finished: set[str]) -> Callable[[], None]:
        """Run a step on the workers. Returns a function that processes the step's output."""
        for worker in self.workers:
            worker.cancel_saves(plan.cancelled_saves)
            worker.note_model_work()
            worker.start_kv_transfers(plan)

        work = [(self.requests[request_id], tokens) for request_id, tokens in scheduled.items()]
        done = [(request, request.num_computed_tokens, request.num_preemptions, tokens) for request, tokens in work]
        self._forward(work)

        loaded: list[str] = []
        failed: set[str] = set()
        invalid: set[int] = set()
        report: StepReport | None = None
        for worker in self.workers:
            worker.cancel_loads(finished)
            ended, failed_here = worker.take_finished_loads()
            loaded += ended
            failed |= failed_here
            invalid |= worker.take_invalid_block_ids()
            worker_report = worker.take_report()
            if report is None or worker_report is None:
                report = report or worker_report
            else:
                report.add(worker_report)
        return lambda: self._process(done, loaded, failed, invalid, report)

    def _process(
        self,
        done: list[tuple[Request, int, int, int]],
        loaded: list[str],
        failed: set[str],
        invalid: set[int],
        report: StepReport | None,
    ) -> None:
        for request_id in loaded:
            self._loaded_by[request_id] = self._loaded_by.get(request_id, 0) + 1
        self._failed |= failed
        ready = [request_id for request_id in set(loaded) if self._loaded_by[request_id] == len(self.workers)]

        assert not invalid or len(self.pool.kinds) == 1, "vLLM would end the engine"
        for request in self.requests.values():
            if invalid and request.state == "loading" and invalid & set(request.blocks):
                first = next(index for index, block in enumerate(request.blocks) if block in invalid)
                request.num_computed_tokens = min(request.num_computed_tokens, first * self.pool.block_tokens)
                request.skip_reading_external_kv = not self.loads_after_failure
        for request_id in failed:
            self.requests[request_id].skip_reading_external_kv = not self.loads_after_failure

        for request, _, _, tokens in done:
            request.num_in_flight_tokens -= tokens
        self.planner.update_connector_output(report, ready)
        for request_id in ready:
            del self._loaded_by[request_id]
            self._end_load(self.requests[request_id])

        for request, computed, preemptions, _ in done:
            if request.state == "over" or request.num_preemptions != preemptions:
                continue
            if computed >= request.num_tokens:
                request.all_token_ids += self._sample(request)
                if request.num_tokens >= request.end:
                    self._end(request)

    def _end_load(self, request: Request) -> None:
        if request.state == "over":
            self.pool.free_request(request)
            del self.requests[request.request_id]
            return

        request.state = "waiting"
        if request.request_id in self._failed:
            self._failed.remove(request.request_id)
            self._free(request)
            return

        request.loaded_tokens += request.num_computed_tokens - request.load_from
        self.pool.end_load(request)
        self.check(request, request.num_computed_tokens, states=True)
        self.check(request, request.num_computed_tokens, states=False)

    # --- the model ---------------------------------------------------------------------------------------------------
    def _forward(self, work: Sequence[tuple[Request, int]]) -> None:
        """Write the KV cache of each request's scheduled tokens, and verify the KV cache that those tokens read."""
        for request, tokens in work:
            self.check(request, request.num_computed_tokens - tokens, states=True)
        for request, tokens in work:
            self._write(request, request.num_computed_tokens - tokens, request.num_computed_tokens)
        for request, tokens in work:
            self.check(request, request.num_computed_tokens - tokens, states=False)

    def _sample(self, request: Request) -> list[int]:
        return [int(_prefix_hashes(request.all_token_ids)[-1]) % 1000]

    def _write(self, request: Request, first: int, end: int) -> None:
        for group, kind in self.pool.kinds.items():
            tokens = np.arange(end - 1 if kind.is_state else first, end)
            for layer, blocks, offsets, values in self._content(request, group, tokens):
                if kind.is_state:
                    layer[blocks[0]] = values[0][:, None]
                else:
                    layer[blocks, :, offsets] = values

    def check(self, request: Request, end: int, *, states: bool) -> None:
        """Verify the cached data that a request needs to continue after its first `end` tokens: the recurrent states if
        `states` is set, otherwise the attention layers' KV cache."""
        for group, kind in self.pool.kinds.items():
            if kind.is_state != states or not end:
                continue
            tokens = np.arange(0 if kind.reach is None else max(0, end - kind.reach), end)
            for layer, blocks, offsets, values in self._content(request, group, tokens):
                assert NULL_BLOCK_ID not in blocks, f"{request.request_id}: group {group} has lost tokens before {end}"
                wrong = (layer[blocks, :, offsets] != values).any((1, 2)).nonzero()[0]
                assert not len(wrong), f"{request.request_id}: token {tokens[wrong[0]]} of {end} is wrong"

    def _content(self, request: Request, group: int, tokens: Any) -> Iterator[tuple[Any, ...]]:
        """For each layer of each worker: its cache, each token's block and offset, and the expected values as
        ``[tokens, heads, content]``."""
        blocks = np.array(request.rows[group], int)[tokens // BLOCK]
        hashes = np.array(_prefix_hashes(request.all_token_ids[: tokens[-1] + 1]), int)[tokens]
        for rank, layers in enumerate(self.caches):
            cache = self.specs[0, rank]
            for number, layer in enumerate(layers, cache.stage[0] * LAYERS):
                first_head = number * self._model_heads + cache.shard[0] * cache.heads
                heads = first_head + np.arange(cache.heads) + group * 1000
                values = (hashes[:, None] * 7 + heads) % PRIME
                yield layer.numpy(), blocks, tokens % BLOCK, np.repeat(values[:, :, None], 2 * cache.head_dim, 2)


def _prefix_hashes(tokens: Sequence[int]) -> list[int]:
    """For each token, a hash of the prefix that ends with it."""
    return list(itertools.accumulate(tokens, lambda state, token: (state * 31 + token + 1) % PRIME, initial=5))[1:]
