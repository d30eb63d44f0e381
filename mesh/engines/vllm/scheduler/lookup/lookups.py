"""Looks up at the agent which chunks of a prompt the mesh has, in threads beside the scheduler.

vLLM's scheduler runs between two steps of the model, so blocking it delays all requests. Therefore background threads
compute the chunk keys and query the agent, which responds from memory in 0.2 ms. Between two steps the scheduler waits
for results only briefly (`LookupWait`), and checks again at the next step.
"""

from __future__ import annotations

import functools
import logging
import queue
import threading
import time
from collections.abc import Sequence
from typing import Any, Final

from kvmesh.base import limits_reached
from kvmesh.base.errors import AgentUnavailableError, KVMeshError, UnsupportedModelError
from kvmesh.base.limits import ENGINE_DEADLINE_MIN_S, ENGINE_SHARDINGS_S, PREFETCH_DEADLINE_DEFAULT_S
from kvmesh.base.supervisor import supervised_thread
from kvmesh.client.mesh import Mesh
from kvmesh.cost.load_choice import choose_load
from kvmesh.cost.price import prefix_costs_s
from kvmesh.engines.link import AgentLink
from kvmesh.engines.outage import Outage
from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.vllm.messages import CacheId, HeadSlice, WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.handover.params import chains_of, expected_chain, warn_of_recompute
from kvmesh.engines.vllm.scheduler.handover.wait import HandoverWait
from kvmesh.engines.vllm.scheduler.handover.waiter import HandoverWaiter
from kvmesh.engines.vllm.scheduler.lookup.key_cache import KeyCache, segments_of
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import PrefixHit, PrefixLookup, tail_slice
from kvmesh.engines.vllm.sharding import head_slice, source_shards
from kvmesh.keys.descriptions import describe
from kvmesh.keys.heads import common_fields
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import AttentionWindow
from kvmesh.keys.request_chain import RequestChain
from kvmesh.protocol.arena import page_aligned
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

ENGINE_LOOKUP_THREADS: Final = 4
"""How many prompts are looked up at the same time."""
PREFETCH_SHARE: Final = 1 / 2
"""The prefetches of all waiting requests take at most this share of the agent's memory: loads need the rest."""
QUEUE_HEAD_REQUESTS: Final = 8
"""How many requests at the head of vLLM's waiting queue have their chunks prefetched."""
USE_INTERVAL_S: Final = 2.0
"""The lookups of a waiting request count as a use of its chunks at most this often."""

log = logging.getLogger("vllm.kvmesh")  # a child of vLLM's logger, whose handler shows it

type Source = tuple[WorkerCacheSpec, HeadSlice, str]
"""One input of a load: (the worker cache to fill, the chunks to read, the name of that worker's agent)."""


