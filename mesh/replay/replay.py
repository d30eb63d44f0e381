"""Simulates a cluster with a trace of requests, in virtual time.

The store, the cluster index, the router's load accounting and the node selector are the production classes.

For each request, a policy selects a node, where the request waits for its turn. Then it leases the chunks that the node
holds. If a peer holds more, and fetching is faster than prefill, these are fetched while the engine continues with
other prompts. The engine prefills the rest, one prompt after the other. Then the node holds the whole prompt, if it
fits. As with vLLM, each request also leaves a tail behind, which takes memory until its TTL ends. Tails give no hits.
A `RecordedRequest` leaves the chunks of its response, too.

The readers of a node share its link. A fetch ends at the engine's deadline: the time that a prefill of its chunks would
take. Chunks that memory evicts may go to a disk, from which the node and its peers read them. For the selector, a
request is open until its last token, as in the router. Cache nodes receive spills (`spill`), and no requests.

Not simulated: engines that prefill several prompts at once, or are slower while they decode; copies between the node's
memory and the GPU; the delay of the cluster index. No I/O, no clock; the random source is an argument.
"""

from __future__ import annotations

import dataclasses
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import count, pairwise, takewhile
from math import ceil, inf
from random import Random
from statistics import fmean
from typing import Any, Final

from msgspec.structs import replace

from kvmesh.discovery import ClusterMap
from kvmesh.discovery.journal.departures import DepartureLog
from kvmesh.discovery.limits import NAMESPACE_ID_BYTES
from kvmesh.fetch.price import prefill_work, saved_s
from kvmesh.keys.descriptions import tag_of
from kvmesh.limits import ENGINE_DEADLINE_MIN_S, TAIL_TTL_S
from kvmesh.replay.link import SimulatedLink
from kvmesh.replay.model import Job, Machine, TracedRequest
from kvmesh.replay.node import Node
from kvmesh.replay.spill import SimulatedSpiller
from kvmesh.routing.account import SentRequest
from kvmesh.routing.holders import holders_of
from kvmesh.routing.loads import LOAD_FRESH_S
from kvmesh.routing.parameters import DEFAULT, RoutingParameters
from kvmesh.routing.prompt import ChunkedPrompt
from kvmesh.routing.prompt_router import Choice, Option, PromptRouter
from kvmesh.routing.score import Candidate, Cost
from kvmesh.routing.shortlist import Shortlist
from kvmesh.store.extents import page_aligned
from kvmesh.store.retention import Keep
from kvmesh.transport.limits import KEY_BYTES

KEEP_S: Final = 600.0
"""How long a retention hint keeps a prompt for its conversation's next turn. 98 % of next turns arrive within 20
minutes."""
TAIL_TOKENS: Final = 128
"""The mean length of a tail, with the connector's chunks of 256 tokens. A trace's chunks may be longer."""
BLOCK_TOKENS: Final = 16
"""vLLM's block size on a GPU. A tail has only whole blocks."""


def _key_of(trace_id: int) -> bytes:
    """A key whose first bytes look random, as those of a hash do. The factor is odd, so keys are unique."""
    return (trace_id * 0x9E3779B97F4A7C15 % (1 << 8 * KEY_BYTES)).to_bytes(KEY_BYTES, "little")


