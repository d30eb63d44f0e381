"""The scheduler side's reports to the agent: the engine's queue, each prompt's cache hits, and retention hints.

One thread sends all reports, in order: a request's report cancels earlier retention hints for its chunks, so it must
arrive before the request's own hint. That thread also follows purges, so a purged request's reports never follow the
report that the engine is fenced.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import queue
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from kvmesh.base.errors import AgentUnavailableError, KVMeshError
from kvmesh.base.supervisor import supervised_thread
from kvmesh.client.mesh import Mesh
from kvmesh.engines.outage import Outage
from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.resaves import MemoryCheck
from kvmesh.engines.vllm.messages import WorkerCacheSpec
from kvmesh.engines.vllm.purging.engine_purges import EnginePurges
from kvmesh.engines.vllm.purging.fence import Fence
from kvmesh.engines.vllm.scheduler.block_usage import block_usage
from kvmesh.engines.vllm.scheduler.handover.params import handover_of
from kvmesh.engines.vllm.scheduler.health import EngineHealth
from kvmesh.engines.vllm.scheduler.lookup.lookups import LookupClient
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import PrefixLookup
from kvmesh.engines.vllm.scheduler.request_tracker import RequestTracker, is_warm_up
from kvmesh.engines.vllm.scheduler.saving.active_saves import BlockPool
from kvmesh.engines.vllm.scheduler.saving.checkpoints import Checkpoints
from kvmesh.engines.vllm.scheduler.saving.keeping import Keeping, send_keeping
from kvmesh.engines.vllm.scheduler.saving.saves import savers_of
from kvmesh.engines.vllm.scheduler.settings import SchedulerSettings
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.keys.request_chain import RequestChain
from kvmesh.protocol.engine_report import REPORT_BYTES_MAX, EngineReport, LoadTerms
from kvmesh.protocol.handover import PrefillEnd, Role
from kvmesh.protocol.prompt_tags import PromptTag

ENGINE_LOAD_INTERVAL_S: Final = 0.5
"""The interval between a busy engine's reports of its queue."""
ENGINE_TELL_S: Final = 3.0
"""How often an idle engine reports its models. Its agent forgets engines that report nothing."""
PAUSED_TELL_S: Final = 0.25
"""A paused engine reports more often, so that routers soon learn that it has resumed."""
PEERS_RATE_INTERVAL_S: Final = 1.0
"""How often an engine that has measured no prefill throughput queries that of its peers."""
PEERS_SLOWDOWN_INTERVAL_S: Final = 30.0
"""How often an engine asks its peers how much prefill slows down with context length, if it has measured its own
throughput but has not prefilled a long prompt yet."""

log = logging.getLogger("vllm.kvmesh")


class Serving(NamedTuple):
    """The engine metadata that is reported to routers along with its load. See `Mesh.tell_load`."""

    models: Callable[[], dict[str, Namespace]] = dict
    namespaces: NamespaceSet | None = None
    url: str = ""
    role: Role = "both"
    limits: EngineReport = EngineReport()
    """The constant fields of the engine's load reports; used as the template for each report."""
    health: EngineHealth | None = None
    purges: EnginePurges | None = None


class ScheduledRequest(NamedTuple):
    """The cache-hit report for a request whose prefill is starting. See `Mesh.report_request`."""

    lookup: PrefixLookup | None
    live_checkpoints: set[int]
    """See `Checkpoints.live`."""
    prompt_tokens: int
    engine_tokens: int
    loaded_tokens: int
    load_s: float
    reason: str
    is_warm_up: bool
    is_handover: bool
    label: str = ""
    hit_tokens_max: int | None = None
    request_id: str = ""
    wait_s: float | None = None


class TaggedRequest(NamedTuple):
    """The keys of a prompt that a router has tagged. See `PromptReport`."""

    tag: PromptTag
    tokens: int
    chains: dict[bytes, Sequence[bytes]]
    is_prefill: bool


class EndedPrefill(NamedTuple):
    """Signals that no more chunks of handover `id` will be saved. Sent to the agents `nodes`, where the decode engine
    listens for it."""

    id: str
    nodes: Collection[str]
    end: PrefillEnd


type Report = EngineReport | Keeping | ScheduledRequest | TaggedRequest | EndedPrefill


