"""Engines that schedule as vLLM does, around the real planner and the real movers, with a model whose cache can be
checked.

What the model writes for a token depends on all tokens up to it, on the layer and on the head. So before a step
computes anything it can look whether the cache holds what the same tokens give anywhere: `SimulatedVllm.step` fails at the
first wrong byte that a request would read. Blocks are counted, shared, evicted and reused; requests are computed in
pieces, preempted, given up, and their outputs are processed a step late if the engine is `asynchronous`.

A model may have layers of several kinds (`MODELS`). All groups of layers use the same memory, so a block that is copied
for the wrong group shows. Blocks that no later token needs go back to the pool with the next step, as in vLLM.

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
from kvmesh.engines.vllm.scheduler.lookups import LookupClient
from kvmesh.engines.vllm.scheduler.scheduler import MeshConnectorScheduler
from kvmesh.engines.vllm.scheduler.settings import SchedulerSettings
from kvmesh.engines.vllm.sharding import space_of
from kvmesh.engines.vllm.worker.paged_cache import PagedCache
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker
from tests.mesh.engines.vllm.fake_mesh import FakeMesh
from tests.mesh.engines.vllm.pool import BLOCK, PLAIN, Kind, Pool

LAYERS, HEADS, HEAD_DIM = 2, 4, 2
CHUNK = 2 * BLOCK
"""Tokens."""
PRIME = 65_521


class OurError(Exception):
    """Raised by a test where kvmesh has no fault yet."""


@dataclass(eq=False)
class Request:
    """What the planner reads of vLLM's requests."""

    request_id: str
    all_token_ids: list[int]
    answer_tokens: int = 4
    num_computed_tokens: int = 0
    num_in_flight_tokens: int = 0
    num_preemptions: int = 0
    kv_transfer_params: dict[str, Any] | None = None
    sampling_params: Any = None
    rows: list[list[int]] = field(default_factory=list)
    """Its blocks, for each group of layers."""
    state: str = "waiting"
    loaded_tokens: int = 0
    """Those that have arrived and were used, over its whole life."""
    load_from: int = 0
    offers: int = 0
    session_id: str | None = None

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
        """All its blocks."""
        return [block for row in self.rows for block in row if block != NULL_BLOCK_ID]


