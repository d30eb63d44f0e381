"""Concurrent transfers: one node fetching from two source nodes, and 32 simultaneous fetches from one source node.

All processes run on one machine, so the results show how bandwidth is shared, not the speed of a real network.
"""

from __future__ import annotations

import statistics
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack

import kvmesh
from benchmarks.support.agents import ZMQ_ONLY, agents, chunks, space, wait_until_known
from benchmarks.support.figures import Figure, Prepared, rated, samples
from benchmarks.support.throttled_link import throttled
from tests.support.ports import free_port

MIB = 1 << 20
LINK_BYTES_PER_S = 200e6
"""The simulated link bandwidth. It is far below loopback's throughput, so that the throttled link is the bottleneck."""
LINK_TOTAL = 64 * MIB
NODES = 4
GETS_PER_NODE = 8
READERS_TOTAL = 1024 * MIB
RATIO_GOAL = 0.9
FAIRNESS_GOAL = 0.7


def two_holders(
    rounds: int, total: int = LINK_TOTAL, link_bytes_per_s: float = LINK_BYTES_PER_S, chunk_bytes: int = MIB
) -> list[Figure]:
    """Fetch throughput from two source nodes with half the bandwidth each, compared with one at full bandwidth.

    The two cases use different chunks, so that each read has only its intended sources.
    """
    namespace = space(chunk_bytes)
    count = total // chunk_bytes
    rates = {"half-1": link_bytes_per_s / 2, "half-2": link_bytes_per_s / 2, "whole": link_bytes_per_s}
    with ExitStack() as stack:
        listen_ports = {name: free_port() for name in rates}
        ports = {
            name: (listen_ports[name], stack.enter_context(throttled(listen_ports[name], rates[name])))
            for name in rates
        }
        names = [*rates, "reader"]
        running = agents(names, memory=_memory(2 * total), transports=ZMQ_ONLY, mesh_ports=ports)
        *holders, reader = stack.enter_context(running)

        split, unsplit = (chunks(namespace, count, first) for first in (0, 10_000_000))
        for holder, values in zip(holders, (split, split, unsplit), strict=True):
            assert holder.mesh.put(namespace, values, pin=True).stored == count
        wait_until_known(reader.mesh, list(split), holders=2)
        wait_until_known(reader.mesh, list(unsplit))

        mbps = link_bytes_per_s / 1e6
        return [
            rated(
                f"one reader, two source nodes with {mbps / 2:g} MB/s each, {total // MIB} MiB",
                _fetch(reader.mesh, namespace, list(split)),
                f"one source node with the whole link of {mbps:g} MB/s",
                _fetch(reader.mesh, namespace, list(unsplit)),
                bytes_moved=total,
                goal_ratio=RATIO_GOAL,
                rounds=rounds,
            )
        ]


def readers(
    rounds: int, total: int = READERS_TOTAL, nodes: int = NODES, gets: int = GETS_PER_NODE, chunk_bytes: int = MIB
) -> list[Figure]:
    """Fairness when `nodes` nodes each run `gets` concurrent fetches from one source node.

    Every fetch reads different chunks. This compares the throughput of each round's slowest and fastest fetch, both
    timed from their common start.
    """
    namespace = space(chunk_bytes)
    chunks_per_get = total // (nodes * gets * chunk_bytes)
    names = ["holder", *(f"reader-{number}" for number in range(nodes))]
    with agents(names, memory=_memory(2 * total), transports=ZMQ_ONLY) as (holder, *reading):
        # Give each reading node different chunks. Otherwise readers could fetch from each other, bypassing the source.
        values = chunks(namespace, chunks_per_get * nodes * gets)
        keys = list(values)
        assert holder.mesh.put(namespace, values, pin=True).stored == len(keys)
        for agent in reading:
            wait_until_known(agent.mesh, keys)

        # `Mesh.get` accepts keys from the middle of a prompt, so each fetch takes a slice of one prompt's chunk keys.
        parts = [keys[first_key : first_key + chunks_per_get] for first_key in range(0, len(keys), chunks_per_get)]
        concurrent = ConcurrentGets(
            namespace, [(agent.mesh, part) for agent, part in zip(reading * gets, parts, strict=True)]
        )
        durations: list[list[float]] = []

        def forget() -> None:
            for agent in reading:
                agent.mesh.delete(keys)
            concurrent.start_threads()

        def together() -> None:
            durations.append(concurrent.read())

        samples(Prepared(together, forget), rounds=rounds)

    size = len(keys) * chunk_bytes
    where = f"{nodes} nodes, {gets} gets each" if nodes > 1 else "all on one peer"
    name = f"{nodes * gets} readers of one node ({where}), {size // MIB} MiB"
    slowest, fastest = (
        statistics.median(size / nodes / gets / pick(row) for row in durations[1:]) for pick in (max, min)
    )
    return [
        Figure(f"{name}: the slowest", slowest / 1e9, "GB/s", "the fastest", fastest / 1e9, goal_ratio=FAIRNESS_GOAL)
    ]


def readers_together(rounds: int) -> list[Figure]:
    """Fairness of 32 concurrent fetches by a single node, as for an engine with many requests."""
    return readers(rounds, nodes=1, gets=NODES * GETS_PER_NODE)


class ConcurrentGets:
    """Runs several `Mesh.get` calls concurrently, each in its own thread, released together by a barrier."""

    def __init__(self, namespace: kvmesh.Namespace, gets: Sequence[tuple[kvmesh.Mesh, list[bytes]]]) -> None:
        self._namespace = namespace
        self._gets = gets

    def start_threads(self) -> None:
        """Start one thread per fetch, as untimed setup. The threads wait at a barrier until `read` is called."""
        self._start = threading.Barrier(len(self._gets) + 1)
        self._took: list[float] = []
        self._incomplete: list[str] = []
        self._threads = [threading.Thread(target=self._read, args=get, daemon=True) for get in self._gets]
        for thread in self._threads:
            thread.start()

    def read(self) -> list[float]:
        """Release all fetch threads at once, and wait for them to finish. Returns each fetch's duration in seconds."""
        self._start.wait()
        for thread in self._threads:
            thread.join()
        assert len(self._took) == len(self._gets), (
            f"{len(self._gets) - len(self._took)} gets fell short: {self._incomplete}"
        )
        return self._took

    def _read(self, mesh: kvmesh.Mesh, chain: list[bytes]) -> None:
        self._start.wait()
        began = time.perf_counter()
        with mesh.get(self._namespace, chain, deadline_s=60) as hit:
            if hit.fetched == len(chain):
                self._took.append(time.perf_counter() - began)
            else:
                self._incomplete.append(f"{hit.fetched} of {len(chain)} ({hit.count} there): {hit.reason}")


def _fetch(mesh: kvmesh.Mesh, namespace: kvmesh.Namespace, chain: list[bytes]) -> Prepared:
    """A timed action that fetches the chunk keys in `chain` from peers, after an untimed deletion of local copies."""

    def get() -> None:
        with mesh.get(namespace, chain, deadline_s=60) as hit:
            assert hit.fetched == len(chain), f"{hit.fetched} of {len(chain)} chunks were received: {hit.reason}"

    return Prepared(get, lambda: mesh.delete(chain))


def _memory(size: int) -> str:
    return f"{max(size, 64 * MIB) // MIB}MiB"