def scheduled_report(
    tracker: RequestTracker, checkpoints: Checkpoints, now: float, *, handovers: bool
) -> ScheduledRequest:
    """Build the report of how many prompt tokens hit vLLM's own cache, and how many were loaded from the mesh.

    `handovers`: whether this engine accepts handovers.
    """
    request = tracker.request
    lookup = tracker.lookup
    engine_tokens = tracker.cached_tokens
    if tracker.loaded_from is not None:
        engine_tokens = min(engine_tokens, tracker.loaded_from)

    reason = tracker.load_reason
    if lookup is not None:
        reason = reason or lookup.reason

    return ScheduledRequest(
        lookup=lookup,
        live_checkpoints=checkpoints.live(tracker),
        prompt_tokens=request.num_tokens,
        engine_tokens=engine_tokens,
        loaded_tokens=tracker.cached_tokens - engine_tokens,
        load_s=tracker.load_s,
        reason=reason,
        is_warm_up=is_warm_up(request),
        is_handover=handovers and tracker.hit_tokens_max is None and handover_of(request) is not None,
        label=tracker.label,
        hit_tokens_max=tracker.hit_tokens_max,
        request_id=request.request_id,
        wait_s=now - tracker.arrived_at,
    )


def tagged_report(tag: PromptTag, tracker: RequestTracker, lookup: PrefixLookup) -> TaggedRequest:
    """The keys under which this engine saves a prompt, whatever tensor-parallel size it loads from."""
    tokens = tracker.request.num_prompt_tokens
    spaces = [space for _, space in sorted(lookup.by_cache.items())]
    chains: dict[bytes, Sequence[bytes]] = {
        space.id_bytes: lookup.chains[space.digest][: tokens // space.chunk_tokens] for space in spaces
    }
    return TaggedRequest(tag, tokens, chains, tracker.hands_over)


def mean_position(prefills: Sequence[tuple[int, int]]) -> float:
    """The mean prompt position of all tokens to prefill. `prefills`: (start position, token count) per request."""
    tokens = sum(count for _, count in prefills)
    return sum(count * (first + count / 2) for first, count in prefills) / max(tokens, 1)


class Reporter:
    """Sends the reports of one engine. `requests`: all unfinished ones, which the scheduler keeps up to date."""

    def __init__(
        self,
        lookups: LookupClient,
        caches: Sequence[WorkerCacheSpec],
        settings: SchedulerSettings,
        serving: Serving,
        *,
        requests: Mapping[str, RequestTracker],
        pool: BlockPool,
        checkpoints: Checkpoints,
        rate: PrefillRate,
        clock: Callable[[], float],
    ) -> None:
        self._lookups = lookups
        self._settings = settings
        self._serving = serving
        self._health = serving.health or EngineHealth()
        self._requests = requests
        self._pool = pool
        self._caches = caches
        self._checkpoints = checkpoints
        self._rate = rate
        self._clock = clock
        self._queue: queue.SimpleQueue[tuple[Report, Fence | None] | None] = queue.SimpleQueue()

        # Written by the scheduler's thread:
        self.stepped_at = clock()
        """When the scheduler last planned a step, or took a new request."""
        self._report_load_at = 0.0
        self._unreported: set[str] = set()
        """Requests omitted from the last report's queued-token count, because their lookups were still pending."""

        # Written by the reporter's thread:
        self._outage = Outage(log, "kvmesh cannot report to its agent", "kvmesh reports to its agent again")
        has_one_chain_per_shard = all(
            cache.reach is None and cache.stage[1] <= 1 and not cache.kind for cache in caches
        )
        self._about: dict[str, Any] = {"url": serving.url, "role": serving.role, "serves_all": has_one_chain_per_shard}
        self._load = self._limits_and_blocks()
        self._memory_check = MemoryCheck(log)
        self._ask_peers_at = 0.0
        self._told_revisions: set[str] = set()
        self._interval_s = ENGINE_TELL_S
        self._progress = serving.purges.progress() if serving.purges else None
        supervised_thread("kvmesh-reports", self._run).start()

    # --- the scheduler's thread --------------------------------------------------------------------------------------
    def send(self, report: Report, fence: Fence | None = None) -> None:
        """Queue a report for the thread, which drops it if a purge has closed `fence` by then. Never blocks."""
        self._queue.put((report, fence))

    def close(self) -> None:
        """Tell the thread to exit. This does not wait for it, since the agent may hang."""
        self._queue.put(None)

    def step_planned(self) -> None:
        """Report the engine's queue if that is due."""
        if self._clock() >= self._report_load_at:
            self.report_load()
        self.stepped_at = self._clock()

    def request_runs(self, tracker: RequestTracker) -> None:
        """Called when a request starts running. If the last queue report omitted it, report again with this step."""
        if tracker.request.request_id in self._unreported:
            self._report_load_at = 0.0  # no report is made during a step, and this one may be a long prefill

    def report_load(self) -> None:
        """Report the engine's queue to the agent, for routers."""
        now = self._clock()
        queued = [tracker for tracker in self._requests.values() if not tracker.awaits_handover]
        arrivals = (tracker.arrived_at for tracker in queued if tracker.preemptions_at_start < 0)

        self._unreported = set()
        prefills = []
        for tracker in queued:
            tokens = self._tokens_to_prefill(tracker)
            if tokens is None:
                self._unreported.add(tracker.request.request_id)
            elif tokens:
                prefills.append((tracker.request.num_tokens - tokens, tokens))

        report = msgspec.structs.replace(
            self._limits_and_blocks(),
            queue_tokens=sum(count for _, count in prefills),
            queue_position=round(mean_position(prefills)),
            open_requests=len(self._requests),
            oldest_wait_s=now - next(arrivals, now),
        )
        self.send(report)
        self._report_load_at = now + ENGINE_LOAD_INTERVAL_S

    def _limits_and_blocks(self) -> EngineReport:
        limits = self._serving.limits
        computed_tokens = [tracker.request.num_computed_tokens for tracker in self._requests.values()]
        usage = block_usage(self._caches, limits.blocks, self._pool.free, computed_tokens)
        return msgspec.structs.replace(limits, **usage._asdict())

    def _tokens_to_prefill(self, tracker: RequestTracker) -> int | None:
        """How many tokens of a request are neither computed nor loadable. None while it waits for its lookup."""
        request = tracker.request
        lookup = tracker.lookup
        loadable = 0
        if not request.num_computed_tokens and lookup is not None and lookup.wants_load and not tracker.bypass:
            if not lookup.done.is_set():
                return None
            loadable = lookup.loadable_chunks * self._settings.chunk_tokens + lookup.tail_chunks * lookup.tail_tokens

        return max(int(request.num_tokens - request.num_computed_tokens) - loadable, 0)

    # --- the reporter's thread ---------------------------------------------------------------------------------------
    def _run(self) -> None:
        self._connect()
        while (report := self._next()) is not None:
            try:
                with self._lookups.link.use() as mesh:
                    self._send(mesh, report)
                self._outage.succeeded()
            except AgentUnavailableError:
                pass  # the link logs it
            except (KVMeshError, OSError) as error:
                self._outage.failed(error)
            except Exception:  # no backoff: reports would pile up in the queue
                log.exception("internal error in kvmesh: a report to the agent failed; the engine continues")

    def _next(self) -> Report | None:
        """The next queued report; or the last load again, after a silence or if a purge has progressed."""
        purges = self._serving.purges
        repeat_at = time.monotonic() + self._interval_s
        while not self._has_followed_purge() and (left_s := repeat_at - time.monotonic()) > 0:
            try:
                queued = self._queue.get(timeout=min(left_s, purges.wait_s) if purges else left_s)
            except queue.Empty:
                continue
            if queued is None:
                return None

            report, fence = queued
            if isinstance(report, EngineReport):
                self._load = report
            if fence is None or not fence.is_closed:
                return report
        return self._load

    def _has_followed_purge(self) -> bool:
        purges = self._serving.purges
        if purges is None:
            return False

        purges.poll()
        before, self._progress = self._progress, purges.progress()
        return self._progress != before

    def _send(self, mesh: Mesh, report: Report) -> None:
        if isinstance(report, Keeping):
            send_keeping(mesh, report)
        elif isinstance(report, TaggedRequest):
            mesh.connector.report_prompt(report.tag, report.tokens, report.chains, is_prefill=report.is_prefill)
        elif isinstance(report, EndedPrefill):
            for node in report.nodes:
                mesh.connector.end_handover(node, report.id, report.end)
        elif isinstance(report, EngineReport):
            self._send_load(mesh, report)
        else:
            self._send_request(mesh, report)

    def _send_load(self, mesh: Mesh, report: EngineReport) -> None:
        served = self._serving.models()
        self._ask_peers(mesh, next(iter(served.values()), None))
        rate = self._rate.measured_tokens_per_s  # if None, routers assume the current mean of other engines

        if self._serving.namespaces is not None:
            is_local = set(self._lookups.nodes.values()) <= {mesh.node}
            self._about["namespaces"] = NamespaceSet(self._serving.namespaces.groups, is_local)

        if self._settings.saves:
            local = [cache for cache in self._caches if self._lookups.nodes.get(cache.rank) == mesh.node]
            if all(cache.rank in self._lookups.nodes for cache in self._caches):
                report = msgspec.structs.replace(report, cache_bytes=_cache_bytes(local, self._settings.num_blocks))
                self._memory_check.compare(report.cache_bytes, mesh.arena_bytes)

        report = self._rate.add_to(msgspec.structs.replace(report, purges=self._progress))
        report = msgspec.structs.replace(report, load_terms=self._load_terms(mesh), since_step_s=self._since_step_s())
        report = self._about["report"] = self._health.add_to(report)
        self._interval_s = PAUSED_TELL_S if report.is_paused else ENGINE_TELL_S
        mesh.tell_load(report.queue_tokens, rate, serves=served, open_requests=report.open_requests, **self._about)
        self._told_revisions = {space.revision for space in served.values()}
        self._lookups.link.check_disks(mesh)

    def _load_terms(self, mesh: Mesh) -> LoadTerms:
        nodes = [node for _, node in sorted(self._lookups.nodes.items())]
        hosts = tuple((node, len(list(workers))) for node, workers in itertools.groupby(nodes))
        if set(nodes) <= {mesh.node} or len(msgspec.json.encode(hosts)) > REPORT_BYTES_MAX // 2:
            hosts = ()

        return msgspec.structs.replace(
            self._rate.terms(),
            loads=self._settings.loads,
            saves=self._settings.saves,
            stages=max(cache.stage[1] for cache in self._caches),
            reshards=all(cache.sliceable or cache.shards_max == 1 for cache in self._caches),
            hosts=hosts,
            returns_experts=self._settings.returns_experts,
        )

    def _since_step_s(self) -> float:
        """Seconds since the scheduler last planned a step or took a request; 0 without requests. Measured in the
        reporter's thread, since a hung scheduler could not report it."""
        return max(self._clock() - self.stepped_at, 0.0) if self._requests else 0.0

    def _send_request(self, mesh: Mesh, report: ScheduledRequest) -> None:
        fields = report._asdict()
        del fields["lookup"], fields["live_checkpoints"], fields["hit_tokens_max"]
        lookup = report.lookup
        slices = [] if lookup is None else self._lookups.all_slices(lookup)
        space = part = None
        if slices:
            _, first = slices[0]
            space = first.space
            part = first.part

        if space is not None and space.revision not in self._told_revisions:
            self._send_load(mesh, self._load)  # or the agent counts a new adapter's request for its base model

        self._ask_peers(mesh, space)
        chains = [self._checkpoints.chain(cache, source.keys, report.live_checkpoints) for cache, source in slices]
        if report.hit_tokens_max is not None:  # the agent finds misses in the first chain, and labels all
            keys = chains[0].keys if chains else ()
            chains.insert(0, RequestChain(keys[: report.hit_tokens_max // self._settings.chunk_tokens]))

        mesh.report_request(
            space,
            [chain.keys for chain in chains],
            checkpoints=[chain.checkpoints for chain in chains],
            part=part,
            prefill_tokens_per_s=self._rate.tokens_per_s,
            **fields,
        )

        # A history that vLLM's own cache supplies is neither loaded nor saved, so its copy on a peer would age out.
        engine_chunks = report.engine_tokens // self._settings.chunk_tokens
        if lookup is not None and lookup.local_chunks < min(engine_chunks, lookup.loadable_chunks):
            self._lookups.prefetch(mesh, lookup)

    def _ask_peers(self, mesh: Mesh, space: Namespace | None) -> None:
        """Adopt the peers' prefill cost: an engine that has only loaded so far has measured none."""
        has_rate = self._rate.measured_tokens_per_s is not None
        if space is None or (has_rate and self._rate.has_own_slowdown) or time.monotonic() < self._ask_peers_at:
            return

        self._rate.assume(*mesh.connector.peers_prefill_cost(space))
        interval_s = PEERS_SLOWDOWN_INTERVAL_S if has_rate else PEERS_RATE_INTERVAL_S
        self._ask_peers_at = time.monotonic() + interval_s

    def _connect(self) -> None:
        """Connect early, so that the first request does not wait for the connection, and log the result."""
        with contextlib.suppress(KVMeshError), self._lookups.link.use() as mesh:
            log.info("kvmesh shares this engine's KV cache through agent %s at %s", mesh.node, mesh.socket)


def _cache_bytes(caches: Iterable[WorkerCacheSpec], blocks: int) -> int:
    """The size of the workers' KV cache without replicas. All KV cache groups take their blocks from one pool."""
    block_bytes: Counter[tuple[int, ...]] = Counter()
    for cache in itertools.chain(*savers_of(caches).values()):
        block_bytes[cache.groups] += cache.heads * cache.head_bytes * cache.layers // len(cache.groups)
    return blocks * max(block_bytes.values(), default=0)
