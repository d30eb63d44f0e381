"""The background thread that does kvmesh's work for each SGLang request, outside SGLang's storage calls.

Each rank marks a request's pages with its salt, and saves again those that SGLang found in its own cache and that the
mesh lacks. The first rank also reports to the agent the engine's load, its models, where each prompt's KV cache came
from, and retention hints. The same thread follows purges, and drops what is left to do for a purged request.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import msgspec

from kvmesh.base import limits_reached
from kvmesh.base.errors import KVMeshError
from kvmesh.base.supervisor import supervised_thread
from kvmesh.engines.hints import Hint
from kvmesh.engines.link import AgentLink
from kvmesh.engines.notices import Notices
from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.resaves import MemoryCheck
from kvmesh.engines.sglang.arguments import warn_of_host_pool
from kvmesh.engines.sglang.identity import KV
from kvmesh.engines.sglang.labels import PageLabels, RunningRequest
from kvmesh.engines.sglang.pool_storage import PoolStorage
from kvmesh.engines.sglang.purges import POLL_INTERVAL_S, FirstRankPurges, OtherRankPurges
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.keys.prompts import page_names, page_seed
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.protocol.prompt_tags import PromptTag
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

log = logging.getLogger("sglang.kvmesh")

TELL_INTERVAL_S: Final = 1.0
"""How often an idle engine repeats its report. Its agent forgets engines that report nothing."""
REPORTS_QUEUED_MAX: Final = 4096
"""While the agent hangs, reports beyond this many are dropped."""
CLOSE_WAIT_S: Final = 2.0


class EngineLoad(NamedTuple):
    """How busy the engine is."""

    report: EngineReport = EngineReport()
    made_at: float = 0.0
    """When the report was made. The scheduler reports at short intervals for as long as it takes steps."""
    is_bigram: bool = False
    """Whether page names hash each token with the next one: see `kvmesh.keys.prompts`."""
    prefilled_tokens: int = 0
    """The tokens prefilled since the last report, which took `prefilled_s`."""
    prefilled_s: float = 0.0
    is_paused: Callable[[], bool | None] = lambda: None
    """Reads the scheduler's current state, from any thread. A paused scheduler takes no steps, so it cannot report."""


class Prompt(NamedTuple):
    """The inputs from which SGLang computes the names (hashes) of a request's pages."""

    tokens: Sequence[int]
    extra_key: str = ""
    salt: str = ""
    is_bigram: bool = False
    request: RunningRequest | None = None

    @property
    def is_purged(self) -> bool:
        """Whether a purge has covered the prompt's request."""
        return self.request is not None and self.request.is_purged

    def names(self, page_tokens: int) -> list[str]:
        """The names of the prompt's whole pages, at most `CHAIN_CHUNKS_MAX`."""
        if len(self.tokens) // page_tokens > CHAIN_CHUNKS_MAX:
            limits_reached.reached("prompt_chunks", CHAIN_CHUNKS_MAX, log)

        lookahead_tokens = int(self.is_bigram)
        tokens = self.tokens[: CHAIN_CHUNKS_MAX * page_tokens + lookahead_tokens]
        return page_names(page_seed(self.extra_key, self.salt), tokens, page_tokens, is_bigram=self.is_bigram)


class StartedRequest(NamedTuple):
    """The event that a request's prefill has started. See `Mesh.report_request`."""

    prompt: Prompt
    engine_tokens: int
    loaded_tokens: int
    is_warm_up: bool = False
    label: str = ""
    uncacheable_tokens: int = 0
    """How many tokens at the prompt's end are prefilled whatever is cached, for their log probabilities."""
    request_id: str = ""
    wait_s: float | None = None


class TaggedRequest(NamedTuple):
    """The event that a request tagged by a router has entered the scheduler's queue. See `PromptReport`."""

    prompt: Prompt
    tag: PromptTag


class FinishedRequest(NamedTuple):
    """The event that a request has finished. `prompt` includes its output."""

    prompt: Prompt
    hint: Hint | None


type Report = EngineLoad | TaggedRequest | StartedRequest | FinishedRequest


class Serving(NamedTuple):
    """How an engine is advertised to routers: its served model name, its URL, and its number of pipeline stages."""

    name: Callable[[], str]
    """Returns the model's name in requests."""
    url: str
    stages: int
    add_server: Callable[[EngineReport], EngineReport]
    """Fills in the fields of a report that identify the engine's API server."""
    is_buffer_only: Callable[[], bool] = lambda: False
    """Whether the host pool only stages transfers, so that it may be small."""


