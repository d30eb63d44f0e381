"""Simulates what kvmesh's agents serve of a trace, in virtual time, if the engines have no cache of their own.

An engine prefills one prompt after the other. While a request's chunks are fetched, it continues with other prompts.
Decoding takes no time from prefill, and copies to the GPU are free. `comparison` has engines with caches and batches.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from math import ceil
from random import Random
from statistics import fmean
from typing import Any

from kvmesh.cost.price import prefill_work
from kvmesh.node.scoring.parameters import DEFAULT, RoutingParameters
from kvmesh.tools.replay.cluster import Policy, SimulatedMesh
from kvmesh.tools.replay.model import Job, Machine, OnRequest, TracedRequest
from kvmesh.tools.replay.overload import check_queue


@dataclass(slots=True)
class _SerialEngine:
    waiting: deque[Job] = field(default_factory=deque)
    is_computing: bool = False
    busy_s: float = 0.0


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
        self.mesh = SimulatedMesh(nodes, capacity_chunks, machine, policy, random, parameters)
        self._machine = machine
        self._events = self.mesh.events
        self._engines = {name: _SerialEngine() for name in self.mesh.nodes}

        self._by_tenant: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._blocks = 0.0
        self._first_tokens_s: list[float] = []
        self._ended_s = 0.0
        self._on_request: OnRequest = lambda: None

    def run(
        self,
        requests: Sequence[TracedRequest],
        speed: float = 1.0,
        *,
        keeps: Container[int] = frozenset(),
        on_request: OnRequest = lambda: None,
    ) -> None:
        """Simulate all requests, which must be sorted by arrival time.

        `speed`: the factor by which arrivals are sped up relative to the trace.
        `keeps`: the indexes of the requests that send a retention hint.
        """
        self._on_request = on_request
        for index, request in enumerate(requests):
            self._events.advance((request.timestamp - requests[0].timestamp) / 1000 / speed)
            self._arrive(Job.of(request, self._events.now, self._machine, keeps=index in keeps))

        self._events.run()

    def document(self) -> dict[str, Any]:
        """The results, as a JSON document."""
        mesh = self.mesh
        chunk_bytes = self._machine.chunk_bytes
        spilled = sum(node.spiller.spilled_chunks for node in mesh.nodes.values() if node.spiller)
        busy = [engine.busy_s for engine in self._engines.values()]

        return {
            "requests": mesh.arrived,
            "blocks": round(self._blocks),
            "hit_rate": (mesh.local_chunks + mesh.disk_chunks + mesh.fetched_chunks) / self._blocks,
            "local_hit_rate": mesh.local_chunks / self._blocks,
            "disk_hit_rate": mesh.disk_chunks / self._blocks,
            "disk_bytes_written": sum(node.disk.written for node in mesh.nodes.values()) * chunk_bytes,
            "bytes_moved": mesh.fetched_chunks * chunk_bytes,
            "bytes_spilled": spilled * chunk_bytes,
            "tenants": [
                {"name": name, "blocks": counts["blocks"], "hit_rate": counts["hits"] / counts["blocks"]}
                for name, counts in sorted(self._by_tenant.items())
            ],
            "ttft_s": distribution(self._first_tokens_s),
            "load": {"mean": fmean(busy) / self._ended_s, "busiest": max(busy) / self._ended_s},
        }

    def _arrive(self, job: Job) -> None:
        self.mesh.assign(job)
        self._blocks += job.request.blocks(self._machine.chunk_tokens)

        engine = self._engines[job.node]
        engine.waiting.append(job)
        if self._machine.stops_if_overloaded:
            check_queue(len(engine.waiting), self._events.now - engine.waiting[0].arrived_s)
        self._run_queue(engine)

    def _run_queue(self, engine: _SerialEngine) -> None:
        """Start the next queued job's prefill. A job that must first fetch chunks starts its fetch and is skipped."""
        while engine.waiting and not engine.is_computing:
            job = engine.waiting.popleft()
            if not job.has_leased:
                job.has_leased = True
                if self.mesh.load(job, 0, partial(self._loaded, engine, job)):
                    continue

            took_s = self._machine.prefill.seconds(job.cached_tokens, job.request.input_length)
            engine.is_computing = True
            engine.busy_s += took_s
            self._events.at(self._events.now + took_s, partial(self._prefilled, engine, job))

    def _loaded(self, engine: _SerialEngine, job: Job) -> None:
        engine.waiting.appendleft(job)
        self._run_queue(engine)

    def _prefilled(self, engine: _SerialEngine, job: Job) -> None:
        now = self._events.now
        self._first_tokens_s.append(now - job.arrived_s)
        self._ended_s = now
        if job.request.tenant is not None:
            self._by_tenant[job.request.tenant].update(blocks=len(job.keys), hits=job.have)

        self.mesh.prefilled(job)
        self._on_request()
        decode_s = job.request.output_length * self._machine.output_token_s
        self._events.at(now + decode_s, partial(self.mesh.finished, job))

        engine.is_computing = False
        self._run_queue(engine)


def distribution(times_s: Iterable[float]) -> dict[str, float]:
    """The mean and three percentiles."""
    ranked = sorted(times_s)
    percentiles = {f"p{share}": ranked[ceil(len(ranked) * share / 100) - 1] for share in (50, 90, 99)}
    return {"mean": fmean(ranked), **percentiles}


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
