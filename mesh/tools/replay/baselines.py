"""The routing policies of `kvmesh replay`: kvmesh's own, simple baselines, and those of three other routers.

All policies have the same information about each node: its queue, and the chunks of the prompt that it has or will soon
have.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvmesh.node.scoring.score import Cost
from kvmesh.tools.replay.cluster import Policy, SimulatedMesh
from kvmesh.tools.replay.model import Job

SGLANG_CACHE_THRESHOLD: Final = 0.3
SGLANG_BALANCE_REQUESTS: Final = 64
SGLANG_BALANCE_RATIO: Final = 1.5


def round_robin(mesh: SimulatedMesh, _job: Job, costs: Sequence[Cost]) -> Cost:
    """Pick the nodes in turn."""
    return costs[mesh.arrived % len(costs)]


def least_loaded(mesh: SimulatedMesh, _job: Job, costs: Sequence[Cost]) -> Cost:
    """The node with the shortest queue."""
    return _lowest(mesh, costs, lambda cost: cost.queue_s)


def longest_prefix(mesh: SimulatedMesh, _job: Job, costs: Sequence[Cost]) -> Cost:
    """The node that holds most of the prompt. Among equals, the one with the shortest queue."""
    return _lowest(mesh, costs, lambda cost: (-cost.held_chunks, cost.queue_s))


def dynamo(mesh: SimulatedMesh, job: Job, costs: Sequence[Cost]) -> Cost:
    """NVIDIA Dynamo's policy: pick the node with the lowest sum of blocks to prefill, queued blocks and active blocks.

    Source: the page "KV Cache Routing" in ai-dynamo/dynamo, "Cost Calculation", with the defaults: an overlap weight of
    1 and a temperature of 0.
    """
    tokens = job.request.input_length
    chunk_tokens = mesh.machine.chunk_tokens

    def blocks(cost: Cost) -> float:
        active = mesh.nodes[cost.node].account.gpu.used
        to_prefill = max(0, tokens - cost.held_chunks * chunk_tokens)
        waiting = cost.queue_s * mesh.machine.prefill_tokens_per_s
        return (to_prefill + waiting) / chunk_tokens + len(active) + sum(key not in active for key in job.keys)

    return _lowest(mesh, costs, blocks)


def sglang(mesh: SimulatedMesh, job: Job, costs: Sequence[Cost]) -> Cost:
    """SGLang's cache-aware policy. If the load is imbalanced, pick the node with the fewest open requests. Otherwise
    pick the one with the longest cached prefix, if that exceeds the threshold, or else the one with the fewest chunks.

    Source: sgl-router/src/policies/cache_aware.rs of sgl-project/sglang; the defaults are those of its
    page "SGLang Model Gateway".
    """
    nodes = mesh.nodes
    requests = [node.requests for node in nodes.values()]
    most = max(requests)
    fewest = min(requests)

    if most - fewest > SGLANG_BALANCE_REQUESTS and most > SGLANG_BALANCE_RATIO * fewest:
        return _lowest(mesh, costs, lambda cost: nodes[cost.node].requests)
    if max(cost.held_chunks for cost in costs) > SGLANG_CACHE_THRESHOLD * len(job.keys):
        return _lowest(mesh, costs, lambda cost: -cost.held_chunks)
    return _lowest(mesh, costs, lambda cost: len(nodes[cost.node].table.holdings))


def lmetric(mesh: SimulatedMesh, job: Job, costs: Sequence[Cost]) -> Cost:
    """Pick the node that minimizes (uncached + queued prefill tokens) * batch size (arXiv 2603.15202)."""
    machine = mesh.machine

    def product(cost: Cost) -> float:
        new = max(job.request.input_length - cost.held_chunks * machine.chunk_tokens, 1)
        return (new + cost.queue_s * machine.prefill_tokens_per_s) * (mesh.nodes[cost.node].requests + 1)

    return _lowest(mesh, costs, product)


def _among_all(choose: Callable[[SimulatedMesh, Job, Sequence[Cost]], Cost]) -> Policy:
    """Make a policy that calls `choose` with the job's cost on every node, in node order."""
    return lambda mesh, job: choose(mesh, job, mesh.weigh(job, mesh.nodes.values()).costs)


POLICIES: Final[dict[str, Policy]] = {
    "kvmesh": SimulatedMesh.route,
    "round-robin": _among_all(round_robin),
    "least-loaded": _among_all(least_loaded),
    "longest-prefix": _among_all(longest_prefix),
    "dynamo": _among_all(dynamo),
    "sglang": _among_all(sglang),
    "lmetric": _among_all(lmetric),
}


def _lowest(mesh: SimulatedMesh, costs: Sequence[Cost], value: Callable[[Cost], float | tuple[float, float]]) -> Cost:
    """The cost with the lowest value. Ties are broken at random."""
    values = [value(cost) for cost in costs]
    lowest = min(values)
    return mesh.random.choice([cost for cost, score in zip(costs, values, strict=True) if score == lowest])