class LookupClient:
    """Runs lookups in background threads. `caches`: the caches of all workers, full attention first."""

    def __init__(self, link: AgentLink, caches: dict[CacheId, WorkerCacheSpec]) -> None:
        self.link = link
        self._caches = caches
        self.nodes: dict[int, str] = {}
        """For each worker, by rank, the name of its agent. In a multi-host engine, it may be a remote one."""
        self._queue: queue.SimpleQueue[PrefixLookup | None] = queue.SimpleQueue()
        self._tp_sizes: dict[tuple[Any, ...], tuple[float, set[int]]] = {}
        """Cache of the cluster's tensor-parallel sizes: `common_fields` of a namespace -> (expiry time, sizes)."""

        self._outage = Outage(log, "kvmesh's lookups fail, so prompts are prefilled", "kvmesh's lookups succeed again")
        self._sizes_outage = Outage(
            log,
            "kvmesh cannot look for KV cache of other tensor-parallel sizes",
            "kvmesh finds other tensor-parallel sizes again",
        )

        self._keys = KeyCache()
        self.progress = 0
        """A counter for stall detection: incremented whenever any lookup hashes a key chain or gets a reply."""
        for _ in range(ENGINE_LOOKUP_THREADS):
            supervised_thread("kvmesh-lookups", self._run).start()
        self.handovers = HandoverWaiter(link)
        self.answered = threading.Event()
        """Set whenever a lookup is done."""

    def submit(self, lookup: PrefixLookup) -> None:
        """Queue a lookup for the threads. Its `done` is set when it has a result."""
        self._queue.put(lookup)

    def close(self) -> None:
        """Tell the threads to exit. This does not wait for them, since the agent may hang."""
        for _ in range(ENGINE_LOOKUP_THREADS):
            self._queue.put(None)
        self.handovers.close()

    def _run(self) -> None:
        while (lookup := self._queue.get()) is not None:
            try:
                if not self._answer(lookup):
                    continue
            except (AgentUnavailableError, UnsupportedModelError) as error:  # these are already logged elsewhere
                log.debug("a lookup at the agent failed: %s", error)
            except (KVMeshError, OSError) as error:
                self._outage.failed(error)
            except Exception:
                log.exception("internal error in kvmesh: a lookup failed; the engine continues without it")

            lookup.done.set()
            self.answered.set()

    def _answer(self, lookup: PrefixLookup) -> bool:
        """Fill in a lookup's result. False if the lookup waits for a handover, and will be submitted again."""
        is_new = not lookup.by_cache
        spaces = lookup.by_cache or lookup.spaces()
        length = min((len(self._chain(lookup, space)) for space in spaces.values()), default=0)
        lookup.by_cache = spaces  # set last: the scheduler takes it to mean that all keys are known
        on_keys, lookup.on_keys = lookup.on_keys, None
        if on_keys is not None:
            on_keys(lookup)

        if not lookup.wants_load or not (length or lookup.wait):
            return True
        if lookup.wait is not None and is_new and self._park(lookup, lookup.wait):
            return False

        with self.link.use() as mesh:
            if lookup.wait is not None:
                self._finish_handover(mesh, lookup, lookup.wait)
            lookup.set_hit(self._count_loadable(mesh, lookup, lookup.writer_tp_size))  # kept if a later step fails
            if lookup.loadable_chunks < length:
                self._try_other_sizes(mesh, lookup)
            # Only a handover saves a tail that follows no whole chunk.
            if lookup.tail_tokens and (lookup.loadable_chunks or lookup.wait is not None):
                self._count_tail(mesh, lookup)
            if lookup.loadable_chunks and lookup.asked_at - lookup.used_at >= USE_INTERVAL_S:
                self._use(mesh, lookup)
            if lookup.prefetches and lookup.local_chunks < lookup.loadable_chunks:
                self.prefetch(mesh, lookup)
        self._outage.succeeded()
        return True

    def _try_other_sizes(self, mesh: Mesh, lookup: PrefixLookup) -> None:
        """Take a longer hit that engines of another tensor-parallel size have stored."""
        split = [space for cache_id, space in lookup.by_cache.items() if self._caches[cache_id].shards_max != 1]
        try:
            sizes: list[int | None] = []
            if split:
                sizes += self._other_tp_sizes(mesh, split[0])
            if lookup.writer_tp_size is not None:
                sizes.append(None)  # also try our own size: the first attempt used another

            for size in sizes:
                hit = self._count_loadable(mesh, lookup, size)
                if hit.loadable_chunks > lookup.loadable_chunks:
                    lookup.set_hit(hit)
        except AgentUnavailableError:
            raise
        except KVMeshError as error:
            self._sizes_outage.failed(error)

    def _park(self, lookup: PrefixLookup, wait: HandoverWait) -> bool:
        """Begin to wait for the saves of a prefill engine. False if there is nothing to wait for."""
        for tp_size in (None, wait.handover.tp):
            sources = self._sources(lookup, tp_size)
            chains = chains_of(wait.handover, [source for _, source, _ in sources], CHAIN_CHUNKS_MAX)
            if chains:
                break
        else:
            why = "the prefill engine has other weights, settings or cache layout, or an incompatible TP size"
            self.handovers.update(wait, functools.partial(wait.fail, why))
            return False

        lookup.writer_tp_size = tp_size
        expected = []
        for chain, (cache, source, _) in zip(chains, sources, strict=True):
            tail = tail_slice(lookup, cache, source, len(source.keys)) if lookup.tail_tokens else None
            expected.append(expected_chain(chain, source, tail))
        self.handovers.update(wait, functools.partial(wait.expect, expected))

        def prefetch(mesh: Mesh, new: set[bytes]) -> None:
            chunks = _prefetched_chunks(mesh, lookup, sources)
            for cache, source, node in sources:
                is_whole = cache.reach is None and source.byte_range is None
                if not is_whole or node not in ("", mesh.node):
                    continue

                keys = source.keys[:chunks]
                if not new.isdisjoint(keys):
                    _prefetch(mesh, lookup, source.space, keys)

        return self.handovers.park(wait, prefetch, functools.partial(self.submit, lookup))

    def _finish_handover(self, mesh: Mesh, lookup: PrefixLookup, wait: HandoverWait) -> None:
        """End the wait, and set the deadline for loading the handed-over chunks."""
        self.handovers.finish(mesh, wait)
        if wait.why:
            warn_of_recompute(wait.why)
        if wait.is_node_silent:
            lookup.rate = PrefillRate(deadline_s=ENGINE_DEADLINE_MIN_S)
        elif wait.nodes:
            lookup.rate = lookup.rate.for_handover()

    def _use(self, mesh: Mesh, lookup: PrefixLookup) -> None:
        """Make a lookup's hit recent, so that the saves of other requests do not evict it while its request waits."""
        lookup.used_at = lookup.asked_at
        sources = self.all_slices(lookup)
        has_full_attention = any(cache.reach is None for cache, _ in sources)

        chains = []
        for cache, source in sources:
            needed = cache.window.needed_chunks(lookup.loadable_chunks, source.space.chunk_tokens)
            is_checkpoint = has_full_attention and cache.reach is not None
            keys = source.keys[needed.start : needed.stop]
            chains.append(RequestChain(keys, [*range(len(keys))] if is_checkpoint else None))
            if lookup.tail_chunks:
                chains.append(RequestChain(_needed_tail(lookup, cache, source).keys))
        mesh.connector.report_waiting(chains)

    def prefetch(self, mesh: Mesh, lookup: PrefixLookup) -> None:
        """Prefetch the chunks that this node's workers will load. Byte ranges of chunks cannot be prefetched."""
        sources = self._sources(lookup, lookup.writer_tp_size)
        chunks = _prefetched_chunks(mesh, lookup, sources)
        for cache, source, node in sources:
            if source.byte_range is None and node in ("", mesh.node):
                needed = cache.window.needed_chunks(lookup.loadable_chunks, source.space.chunk_tokens)[:chunks]
                _prefetch(mesh, lookup, source.space, source.keys[needed.start : needed.stop])

                # Once this node has the whole chunks, their holder may evict the tail with them.
                if lookup.tail_chunks and chunks >= lookup.loadable_chunks:
                    tail = _needed_tail(lookup, cache, source)
                    _prefetch(mesh, lookup, tail.space, tail.keys)

    def _count_loadable(self, mesh: Mesh, lookup: PrefixLookup, tp_size: int | None) -> PrefixHit:
        """How many chunks are worth loading for every worker, if engines of this tensor-parallel size stored them."""
        sources = self._sources(lookup, tp_size)
        chunk_tokens = next(iter(lookup.by_cache.values())).chunk_tokens
        length = len(lookup.usable(sources[0][1].keys, chunk_tokens)) if sources else 0
        shards = len({cache.rank for cache, _, _ in sources})
        local_prefixes: list[int] = []
        memory_prefixes: list[int] = []

        def ask(index: int, chunks: int, deadline_s: float, rate: float | None) -> tuple[int, Sequence[float]]:
            cache, source, node = sources[index]
            reply = mesh.lookup(
                source.space,
                source.keys[:chunks],
                deadline_s=deadline_s,
                part=source.part,
                prefill_tokens_per_s=rate,
                each=True,
                node=node,
                shards=shards,
            )
            self.progress += 1

            if cache.reach is None or cache.kind == 0:  # kind 0 has a window if the model has no full attention
                local_prefixes.append(reply.local)
                memory_prefixes.append(reply.in_memory)
            return reply.chunks, reply.fetch_s

        choice = choose_load(lookup.rate, [cache.window for cache, _, _ in sources], ask, length, chunk_tokens)
        if any(cache.reach is None for cache, _, _ in sources):
            lookup.attention_chunks = max(lookup.attention_chunks, choice.attention_chunks)

        local_chunks = min([choice.chunks, *local_prefixes])
        memory_chunks = min([choice.chunks, *memory_prefixes])
        return PrefixHit(choice.chunks, local_chunks, memory_chunks, tp_size, choice.reason or "")

    def _count_tail(self, mesh: Mesh, lookup: PrefixLookup) -> None:
        """Set how many short chunks after the loadable chunks are worth loading for every worker."""
        size = lookup.tail_tokens
        agent_rate = lookup.rate.rate_for_agent(len(lookup.tokens))
        times: list[tuple[AttentionWindow, Sequence[float]]] = []
        chunks = CHAIN_CHUNKS_MAX
        first = 0
        deadline_s = 0.0
        sources = self._sources(lookup, lookup.writer_tp_size)
        shards = len({cache.rank for cache, _, _ in sources})

        for cache, whole, node in sources:
            tail = tail_slice(lookup, cache, whole, lookup.loadable_chunks)
            first = lookup.loadable_chunks * whole.space.chunk_tokens // size
            keys = lookup.usable(tail.keys[:chunks], size, first * size)
            if not keys:
                return

            deadline_s = lookup.rate.load_deadline_s((first + len(keys)) * size)
            reply = mesh.lookup(
                tail.space,
                keys,
                deadline_s=deadline_s,
                part=tail.part,
                prefill_tokens_per_s=agent_rate,
                each=True,
                node=node,
                shards=shards,
            )

            if not times:  # only the first source determines whether the tail counts as local
                lookup.is_tail_local = reply.local > 0
            times.append((cache.window, reply.fetch_s))
            chunks = reply.chunks if cache.reach is None else len(keys)

        if times:
            costs_s = prefix_costs_s(times, chunks, size, first)
            lookup.tail_chunks = lookup.rate.chunks_to_load(costs_s, size, deadline_s, first * size)

    def _sources(self, lookup: PrefixLookup, tp_size: int | None) -> list[Source]:
        """The slices that a load needs, each once per node: workers with equal heads share a slice. Empty if some
        worker's heads cannot be taken from this tensor-parallel size."""
        sources: dict[Any, Source] = {}
        for cache_id in lookup.by_cache:
            cache = self._caches[cache_id]
            slices = self.head_slices(lookup, cache_id, tp_size)
            if not slices:
                return []
            node = self.nodes.get(cache.rank, "")
            sources |= {(heads.space.digest, heads.byte_range, node): (cache, heads, node) for heads in slices}
        return list(sources.values())

    def all_slices(self, lookup: PrefixLookup) -> list[tuple[WorkerCacheSpec, HeadSlice]]:
        """The chunks that the workers would load, at the hit's tensor-parallel size: one slice per namespace."""
        sources = self._sources(lookup, lookup.writer_tp_size)
        return list({heads.space.digest: (cache, heads) for cache, heads, _ in sources}.values())

    def head_slices(self, lookup: PrefixLookup, cache_id: CacheId, tp_size: int | None) -> tuple[HeadSlice, ...]:
        """The chunks and byte ranges that hold a worker's KV heads, as stored by an engine of size `tp_size`."""
        cache = self._caches[cache_id]
        space = lookup.by_cache[cache_id]
        shards = source_shards(cache, space, cache.shard[1] if tp_size is None else tp_size)
        return tuple(head_slice(theirs, self._chain(lookup, theirs), taken, filled) for theirs, taken, filled in shards)

    def _chain(self, lookup: PrefixLookup, space: Namespace) -> list[bytes]:
        """The chunk keys of a prompt in `space`, at most `CHAIN_CHUNKS_MAX`. They are cached in the lookup."""
        if space.digest not in lookup.chains:
            if lookup.segments is None:
                lookup.segments = segments_of(lookup.tokens, lookup.media, space)
                if len(lookup.tokens) // space.chunk_tokens > CHAIN_CHUNKS_MAX:
                    limits_reached.reached("prompt_chunks", CHAIN_CHUNKS_MAX, log)
            lookup.chains[space.digest] = self._keys.chain(space, lookup.segments)
            self.progress += 1
        return lookup.chains[space.digest]

    def _other_tp_sizes(self, mesh: Mesh, space: Namespace) -> list[int]:
        """The other tensor-parallel sizes of which the cluster has chunks of this model."""
        now = time.monotonic()
        common = common_fields(describe(space))
        until, sizes = self._tp_sizes.get(common, (now, set()))
        if now >= until:
            try:
                spaces = mesh.connector.model_spaces(space.model, space.revision)
                shards = [known.get("shard") for known in spaces if common_fields(known) == common]
                sizes = {shard[1] for shard in shards if isinstance(shard, list) and len(shard) == 2}
                self._sizes_outage.succeeded()
            finally:  # cache failures too, so that the query is not retried at once
                valid = {fields: entry for fields, entry in self._tp_sizes.items() if entry[0] > now}
                self._tp_sizes = valid | {common: (now + ENGINE_SHARDINGS_S, sizes)}
        return sorted(sizes - {space.shard[1]})