def _prompt_end(job: Job, machine: Machine) -> bytes:
    """The key of a prompt's last whole chunk. A trace may also name a partial one, which no later turn repeats."""
    whole = job.keys[: job.request.input_length // machine.chunk_tokens]
    return whole[-1] if whole else b""


Policy = Callable[["Replay", Job], Cost]
"""Selects a node, and returns the job's cost there."""


class Replay:
    """One simulation. Call `run` once, then `document`."""

    def __init__(
        self,
        nodes: int,
        capacity_chunks: int,
        machine: Machine,
        policy: Policy,
        random: Random,
        parameters: RoutingParameters = DEFAULT,
    ) -> None:
        self.machine = machine
        self.random = random
        self.now = 0.0
        self.arrived = 0
        self._policy = policy
        self._capacity_chunks = capacity_chunks

        entries = nodes * (capacity_chunks + machine.disk_chunks) + machine.cache_nodes * machine.cache_chunks
        self._map = ClusterMap(random=random, entries_max=entries, departures=DepartureLog(self._clock))
        self.nodes = self._new_nodes("n", nodes, capacity_chunks, machine)
        caches = self._new_nodes("c", machine.cache_nodes, machine.cache_chunks, replace(machine, disk_chunks=0))
        self._holders = self.nodes | caches
        if caches:
            for node in self.nodes.values():
                node.spiller = SimulatedSpiller(
                    node, caches, self._map, machine.link_bytes_per_s, self._clock, self._at
                )

        self._paths = dict.fromkeys(self._holders, machine.link_bytes_per_s)
        for node in self.nodes.values():
            node.load.paths = self._paths

        parameters = dataclasses.replace(parameters, disk_bytes_per_s=machine.disk_bytes_per_s)
        self._routes = PromptRouter(self._map, parameters, random)
        self._shortlist: Shortlist[Node] | None = None
        self._reported_at = -inf

        self._by_tenant: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self._blocks = 0.0
        self._local = 0
        self._fetched = 0
        self._from_disk = 0
        self._first_tokens_s: list[float] = []
        self._ended_s = 0.0

    def run(
        self,
        requests: Sequence[TracedRequest],
        speed: float = 1.0,
        *,
        keeps: Container[int] = frozenset(),
        on_request: Callable[[], None] = lambda: None,
    ) -> None:
        """Simulate all requests, which must be sorted by arrival time.

        `speed`: the factor by which arrivals are sped up relative to the trace.
        `keeps`: the indexes of the requests that send a retention hint.
        `on_request`: called at each arrival."""
        for index, request in enumerate(requests):
            at_s = (request.timestamp - requests[0].timestamp) / 1000 / speed
            while self._events and self._events[0][0] <= at_s:
                self._step()
            self.now = at_s
            self._arrive(request, index in keeps)
            on_request()

        while self._events:
            self._step()

    def document(self) -> dict[str, Any]:
        """The results, as a JSON document."""
        ranked = sorted(self._first_tokens_s)
        ttft_s = {f"p{share}": ranked[ceil(len(ranked) * share / 100) - 1] for share in (50, 90, 99)}
        spilled = sum(node.spiller.spilled_chunks for node in self.nodes.values() if node.spiller)
        busy = [node.busy_s for node in self.nodes.values()]

        return {
            "requests": self.arrived,
            "blocks": round(self._blocks),
            "hit_rate": (self._local + self._from_disk + self._fetched) / self._blocks,
            "local_hit_rate": self._local / self._blocks,
            "disk_hit_rate": self._from_disk / self._blocks,
            "disk_bytes_written": sum(node.disk.written for node in self.nodes.values()) * self.machine.chunk_bytes,
            "bytes_moved": self._fetched * self.machine.chunk_bytes,
            "bytes_spilled": spilled * self.machine.chunk_bytes,
            "tenants": [
                {"name": name, "blocks": counts["blocks"], "hit_rate": counts["hits"] / counts["blocks"]}
                for name, counts in sorted(self._by_tenant.items())
            ],
            "ttft_s": {"mean": fmean(ranked), **ttft_s},
            "load": {"mean": fmean(busy) / self._ended_s, "busiest": max(busy) / self._ended_s},
        }

    # --- for policies ------------------------------------------------------------------------------------------------
    def weigh(self, job: Job, nodes: Iterable[Node]) -> Choice:
        """The job's cost on each of `nodes`, and kvmesh's choice among them."""
        options = [Option(node.engine, node.load, node.account, job.sent.prompt) for node in nodes]
        return self._routes.weigh(options, self.now)

    def route(self, job: Job) -> Cost:
        """Pick a node as `kvmesh router` does. In a large cluster, only a shortlist of nodes is compared, and it is
        rebuilt at each load report."""
        parameters = self._routes.parameters
        if len(self.nodes) <= parameters.compared_engines_max:
            return self.weigh(job, self.nodes.values()).best

        def backlog_tokens(node: Node) -> float:
            queue_tokens = node.account.wait_s(self.now) * self.machine.prefill_tokens_per_s
            return queue_tokens + node.requests * parameters.decode_tokens

        if self._shortlist is None or self.now - self._reported_at >= LOAD_FRESH_S:
            self._reported_at = self.now
            self._shortlist = Shortlist(
                self.nodes.values(), lambda node: node.name, backlog_tokens, parameters, self.random
            )

        shortlisted = self._shortlist.for_prompt(job.keys, holders_of(self._map, job.keys))
        best = self.weigh(job, dict.fromkeys(shortlisted)).best
        self._shortlist.taken(self.nodes[best.node])
        return best

    # --- the events of a request -----------------------------------------------------------------------------------
    def _arrive(self, request: TracedRequest, keeps: bool) -> None:
        machine = self.machine
        keys = [_key_of(id_) for id_ in request.hash_ids]
        prompt = ChunkedPrompt(keys, request.input_length, machine.chunk_tokens, machine.chunk_bytes)
        job = Job(request, self.now, keys, SentRequest(prompt, 0.0, is_stream=True), keeps=keeps)
        if request.tenant:
            job.space_id = tag_of(request.tenant).encode().ljust(NAMESPACE_ID_BYTES, b"\0")

        cost = self._policy(self, job)
        self.arrived += 1
        self._blocks += request.blocks(machine.chunk_tokens)

        node = self.nodes[cost.node]
        job.sent.prefill_s = cost.prefill_s
        # The simulated engines have no cache for the chunks beyond the node's capacity.
        job.sent.prompt = prompt._replace(keys=keys[: self._capacity_chunks])
        node.account.add(job.sent, self.now)
        node.store.touch(keys)  # the engine's lookup
        node.waiting.append(job)
        self._run_queue(node)

    def _run_queue(self, node: Node) -> None:
        """Start the next queued job's prefill. A job that must first fetch chunks starts its fetch and is skipped."""
        while node.waiting and not node.is_computing:
            job = node.waiting.popleft()
            if not job.has_leased:
                job.has_leased = True
                node.store.add_owner(job)
                node.store.retention.used(job.keys)
                job.have = len(node.store.lease_all(job, job.keys[: node.store.prefix_length(job.keys)], self.now))
                self._local += job.have
                node.store.order.chains.note_prompt_end(_prompt_end(job, self.machine))
                node.disk.asked(job.keys, self._map)
                if self._fetch(node, job):
                    continue

            took_s = self._remaining_s(job, job.have)
            node.is_computing = True
            node.busy_s += took_s
            self._at(self.now + took_s, partial(self._prefilled, node, job))

    def _fetch(self, node: Node, job: Job) -> bool:
        """Read chunks from the node's disk and from a peer, as the router's cost model plans. Returns whether any read
        or fetch was started."""
        machine = self.machine
        selector = self._routes.selector
        runs = self._map.runs(job.keys, exclude=(node.name,))
        local = sum(1 for _ in takewhile(lambda key: key in node.disk or node.store.get(key), job.keys[job.have :]))
        candidate = Candidate(
            node.name, 0, machine.prefill_tokens_per_s, self._paths, slowdown=machine.prefill_slowdown
        )
        plan = selector.plan(job.sent.prompt, candidate, job.have, job.have + local, selector.sources(runs))

        local_end = job.have + plan.read_chunks
        read_until_s = self.now
        if plan.read_chunks:
            read_until_s = node.disk.read_until_s = max(self.now, node.disk.read_until_s) + plan.read_s
            self._from_disk += plan.read_chunks

        def on_end(chunks: int) -> None:
            self._fetched += chunks
            self._at(max(self.now, read_until_s), partial(self._fetch_done, node, job, local_end + chunks))

        if plan.fetch_chunks:
            end = local_end + plan.fetch_chunks
            enough = [run for run in runs if run.run_chunks >= job.have + plan.fetch_chunks]
            # For each holder, how many of the chunks it would have to read from its disk.
            on_disk = {run.node: max(end - run.run_chunks + run.disk_chunks, 0) for run in enough}
            source = min(on_disk, key=lambda name: (on_disk[name], self._holders[name].link.expected_s(plan.fetch_s)))
            if self._send(self._holders[source], range(local_end, end), plan.fetch_s, on_end):
                if machine.evicts_duplicates:
                    self._mark_read_by_peer(on_disk, job.keys[local_end:end])
                return True

        if plan.read_chunks:
            on_end(0)
        return plan.read_chunks > 0

    def _mark_read_by_peer(self, holders: Iterable[str], keys: Sequence[bytes]) -> None:
        """Mark the chunks on all holders, not only on the source: a real fetch takes a share from each of them."""
        for name in holders:
            store = self._holders[name].store
            for key in filter(store.get, keys):
                store.order.duplicates.read_by_peer(key)

    def _send(self, source: Node, chunks: range, alone_s: float, on_end: Callable[[int], None]) -> bool:
        """Start a transfer from `source` and return True, unless its link is so busy that prefill is faster. `on_end`
        is called with the number of chunks that arrived by the deadline."""
        machine = self.machine
        prefill_s = machine.prefill.seconds(chunks.start * machine.chunk_tokens, chunks.stop * machine.chunk_tokens)
        expected_s = source.link.expected_s(alone_s)
        if expected_s > alone_s and saved_s(prefill_s, expected_s, waiting_requests=0) < 0:
            return False

        deadline = self.now + max(prefill_s, ENGINE_DEADLINE_MIN_S)
        source.link.send(alone_s, deadline, lambda cut_s: on_end(len(chunks) - ceil(len(chunks) * cut_s / alone_s)))
        return True

    def _fetch_done(self, node: Node, job: Job, chunks: int) -> None:
        self._store(node, job, chunks)
        job.have = chunks
        node.waiting.appendleft(job)
        self._run_queue(node)

    def _prefilled(self, node: Node, job: Job) -> None:
        self._first_tokens_s.append(self.now - job.arrived_s)
        self._ended_s = job.sent.begun_at = self.now
        if job.request.tenant is not None:
            self._by_tenant[job.request.tenant].update(blocks=len(job.keys), hits=job.have)

        evicted = sum(1 for _ in takewhile(self._map.departure, job.keys[job.have :]))
        node.pressure.add(len(job.keys) - job.have, evicted, self.now)
        node.load.evicted_share = node.pressure.evicted_share(self.now)

        self._store(node, job, len(job.keys))
        node.store.drop_owner(job)
        self._at(self.now + job.request.output_length * self.machine.output_token_s, partial(self._done, node, job))
        node.is_computing = False
        self._run_queue(node)

    def _done(self, node: Node, job: Job) -> None:
        node.store.retention.sweep(self.now)
        self._store_response(node, job)
        self._store_tail(node, job)
        if job.keeps:
            node.store.retention.keep(job.keys, Keep(self.now + KEEP_S, until_used=True))
            for key in job.keys:
                if node.store.get(key) is not None:
                    node.disk.write(key)
        node.account.end(job.sent, self.now)

    # --- helpers ---------------------------------------------------------------------------------------------------
    def _new_nodes(self, prefix: str, count: int, chunks: int, machine: Machine) -> dict[str, Node]:
        size_bytes = chunks * page_aligned(machine.chunk_bytes)
        return {
            name: Node(name, size_bytes, self._map, machine, self._clock, SimulatedLink(self._clock, self._at))
            for name in (f"{prefix}{number}" for number in range(1, count + 1))
        }

    def _remaining_s(self, job: Job, have: int) -> float:
        """The time to prefill the rest of a prompt. The last token is always computed."""
        end = job.request.input_length
        return self.machine.prefill.seconds(min(have * self.machine.chunk_tokens, end - 1), end)

    def _store(self, node: Node, job: Job, upto: int) -> None:
        """Store the chunks from `job.have` up to `upto`, as far as there is room."""
        store = node.store
        size_bytes = self.machine.chunk_bytes
        for parent, key in pairwise((b"", *job.keys[:upto])[job.have :]):
            if store.reserve(job, key, job.space_id, size_bytes, parent=parent) >= 0:
                store.commit(job, key, 0)
        store.touch(job.keys[:upto])

    def _store_response(self, node: Node, job: Job) -> None:
        response_ids = job.request.stored_ids()[len(job.keys) :]
        if not response_ids or (job.keys and node.store.get(job.keys[-1]) is None):
            return

        job.have = len(job.keys)
        job.keys = [*job.keys, *map(_key_of, response_ids)]
        node.store.add_owner(job)
        self._store(node, job, len(job.keys))
        node.store.drop_owner(job)

    def _store_tail(self, node: Node, job: Job) -> None:
        store = node.store
        machine = self.machine
        parent = job.keys[-1] if job.keys else b""
        rest_tokens = (job.request.input_length + job.request.output_length) % machine.chunk_tokens
        if rest_tokens < BLOCK_TOKENS or store.get(parent) is None:
            return

        key = _key_of(-1 - next(self._numbers))
        size_bytes = ceil(machine.chunk_bytes * min(TAIL_TOKENS / machine.chunk_tokens, 1 / 2))
        store.add_owner(job)
        if store.reserve(job, key, job.space_id, size_bytes, parent=parent, expires_s=self.now + TAIL_TTL_S) >= 0:
            store.commit(job, key, 0)
            store.touch([key])
        store.drop_owner(job)

    def _clock(self) -> float:
        return self.now

    def _at(self, when_s: float, call: Callable[[], None]) -> None:
        heappush(self._events, (when_s, next(self._numbers), call))

    def _step(self) -> None:
        self.now, _, call = heappop(self._events)
        call()


def unbounded(requests: Iterable[TracedRequest], chunk_tokens: int, slowdown: float = 0.0) -> tuple[float, float]:
    """The hit rate and the remaining `prefill_work` of an ideal cache: one infinite cache that stores each prompt as
    soon as it arrives. This hit rate is an upper bound for any cluster."""
    seen: set[int] = set()
    hits = 0
    blocks = 0.0
    work = 0.0

    for request in requests:
        cached = sum(1 for _ in takewhile(seen.__contains__, request.hash_ids))
        hits += cached
        blocks += request.blocks(chunk_tokens)
        work += prefill_work(min(cached * chunk_tokens, request.input_length - 1), request.input_length, slowdown)
        seen.update(request.stored_ids())
    return hits / blocks, work