class Reporter:
    """Processes the scheduler events of one SGLang process in a background thread.

    `pools`: returns the host pools that are shared through the mesh, by name.
    `serving`: how to advertise the engine to routers; None on every rank but the first, which alone reports.
    `deadline_s`: the user's deadline for loads.
    """

    def __init__(
        self,
        link: AgentLink,
        pools: Callable[[], Mapping[str, PoolStorage]],
        labels: PageLabels,
        purges: FirstRankPurges | OtherRankPurges,
        serving: Serving | None,
        notices: Notices,
        deadline_s: float | None = None,
    ) -> None:
        self._link = link
        self._pools = pools
        self._labels = labels
        self._purges = purges
        self._serving = serving
        self._notices = notices
        self._is_leaving = False
        self.starts_until = 0.0
        """Until then, the API server may not listen yet. The scheduler's thread sets it."""
        self._queue: queue.SimpleQueue[Report | None] = queue.SimpleQueue()
        self.rate = PrefillRate(deadline_s=deadline_s)
        self._load = EngineLoad()
        self._paused_at = 0.0
        self._ask_peers_at = 0.0
        self._memory_check = MemoryCheck(log)
        self._is_closed = False
        self._thread = supervised_thread("kvmesh-reports", self._run)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def send(self, report: Report) -> None:
        """Pass a report to the thread."""
        if self._queue.qsize() < REPORTS_QUEUED_MAX:
            self._queue.put(report)

    def leave(self) -> None:
        """Report that the engine exits in order. The calling thread sends this, since the process is about to end."""
        self._is_leaving = True
        with contextlib.suppress(KVMeshError):
            self._tell_load_only()

    def close(self) -> None:
        """End the thread, which reads the host pools. Close the link first, since the agent may hang."""
        self._is_closed = True
        self._queue.put(None)
        self._thread.join(CLOSE_WAIT_S)

    def _run(self) -> None:
        while (report := self._next()) is not None and not self._is_closed:
            try:
                self._labels.catch_up()
                if self._follow_purges() and not isinstance(report, EngineLoad):
                    self._handle(self._load)
                self._handle(report)
            except KVMeshError as error:
                log.debug("a report to the agent failed: %s", error)
            except Exception:
                log.exception("internal error in kvmesh: a report to the agent failed; the engine continues")

    def _follow_purges(self) -> bool:
        """Returns whether there is progress to report."""
        before = self._purges.progress()
        try:
            self._purges.update()
        except RuntimeError as error:
            log.debug("the other ranks cannot be reached: %s", error)
        return self._purges.progress() != before

    def _next(self) -> Report | None:
        try:
            report = self._queue.get(timeout=POLL_INTERVAL_S if self._purges.is_waiting else TELL_INTERVAL_S)
        except queue.Empty:
            return self._load

        if isinstance(report, EngineLoad):
            self._load = report
            self.rate.observe(report.prefilled_tokens, report.prefilled_s)
        return report

    def _handle(self, report: Report) -> None:
        pools = self._pools()
        space = pools[KV].space() if KV in pools else None
        if isinstance(report, EngineLoad):
            return self._tell_load_only() if space is None else self._tell_load(space, pools)
        if space is None or report.prompt.is_purged:
            return None
        if isinstance(report, TaggedRequest):
            return self._report_keys(report, pools, space)

        names = report.prompt.names(space.chunk_tokens)
        for pool in pools.values():
            pool.mark(names)
        if isinstance(report, FinishedRequest):
            return None if report.hint is None else self._keep(pools, names, report.hint)

        if report.label:  # for the pages that nodes have already; a save brings its own labels
            self._keep(pools, names, Hint(label=report.label))
        if self._serving is not None:
            self._report_request(report, names, space, pools[KV])

        computed_pages = len(names) - (report.engine_tokens + report.loaded_tokens) // space.chunk_tokens
        for pool in pools.values():
            pool.save_again(names[: report.engine_tokens // space.chunk_tokens], computed_pages=computed_pages)
        return None

    def _tell_load(self, space: Namespace, pools: Mapping[str, PoolStorage]) -> None:
        serving = self._serving
        if serving is None:
            return

        load = self._load
        pages = pools[KV].pages
        cache_bytes = max(pages.size_bytes, load.report.blocks * pages.page_bytes) * space.shard[1]  # host or GPU
        report = msgspec.structs.replace(self._with_health(load, serving), cache_bytes=cache_bytes)
        if not serving.is_buffer_only():
            warn_of_host_pool(pages.size_bytes // pages.page_bytes, load.report.blocks, self._notices)

        lookahead_tokens = int(load.is_bigram)
        served = {serving.name(): replace(space, lookahead_tokens=lookahead_tokens)}
        stage_spaces = NamespaceSet.of(
            (shard, pool.window) for pool in (pools[KV], *pools.values()) for shard in _shards(pool, lookahead_tokens)
        )

        with self._link.use() as mesh:
            self._memory_check.compare(cache_bytes, mesh.arena_bytes)
            if self.rate.measured_tokens_per_s is None and time.monotonic() >= self._ask_peers_at:
                self._ask_peers_at = time.monotonic() + TELL_INTERVAL_S
                self.rate.assume(mesh.peers_prefill_rate(space))  # an engine that only loads measures no prefill

            mesh.tell_load(
                load.report.queue_tokens,
                self.rate.measured_tokens_per_s,
                serves=served,
                url=serving.url,
                open_requests=load.report.open_requests,
                report=self._notices.add_to(self.rate.add_to(report)),
                serves_all=len(pools) == serving.stages == 1,
                # This process does not know the other pipeline stages. The cost model treats them like this one.
                namespaces=NamespaceSet(stage_spaces.groups * serving.stages, is_local=serving.stages == 1),
            )

    def _tell_load_only(self) -> None:
        """Report an engine that has no namespace, so that routers still send it requests by load."""
        serving = self._serving
        if serving is None:
            return

        report = msgspec.structs.replace(self._with_health(self._load, serving), tag_header="")
        with self._link.use(has_reply=False) as mesh:
            mesh.tell_load(
                report.queue_tokens,
                self.rate.measured_tokens_per_s,
                url=serving.url,
                open_requests=report.open_requests,
                report=self._notices.add_to(self.rate.add_to(report)),
            )

    def _with_health(self, load: EngineLoad, serving: Serving) -> EngineReport:
        """The scheduler's last report, with whether it is paused or stalled now. A pause does not count as a stall."""
        now = time.monotonic()
        is_paused = load.is_paused()
        if is_paused:
            self._paused_at = now

        since_step_s = now - max(load.made_at, self._paused_at) if load.report.open_requests else 0.0
        return msgspec.structs.replace(
            serving.add_server(load.report),
            model=serving.name(),
            since_step_s=since_step_s,
            is_paused=is_paused,
            is_starting=now < self.starts_until and not self._is_leaving,
            is_leaving=self._is_leaving,
            purges=self._purges.progress(),
        )

    def _report_keys(self, request: TaggedRequest, pools: Mapping[str, PoolStorage], space: Namespace) -> None:
        """Report a tagged prompt's chunk keys for all pools and ranks, as `_tell_load` describes them."""
        if self._serving is None:
            return

        tokens = len(request.prompt.tokens)
        whole = request.prompt.names(space.chunk_tokens)[: (tokens - 1) // space.chunk_tokens]  # see `_report_request`
        names = [name.encode() for name in whole]
        spaces = [space, *(shard for pool in pools.values() for shard in _shards(pool))]
        by_id = {shard.id_bytes: shard for shard in spaces}
        chains = {space_id: list(map(shard.key_of, names)) for space_id, shard in by_id.items()}

        with self._link.use() as mesh:
            mesh.connector.report_prompt(request.tag, tokens, chains)

    def _report_request(self, request: StartedRequest, names: list[str], space: Namespace, pool: PoolStorage) -> None:
        tokens = len(request.prompt.tokens)
        _, shards = space.shard
        # SGLang computes at least the last token, so a page that ends with that token does not count as a miss.
        cacheable_tokens = tokens - max(request.uncacheable_tokens, 1)
        whole = [name.encode() for name in names[: cacheable_tokens // space.chunk_tokens]]
        chains = [list(map(replace(space, shard=(rank, shards)).key_of, whole)) for rank in range(shards)]

        with self._link.use() as mesh:
            mesh.report_request(
                space,
                chains,
                prompt_tokens=tokens,
                engine_tokens=request.engine_tokens,
                loaded_tokens=request.loaded_tokens,
                load_s=request.loaded_tokens * pool.load_s_per_token,
                is_warm_up=request.is_warm_up,
                request_id=request.request_id,
                wait_s=request.wait_s,
                prefill_tokens_per_s=self.rate.tokens_per_s,
            )

    def _keep(self, pools: Mapping[str, PoolStorage], names: list[str], hint: Hint) -> None:
        """Apply a retention hint to this rank's shard. A hint protects only this node's copies."""
        for pool in pools.values():
            space = pool.space()
            if space is None:
                continue

            with self._link.use() as mesh:
                keys = [space.key_of(name.encode()) for name in names]
                mesh.keep(keys, hint.keep_s, until_used=hint.until_used, label=hint.label)
            if hint.keep_s:
                pool.save_again(names, on_this_node=True)


def _shards(pool: PoolStorage, lookahead_tokens: int = 0) -> list[Namespace]:
    """A pool's namespace on each tensor-parallel rank. Empty while the pool has none."""
    space = pool.space()
    if space is None:
        return []

    _, size = space.shard
    return [replace(space, shard=(rank, size), lookahead_tokens=lookahead_tokens) for rank in range(size)]
