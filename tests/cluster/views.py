"""Helpers that query an agent's member list and cluster index over its unix socket, and that store and fetch
reproducible random KV chunks."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

import torch

import kvmesh
from tests.support.cluster import Process
from tests.support.waiting import wait_until

SPACE = kvmesh.Namespace(model="m", revision="r", dtype="float32", layers=2, kv_heads=2, head_dim=16, chunk_tokens=16)
_FAILED = re.compile(r"(\S+) at \S+ is unreachable: its chunks leave the index")


def nodes(process: Process) -> dict[str, dict[str, Any]]:
    """The member list of `process`, by node name."""
    with kvmesh.connect(process.socket) as mesh:
        return {node["name"]: node for node in mesh.nodes()["nodes"]}


def states(process: Process) -> dict[str, str]:
    """Each node's membership state (such as "alive") in the member list of `process`, by node name."""
    return {name: node["state"] for name, node in nodes(process).items()}


def wait_states(processes: Iterable[Process], wanted: dict[str, str], timeout_s: float) -> None:
    """Wait until each process lists exactly the nodes in `wanted`, which maps node names to membership states."""
    for process in processes:
        wait_until(lambda process=process: states(process) == wanted, timeout_s, f"{process.name} sees {wanted}")


def wait_alive(processes: Sequence[Process], timeout_s: float = 20) -> None:
    """Wait until all of `processes` see each other alive."""
    wait_states(processes, {process.name: "alive" for process in processes}, timeout_s)


def held(process: Process) -> dict[str, tuple[Any, ...]]:
    """Summarize each node's cached chunks as the cluster index of `process` records them: (journal epoch, journal
    sequence number, checksum of the chunk set, bytes). Empty while the index is incomplete."""
    with kvmesh.connect(process.socket) as mesh:
        document = mesh.map()
    if not document["complete"]:
        return {}
    return {
        node["name"]: (node["epoch"], node["seq"], node["fingerprint"], node["bytes"]) for node in document["nodes"]
    }


def holders(process: Process, chain: list[bytes]) -> dict[str, int]:
    """How many leading chunks of `chain` (a prompt's chunk keys) each node caches, according to the cluster index of
    `process`."""
    with kvmesh.connect(process.socket) as mesh:
        return {holder["node"]: holder["run_chunks"] for holder in mesh.locate(chain)["holders"]}


def chunks(seed: int, count: int) -> tuple[list[bytes], list[torch.Tensor]]:
    """The chunk keys and random KV tensors of a prompt of `count` chunks. Both are determined by `seed`."""
    chain = SPACE.chain(list(range(seed * 100_000, seed * 100_000 + count * SPACE.chunk_tokens)))
    generator = torch.Generator().manual_seed(seed)
    shape = next(iter(SPACE.tensors.values())).shape
    return chain, [torch.randn(shape, generator=generator) for _ in chain]


def put(process: Process, seed: int, count: int) -> list[bytes]:
    """Store the `count` KV chunks generated from `seed` on the agent `process`, and return their keys."""
    chain, tensors = chunks(seed, count)
    with kvmesh.connect(process.socket) as mesh:
        assert mesh.put(SPACE, dict(zip(chain, tensors, strict=True))).stored == count
    return chain


def get(process: Process, seed: int, count: int, deadline_s: float) -> int:
    """Fetch the `count` KV chunks generated from `seed` through the agent `process`, and verify their tensors. Return
    the number of chunks that arrived within `deadline_s`."""
    chain, tensors = chunks(seed, count)
    with kvmesh.connect(process.socket) as mesh, mesh.get(SPACE, chain, deadline_s=deadline_s) as hit:
        found = list(hit)
        assert all(torch.equal(got, want) for got, want in zip(found, tensors, strict=False))
        count = hit.count
        del found
    return count


def declared_failed(process: Process) -> set[str]:
    """The nodes that `process` has ever logged as unreachable, even if they have recovered."""
    return set(_FAILED.findall(process.log))