class SimulatedVllm:
    """One engine of `tp` workers for each of its pipeline's `stages`."""

    def __init__(
        self,
        fake_mesh: FakeMesh,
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
    ) -> None:
        """`replicas`: so many workers hold the same heads. `budget`: tokens a step. `ahead`: a draft model reads so
        many tokens more than the model has computed."""
        self.fake_mesh, self.budget, self.asynchronous, self.name = fake_mesh, budget, asynchronous, name
        self.ahead = ahead
        blocks += 1  # the one that is none
        self.pool = Pool(blocks, shares, kinds)
        groups = tp // replicas
        self.heads, self.model_heads = heads // groups, heads
        shape = (blocks, self.heads, BLOCK, 2 * head_dim)
        self.caches = [list(torch.zeros(LAYERS, *shape)) for _ in range(tp * stages)]  # one allocation, as vLLM's
        pages = [
            {
                number: PagedCache(cache * len(kind.groups), blocks, sorted([*range(len(kind.groups))] * LAYERS))
                for number, kind in enumerate(kinds)
            }
            for cache in self.caches
        ]
        self.ranks: dict[CacheId, WorkerCacheSpec] = {
            (number, rank): WorkerCacheSpec(
                rank=rank,
                shard=(rank % tp // replicas, groups),
                stage=(rank // tp, stages),
                layers=LAYERS * len(kind.groups),
                heads=self.heads,
                head_dim=head_dim,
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
            for rank in range(tp * stages)
        }
        clock = itertools.count(0.0, 60.0)  # a lost agent is tried again at once
        self.link = AgentLink(lambda: fake_mesh, clock=lambda: next(clock))  # type: ignore[arg-type, return-value]
        self.movers = [MeshConnectorWorker(self.link, pages[rank], rank) for rank in range(tp * stages)]
        self.lookups = LookupClient(self.link, self.ranks)
        self.planner = MeshConnectorScheduler(
            self.lookups,
            self.pool,
            list(self.ranks.values()),
            SchedulerSettings(
                chunk_tokens=CHUNK,
                num_blocks=blocks,
                lookahead_tokens=ahead,
                tail_tokens=BLOCK * tails,
                deadline_s=deadline_s,
                checkpoint_tokens=checkpoint_tokens,
            ),
        )
        self.requests: dict[str, Request] = {}
        self._finished: set[str] = set()
        self._loaded_by: dict[str, int] = {}
        self._failed: set[str] = set()
        self._output: Callable[[], None] = lambda: None
        self._numbers = itertools.count()

    # --- what a user does --------------------------------------------------------------------------------------------
    def ask(self, tokens: Sequence[int], answer_tokens: int = 4, tenant: str = "", **more: Any) -> Request:
        """A new request."""
        request = Request(f"{self.name}{next(self._numbers)}", list(tokens), answer_tokens, **more)
        spaces = {which: space_of(cache, "m", "r", tenant, CHUNK, self.ahead) for which, cache in self.ranks.items()}
        self.requests[request.request_id] = request
        self.planner.on_new_request(request, (), lambda: spaces)
        return request

    def answer(self, tokens: Sequence[int], answer_tokens: int = 4) -> Request:
        """The same, and wait for its end."""
        request = self.ask(tokens, answer_tokens)
        self.run()
        return request

    def wait_lookups(self) -> None:
        """Until it is known what the mesh has of each request: they start in their order then."""
        for tracker in self.planner._requests.values():
            assert tracker.lookup is not None
            assert tracker.lookup.done.wait(10)

    def abort(self, request: Request) -> None:
        """Nobody waits for it any more."""
        if request.state != "over":
            self._end(request)

    def run(self, timeout_s: float = 30.0) -> None:
        """Take steps until nothing is left to do."""
        until = time.monotonic() + timeout_s
        while self.requests or self.planner.has_active_saves:
            self.step()
            assert time.monotonic() < until, f"{self.requests} {self.planner.has_active_saves}"
        self.step()
        assert self.pool.free == len(self.pool.used) - 1, "blocks are held for ever"
        assert not self.pool.protected, "blocks are protected for ever"

    def set_in_planner(self, name: str, value: object) -> None:
        """Replace an attribute, such as the clock, in the scheduler side and in each of its parts that has it."""
        for part in (self.planner, self.planner._loads, self.planner._request_lookups, self.planner._reporter):
            if hasattr(part, name):
                setattr(part, name, value)

    def close(self) -> None:
        """End its threads."""
        self.planner.close()
        for mover in self.movers:
            mover.close()

    # --- the scheduler -----------------------------------------------------------------------------------------------
    def step(self) -> None:
        """One step of the model, or an idle one."""
        budget, scheduled = self.budget, {}
        self.pool.new = set()
        for request in [request for request in self.requests.values() if request.state == "running"]:
            tokens = self._tokens(request, budget)
            if tokens <= 0 or request.state != "running":
                continue
            while not self._grow(request, request.num_computed_tokens + tokens):
                self._preempt([other for other in self.requests.values() if other.state == "running"][-1], scheduled)
                if request.state != "running":
                    break
            else:
                scheduled[request.request_id] = tokens
                budget -= tokens
        for request in [request for request in self.requests.values() if request.state == "waiting"]:
            if budget <= 0 or (tokens := self._admit(request, budget)) is None:
                continue
            scheduled[request.request_id] = tokens
            budget -= tokens
        states = {request_id: self._left(self.requests[request_id], tokens) for request_id, tokens in scheduled.items()}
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
        if not scheduled:
            time.sleep(0.0005)

    def _tokens(self, request: Request, budget: int) -> int:
        """How many tokens a step computes. Where there are states it ends with a block, if it can: that state stays."""
        start = request.num_computed_tokens
        end = min(start + budget, request.num_tokens)
        if any(kind.is_state for kind in self.pool.kinds.values()):
            whole = min(end, request.num_tokens - 1) // BLOCK * BLOCK
            if start % BLOCK:
                end = min(end, -(-start // BLOCK) * BLOCK)
            elif whole > start:
                end = whole
        return end - start

    def _left(self, request: Request, tokens: int) -> list[tuple[int, int, int]]:
        """The states that a step leaves behind."""
        end = request.num_computed_tokens + tokens
        groups = [group for group, kind in self.pool.kinds.items() if kind.is_state and end % BLOCK == 0]
        return [(group, request.rows[group][end // BLOCK - 1], end) for group in groups]

    def _admit(self, request: Request, budget: int) -> int | None:
        """Begin with a waiting request, or have it wait for a load; how many tokens this step computes."""
        if not request.num_computed_tokens:
            cached = self.pool.find(request.all_token_ids)
            if any(kind.is_state and cached[group] and cached[group][-1] in self.pool.new
                   for group, kind in self.pool.kinds.items()):  # fmt: skip
                return None
            computed = len(cached[0]) * BLOCK
            load = self.planner.get_num_new_matched_tokens(request, computed)
            if load is None:
                return None
            assert load % BLOCK == 0
            assert computed + load < request.num_tokens, "the last token must be computed"
            request.rows = [self.pool.kept(group, computed + load, row) for group, row in enumerate(cached)]
            self.pool.hold(request.blocks)
            if -(-request.num_tokens // BLOCK) * len(cached) - len(request.blocks) > self.pool.free:
                self._free(request)  # vLLM's scheduler_reserve_full_isl
                return None
            request.num_computed_tokens = computed
            if load:
                request.offers += 1
                self._extend(request, computed + load, loads=True)
                request.state, request.num_computed_tokens = "loading", computed + load
                request.load_from = computed
                with contextlib.suppress(OurError):  # the connector logs what a hook raises, and vLLM goes on
                    self.planner.update_state_after_alloc(request, request.rows, load)
                return None
        tokens = self._tokens(request, budget)
        if not self._grow(request, request.num_computed_tokens + tokens):
            return None  # it was loaded, and keeps its blocks while it waits
        request.state = "running"
        return tokens

    def _grow(self, request: Request, tokens: int) -> bool:
        """Blocks for so many tokens. Those that nothing needs any more go back first."""
        processed = request.num_computed_tokens - request.num_in_flight_tokens
        old = request.blocks
        request.rows = [self.pool.kept(group, processed, row) for group, row in enumerate(request.rows)]
        self.pool.let_go([block for block in old if block not in request.blocks])
        more = sum(max(0, -(-tokens // BLOCK) - len(row)) for row in request.rows)
        if more > self.pool.free:
            return False
        self._extend(request, tokens)
        self.pool.note(request.all_token_ids[:tokens], request.rows)
        return True

    def _extend(self, request: Request, tokens: int, *, loads: bool = False) -> None:
        """Blocks for all tokens up to `tokens`. A state has one, and of a window that is loaded only its end comes."""
        for group, row in enumerate(request.rows):
            end, kind = -(-tokens // BLOCK), self.pool.kinds[group]
            first = end - 1 if kind.is_state else self.pool.first(group, tokens) if loads else len(row)
            row += [NULL_BLOCK_ID] * (min(first, end) - len(row))
            row += self.pool.take(end - len(row))

    def _free(self, request: Request) -> None:
        self.pool.let_go(request.blocks)
        request.rows, request.num_computed_tokens = [], 0

    def _preempt(self, request: Request, scheduled: dict[str, int]) -> None:
        scheduled.pop(request.request_id, None)
        self._free(request)
        request.state = "waiting"
        request.num_preemptions += 1

    def _end(self, request: Request) -> None:
        self.planner.request_finished(request, request.rows)
        self._finished.add(request.request_id)
        if request.state != "loading":  # else when every worker has said that it is done
            self.pool.let_go(request.blocks)
            del self.requests[request.request_id]
        request.state = "over"

    # --- the workers -------------------------------------------------------------------------------------------------
    def _compute(self, plan: StepPlan, scheduled: dict[str, int], finished: set[str]) -> Callable[[], None]:
        """Run a step; what processes its output."""
        for mover in self.movers:
            mover.cancel_saves(plan.cancelled_saves)
            mover.note_model_work()
            mover.start_kv_transfers(plan)
        work = [(self.requests[request_id], tokens) for request_id, tokens in scheduled.items()]
        done = [(request, request.num_computed_tokens, request.num_preemptions, tokens) for request, tokens in work]
        for request, tokens in work:
            self.check(request, request.num_computed_tokens - tokens, states=True)
        for request, tokens in work:
            self._write(request, request.num_computed_tokens - tokens, request.num_computed_tokens)
        for request, tokens in work:
            self.check(request, request.num_computed_tokens - tokens, states=False)
        loaded, failed, bad, report = [], set(), set(), None
        for mover in self.movers:
            mover.cancel_loads(finished)
            ended, useless = mover.take_finished_loads()
            loaded += ended
            failed |= useless
            bad |= mover.take_invalid_block_ids()
            told = mover.take_report()
            if report is None or told is None:
                report = report or told
            else:
                report.add(told)
        return lambda: self._process(done, loaded, failed, bad, report)

    def _process(
        self,
        done: list[tuple[Request, int, int, int]],
        loaded: list[str],
        failed: set[str],
        bad: set[int],
        report: StepReport | None,
    ) -> None:
        for request_id in loaded:
            self._loaded_by[request_id] = self._loaded_by.get(request_id, 0) + 1
        self._failed |= failed
        ready = [request_id for request_id in set(loaded) if self._loaded_by[request_id] == len(self.movers)]
        assert not bad or len(self.pool.kinds) == 1, "vLLM would end the engine"
        for request in self.requests.values():
            if request.state == "loading" and bad & set(request.blocks):
                first = next(place for place, block in enumerate(request.blocks) if block in bad)
                request.num_computed_tokens = min(request.num_computed_tokens, first * BLOCK)
        for request, _, _, tokens in done:
            request.num_in_flight_tokens -= tokens
        self.planner.update_connector_output(report, ready)
        for request_id in ready:
            del self._loaded_by[request_id]
            request = self.requests[request_id]
            if request.state == "over":
                self.pool.let_go(request.blocks)
                del self.requests[request_id]
                continue
            request.state = "waiting"
            if request_id in self._failed:
                self._failed.remove(request_id)
                self._free(request)
                continue
            request.loaded_tokens += request.num_computed_tokens - request.load_from
            good = request.num_computed_tokens // BLOCK
            self.pool.let_go([block for row in request.rows for block in row[good:]])
            request.rows = [row[:good] for row in request.rows]
            self.check(request, request.num_computed_tokens, states=True)
            self.check(request, request.num_computed_tokens, states=False)
            self.pool.note(request.all_token_ids[: request.num_computed_tokens], request.rows)
        for request, computed, preemptions, _ in done:
            if request.state == "over" or request.num_preemptions != preemptions:
                continue
            if computed == request.num_tokens:
                request.all_token_ids.append(int(_states(request.all_token_ids)[-1]) % 1000)
                if request.num_tokens >= request.end:
                    self._end(request)

    def _write(self, request: Request, first: int, end: int) -> None:
        for group, kind in self.pool.kinds.items():
            tokens = np.arange(end - 1 if kind.is_state else first, end)
            for layer, blocks, offsets, values in self._content(request, group, tokens):
                if kind.is_state:
                    layer[blocks[0]] = values[0][:, None]
                else:
                    layer[blocks, :, offsets] = values

    def check(self, request: Request, end: int, *, states: bool) -> None:
        """What is read after the first `end` tokens of a request is what these tokens give."""
        for group, kind in self.pool.kinds.items():
            if kind.is_state != states or not end:
                continue
            tokens = np.arange(0 if kind.reach is None else max(0, end - kind.reach), end)
            for layer, blocks, offsets, values in self._content(request, group, tokens):
                assert NULL_BLOCK_ID not in blocks, f"{request.request_id}: group {group} has lost tokens before {end}"
                wrong = (layer[blocks, :, offsets] != values).any((1, 2)).nonzero()[0]
                assert not len(wrong), f"{request.request_id}: token {tokens[wrong[0]]} of {end} is wrong"

    def _content(self, request: Request, group: int, tokens: Any) -> Iterator[tuple[Any, ...]]:
        """For each layer of each worker: its cache, the block and the place of each token, and what is to be there,
        ``[tokens, heads, content]``."""
        blocks = np.array(request.rows[group], int)[tokens // BLOCK]
        states = np.array(_states(request.all_token_ids[: tokens[-1] + 1]), int)[tokens]
        for rank, layers in enumerate(self.caches):
            cache = self.ranks[0, rank]
            for number, layer in enumerate(layers, cache.stage[0] * LAYERS):
                heads = number * self.model_heads + cache.shard[0] * self.heads + np.arange(self.heads) + group * 1000
                values = (states[:, None] * 7 + heads) % PRIME
                yield layer.numpy(), blocks, tokens % BLOCK, np.repeat(values[:, :, None], 2 * cache.head_dim, 2)


def _states(tokens: Sequence[int]) -> list[int]:
    """For each token a number that depends on it and on all before it."""
    return list(itertools.accumulate(tokens, lambda state, token: (state * 31 + token + 1) % PRIME, initial=5))[1:]