def _needed_tail(lookup: PrefixLookup, cache: WorkerCacheSpec, whole: HeadSlice) -> HeadSlice:
    """The short chunks that the hit of a lookup loads."""
    first = lookup.loadable_chunks * whole.space.chunk_tokens // lookup.tail_tokens
    needed = cache.window.needed_chunks(first + lookup.tail_chunks, lookup.tail_tokens)
    return tail_slice(lookup, cache, whole, lookup.loadable_chunks).piece(
        max(needed.start - first, 0), lookup.tail_chunks
    )


def _prefetched_chunks(mesh: Mesh, lookup: PrefixLookup, sources: Sequence[Source]) -> int:
    """How many chunks of each source to prefetch at most, so that the first shards do not take all of the memory."""
    local = [(cache, source) for cache, source, node in sources if node in ("", mesh.node)]
    position_bytes = sum(page_aligned(source.space.chunk_bytes) for cache, source in local if cache.reach is None)
    requests = min(max(lookup.rate.waiting_requests, 1), QUEUE_HEAD_REQUESTS)
    return max(int(PREFETCH_SHARE * mesh.arena_bytes / requests / max(position_bytes, 1)), 1)


def _prefetch(mesh: Mesh, lookup: PrefixLookup, space: Namespace, keys: Sequence[bytes]) -> None:
    """Start a prefetch. While it makes progress, it may take as long as the load that it is for."""
    deadline_s = max(lookup.rate.load_deadline_s(len(lookup.tokens)), PREFETCH_DEADLINE_DEFAULT_S)
    mesh.prefetch(space, keys, deadline_s=deadline_s, stall_s=PREFETCH_DEADLINE_DEFAULT_S)
