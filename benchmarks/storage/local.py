"""Put and get throughput between an engine and its local agent: ``python -m benchmarks.storage.local [--json]``.

`Mesh.put` copies chunks into the agent's shared-memory cache and computes their checksums. `Mesh.get` returns zero-copy
views, which the engine copies out. The baseline is one plain copy of the same bytes, chunk by chunk. The cache is full
before the first round, so each put also evicts.
"""

from __future__ import annotations

import itertools
import socket
import statistics
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import torch

import kvmesh
from benchmarks.support.agents import agents, chunks, range_of, space
from benchmarks.support.cores import ALL
from benchmarks.support.figures import Figure, main, percentile, rated, samples

MIB = 1 << 20
GETS_A_ROUND = 64
MEDIAN_GOAL_US = 200.0
P99_GOAL_US = 1000.0
TITLE = "local: an engine and its own agent; 128 chunks of 1 MiB through shared memory, 64 chunks per get"


def copies(rounds: int, count: int = 128) -> list[Figure]:
    """The throughput, in GB/s, of copying chunks into and out of the local agent's shared-memory cache."""
    namespace = space(MIB)
    values = list(chunks(namespace, count).values())
    targets = [torch.zeros_like(value) for value in values]
    numbers = itertools.count(1)
    with agents(["a"], memory=f"{4 * count}MiB") as (agent,):
        mesh = agent.mesh

        def put() -> None:
            chain = _chain(namespace, next(numbers), count)
            assert mesh.put(namespace, dict(zip(chain, values, strict=True))).stored == count

        def copy() -> None:
            for target, value in zip(targets, values, strict=True):
                target.copy_(value)

        for _ in range(5):
            put()
        held = _chain(namespace, 0, count)
        assert mesh.put(namespace, dict(zip(held, values, strict=True)), pin=True).stored == count

        def get() -> None:
            with mesh.get(namespace, held) as hit:
                for target, view in zip(targets, hit, strict=True):
                    assert isinstance(view, torch.Tensor)
                    target.copy_(view)

        size = count * MIB
        against = "a copy of the same bytes"
        return [
            rated("put: copy in, checksum, commit", put, against, copy, bytes_moved=size, rounds=rounds),
            rated("get: lease, copy out, release", get, against, copy, bytes_moved=size, rounds=rounds),
        ]


def leases(rounds: int, count: int = 64) -> list[Figure]:
    """The median and p99 latency of a zero-copy `Mesh.get` of local chunks, with idle and with fully busy CPUs."""
    idle = _leases(rounds, count, "")
    with computing():
        return idle + _leases(rounds, count, ", every core busy")


def _leases(rounds: int, count: int, when: str) -> list[Figure]:
    namespace = space(4096)
    values = chunks(namespace, count)
    chain = list(values)
    with agents(["a"], memory="64MiB") as (agent,), Echo() as echo:
        mesh = agent.mesh
        assert mesh.put(namespace, values, pin=True).stored == count

        def get() -> None:
            with mesh.get(namespace, chain) as hit:
                assert hit.count == count

        get_times, echo_times = samples(get, echo.round_trip, rounds=rounds * GETS_A_ROUND)

    against = "a round trip on a bare unix socket"
    name = f"get of {count} local chunks, no bytes moved{when}"
    median_goal, p99_goal = (None, None) if when else (MEDIAN_GOAL_US, P99_GOAL_US)
    return [
        Figure(
            f"{name}, median", statistics.median(get_times) * 1e6, "µs", against, statistics.median(echo_times) * 1e6,
            goal=median_goal,
        ),
        Figure(
            f"{name}, p99", percentile(get_times, 0.99) * 1e6, "µs", against, percentile(echo_times, 0.99) * 1e6,
            goal=p99_goal,
        ),
    ]  # fmt: skip


@contextmanager
def computing() -> Iterator[None]:
    """Keep every core busy within the block, with one spinning process each."""
    busy = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in ALL]
    try:
        yield
    finally:
        for process in busy:
            process.kill()
            process.wait()


class Echo:
    """An echo server thread on a Unix socket pair: the baseline for the latency of a request to the local agent."""

    def __enter__(self) -> Echo:
        self._near, self._far = socket.socketpair()
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._near.close()
        self._thread.join()
        self._far.close()

    def _serve(self) -> None:
        while data := self._far.recv(4096):
            self._far.sendall(data)

    def round_trip(self) -> None:
        """Send 64 bytes to the echo thread, and wait for its reply."""
        self._near.sendall(b"x" * 64)
        self._near.recv(4096)


def _chain(namespace: kvmesh.Namespace, number: int, count: int) -> list[bytes]:
    return namespace.chain(range_of(number * count * namespace.chunk_tokens, count * namespace.chunk_tokens))


if __name__ == "__main__":
    main({"copies": copies, "leases": leases}, TITLE)
