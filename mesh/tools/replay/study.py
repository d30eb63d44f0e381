"""All simulations of one ``kvmesh replay``: one trace on one kind of node, with several cache sizes.

They are independent of each other, so their results do not depend on the order in which they run. No I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from functools import partial
from itertools import batched
from random import Random
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from kvmesh.tools.replay.baselines import POLICIES
from kvmesh.tools.replay.comparison import Comparison, summary
from kvmesh.tools.replay.conclusion import GPU_CACHES, KVMESH, OFFLOADING, conclude
from kvmesh.tools.replay.hints import hints
from kvmesh.tools.replay.model import Gpus, Machine, OnRequest, TracedRequest
from kvmesh.tools.replay.overload import OverloadedError, falls_behind
from kvmesh.tools.replay.replay import Replay, unbounded
from kvmesh.tools.replay.workers import Result, Simulation

MESH_COST: Final = 10
"""A simulation with kvmesh takes about so many times as long as one with sticky sessions."""
STOPPED: Final = {"hit_rate": None, "prefill_gpu_hours": None, "ttft_s": None, "is_overloaded": True}
STOPPED_ALONE: Final = {"hit_rate": None, "ttft_s": None, "load": None}
"""The results of simulations that were stopped: in the comparison, and of the agents alone."""


class Sizes(NamedTuple):
    """The sizes of a node's memory, its disk, and a cache node's memory."""

    memory_chunks: int
    disk_chunks: int
    cache_chunks: int


class Study:
    """Run the `simulations`, and pass their results to `documents`. `machine` has no cache sizes, and no GPUs.

    `load`: scale the request rate to this prefill utilization at the ideal hit rate. None keeps the trace's rate.
    `keep`: the share of the requests with a later turn that send a retention hint.
    """

    def __init__(
        self,
        requests: Sequence[TracedRequest],
        nodes: int,
        machine: Machine,
        gpus: Gpus,
        sizes: Sequence[Sizes],
        *,
        policy: str,
        load: float | None,
        keep: float,
        seed: int,
    ) -> None:
        self._requests = requests
        self._nodes = nodes
        self._machine = replace(machine, stops_if_overloaded=True)
        self._gpus = gpus
        self._policy = policy
        self._sizes = sizes

        self._random = Random(seed)  # noqa: S311 - it draws hints, and a copy breaks the ties of each simulation
        self._keeps = hints(requests, machine.chunk_tokens, keep, self._random) if keep else set()

        self._ideal_hit_rate, work = unbounded(requests, machine.chunk_tokens, machine.prefill_slowdown)
        self._span_s = (requests[-1].timestamp - requests[0].timestamp) / 1000
        self._speed = 1.0
        if load is not None and self._span_s:
            self._speed = self._span_s * load * nodes * machine.prefill_tokens_per_s / work

        duration_s = self._span_s / self._speed
        ideal_prefill_s = work / nodes / machine.prefill_tokens_per_s
        self._ideal_load = ideal_prefill_s / duration_s if duration_s else None
        self._falls_behind = falls_behind(ideal_prefill_s, duration_s)

        self._comparison = Comparison(requests, nodes, machine.chunk_tokens, self._speed)

    def simulations(self) -> list[Simulation]:
        """One with the GPUs' caches alone, and three for each size."""
        simulations = [_simulation(self._with_gpu_caches, 1, STOPPED)]
        for sizes in self._sizes:
            machine = replace(self._machine, disk_chunks=sizes.disk_chunks, cache_chunks=sizes.cache_chunks)
            with_gpus = replace(machine, gpus=self._gpus)
            simulations += [
                _simulation(partial(self._agents_alone, machine, sizes.memory_chunks), MESH_COST, STOPPED_ALONE),
                _simulation(partial(self._with_offloading, with_gpus, sizes.memory_chunks), 1, STOPPED),
                _simulation(partial(self._with_kvmesh, with_gpus, sizes.memory_chunks), MESH_COST, STOPPED),
            ]
        return simulations

    def documents(self, results: Sequence[Result]) -> list[dict[str, Any]]:
        """The JSON document for each size."""
        gpu_caches, *others = results
        return [
            self._document(sizes, agents_alone, self._compared(gpu_caches, offloading, kvmesh))
            for sizes, (agents_alone, offloading, kvmesh) in zip(self._sizes, batched(others, 3), strict=True)
        ]

    def _with_gpu_caches(self, on_request: OnRequest) -> Result:
        outcomes = self._comparison.with_gpu_caches(replace(self._machine, gpus=self._gpus), on_request)
        return summary(outcomes, self._gpus.count)

    def _agents_alone(self, machine: Machine, memory_chunks: int, on_request: OnRequest) -> Result:
        replay = Replay(self._nodes, memory_chunks, machine, POLICIES[self._policy], copy(self._random))
        replay.run(self._requests, self._speed, keeps=self._keeps, on_request=on_request)
        return replay.document()

    def _with_offloading(self, machine: Machine, memory_chunks: int, on_request: OnRequest) -> Result:
        return summary(self._comparison.with_offloading(machine, memory_chunks, on_request), self._gpus.count)

    def _with_kvmesh(self, machine: Machine, memory_chunks: int, on_request: OnRequest) -> Result:
        policy = POLICIES[self._policy]
        random = copy(self._random)
        outcomes = self._comparison.with_kvmesh(machine, memory_chunks, policy, random, self._keeps, on_request)
        return summary(outcomes, self._gpus.count)

    def _document(self, sizes: Sizes, agents_alone: Result, comparison: Result) -> dict[str, Any]:
        machine = self._machine
        return {
            "policy": self._policy,
            "nodes": self._nodes,
            "capacity_bytes": sizes.memory_chunks * machine.chunk_bytes,
            "disk_bytes": sizes.disk_chunks * machine.chunk_bytes,
            "cache_nodes": machine.cache_nodes,
            "cache_node_bytes": sizes.cache_chunks * machine.chunk_bytes if machine.cache_nodes else 0,
            "trace": {"duration_s": self._span_s, "chunk_tokens": machine.chunk_tokens},
            "speed": self._speed,
            "keep_hints": len(self._keeps),
            "requests": len(self._requests),
            **agents_alone,
            "unbounded_hit_rate": self._ideal_hit_rate,
            "unbounded_load": self._ideal_load,
            "comparison": comparison,
        }

    def _compared(self, gpu_caches: Result, offloading: Result, kvmesh: Result) -> Result:
        rows = {GPU_CACHES: gpu_caches, OFFLOADING: offloading, KVMESH: kvmesh}
        if self._falls_behind:
            rows = {name: row | {"is_overloaded": True} for name, row in rows.items()}

        conclusion = conclude(rows[GPU_CACHES], rows[OFFLOADING], rows[KVMESH], self._ideal_load)
        return {
            "gpus": self._gpus.count,
            "gpu_cache_bytes": self._gpus.cache_tokens * self._machine.chunk_bytes // self._machine.chunk_tokens,
            "rows": [{"name": name, **row} for name, row in rows.items()],
            "has_gain": conclusion.has_gain,
            "conclusion": conclusion.text,
        }


def _simulation(run: Callable[[OnRequest], Result], cost: int, stopped: Result) -> Simulation:
    """`stopped`: its result if it is overloaded before its end."""

    def run_until_overloaded(on_request: OnRequest) -> Result:
        try:
            return run(on_request)
        except OverloadedError:
            return stopped

    return Simulation(run_until_overloaded, cost)
