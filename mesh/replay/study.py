"""All simulations of one ``kvmesh replay``: one trace on one kind of node, with several cache sizes. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from random import Random
from typing import Any

from msgspec.structs import replace

from kvmesh.replay.baselines import POLICIES
from kvmesh.replay.comparison import Comparison, summary
from kvmesh.replay.conclusion import GPU_CACHES, KVMESH, OFFLOADING, conclude
from kvmesh.replay.hints import hints
from kvmesh.replay.model import Gpus, Machine, TracedRequest
from kvmesh.replay.replay import Replay, unbounded


class Study:
    """`machine` has no cache sizes, and no GPUs. `on_request` is called for each request of each simulation.

    `load`: scale the request rate to this prefill utilization at the ideal hit rate. None keeps the trace's rate.
    """

    def __init__(
        self,
        requests: Sequence[TracedRequest],
        nodes: int,
        machine: Machine,
        gpus: Gpus,
        *,
        policy: str,
        load: float | None,
        seed: int,
        on_request: Callable[[], None],
    ) -> None:
        self._requests = requests
        self._nodes = nodes
        self._machine = machine
        self._gpus = gpus
        self._policy = policy
        self._seed = seed
        self._on_request = on_request

        self._ideal_hit_rate, work = unbounded(requests, machine.chunk_tokens, machine.prefill_slowdown)
        self._span_s = (requests[-1].timestamp - requests[0].timestamp) / 1000
        self._speed = 1.0
        if load is not None and self._span_s:
            self._speed = self._span_s * load * nodes * machine.prefill_tokens_per_s / work

        self._comparison = Comparison(requests, nodes, machine.chunk_tokens, self._speed, on_request)
        self._gpu_caches = summary(self._comparison.with_gpu_caches(replace(machine, gpus=gpus)), gpus.count)

    @staticmethod
    def simulations(sizes: int) -> int:
        """How often the trace is simulated for so many calls of `run`."""
        return 1 + 3 * sizes

    def run(self, memory_chunks: int, disk_chunks: int, cache_chunks: int, keep: float) -> dict[str, Any]:
        """The JSON document for these sizes of a node's memory, its disk, and a cache node's memory.

        `keep`: the share of the requests with a later turn that send a retention hint.
        """
        machine = replace(self._machine, disk_chunks=disk_chunks, cache_chunks=cache_chunks)
        random = Random(self._seed)  # noqa: S311 - it breaks ties, and draws hints
        keeps = hints(self._requests, machine.chunk_tokens, keep, random) if keep else ()

        return {
            "policy": self._policy,
            "nodes": self._nodes,
            "capacity_bytes": memory_chunks * machine.chunk_bytes,
            "disk_bytes": disk_chunks * machine.chunk_bytes,
            "cache_nodes": machine.cache_nodes,
            "cache_node_bytes": cache_chunks * machine.chunk_bytes if machine.cache_nodes else 0,
            "trace": {"duration_s": self._span_s, "chunk_tokens": machine.chunk_tokens},
            "speed": self._speed,
            "keep_hints": len(keeps),
            **self._agents_alone(machine, memory_chunks, random, keeps),
            "unbounded_hit_rate": self._ideal_hit_rate,
            "comparison": self._compared(replace(machine, gpus=self._gpus), memory_chunks, random, keeps),
        }

    def _agents_alone(
        self, machine: Machine, memory_chunks: int, random: Random, keeps: Container[int]
    ) -> dict[str, Any]:
        replay = Replay(self._nodes, memory_chunks, machine, POLICIES[self._policy], random)
        replay.run(self._requests, self._speed, keeps=keeps, on_request=self._on_request)
        return replay.document()

    def _compared(self, machine: Machine, memory_chunks: int, random: Random, keeps: Container[int]) -> dict[str, Any]:
        gpus = self._gpus
        policy = POLICIES[self._policy]
        offloading = summary(self._comparison.with_offloading(machine, memory_chunks), gpus.count)
        kvmesh = summary(self._comparison.with_kvmesh(machine, memory_chunks, policy, random, keeps), gpus.count)

        rows = {GPU_CACHES: self._gpu_caches, OFFLOADING: offloading, KVMESH: kvmesh}
        conclusion = conclude(self._gpu_caches, offloading, kvmesh)
        return {
            "gpus": gpus.count,
            "gpu_cache_bytes": gpus.cache_tokens * machine.chunk_bytes // machine.chunk_tokens,
            "rows": [{"name": name, **row} for name, row in rows.items()],
            "has_gain": conclusion.has_gain,
            "conclusion": conclusion.text,
        }
