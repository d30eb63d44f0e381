"""The memory overhead of a large remote read."""

from __future__ import annotations

import threading
from pathlib import Path

from benchmarks.support.agents import ZMQ_ONLY, agents, chunks, space, wait_until_known
from benchmarks.support.figures import Figure

KIB = 1 << 10
MIB = 1 << 20
MEMORY_GOAL_MIB = 64.0
MEMORY_TOTALS = (256 * MIB, 1024 * MIB)
MEMORY_READS = 3
SAMPLE_INTERVAL_S = 0.001


def memory(rounds: int, totals: tuple[int, ...] = MEMORY_TOTALS) -> list[Figure]:
    """The memory overhead, in MiB, of a transfer of each size in `totals`: the peak RSS growth of a newly started
    sender and receiver together, excluding their shared-memory KV caches."""
    return [_memory_of(total, min(rounds, MEMORY_READS)) for total in totals]


def _memory_of(total: int, reads: int) -> Figure:
    """The peak RSS growth of a sending and a receiving agent together, over `reads` transfers of `total` bytes."""
    namespace = space(MIB)
    count = total // MIB
    with agents(["a", "b"], memory=f"{total // MIB + 64}MiB", transports=ZMQ_ONLY) as (holder, reader):
        values = chunks(namespace, count)
        chain = list(values)
        assert holder.mesh.put(namespace, values, pin=True).stored == count
        del values
        wait_until_known(reader.mesh, chain)

        with MemorySampler([holder.pid, reader.pid]) as sampler:
            for _ in range(reads):
                with reader.mesh.get(namespace, chain, deadline_s=60) as hit:
                    assert hit.fetched == count, f"{hit.fetched} of {count} chunks were received: {hit.reason}"
                reader.mesh.delete(chain)

    name = f"memory overhead, both ends, of a read of {total // MIB} MiB"
    return Figure(name, sampler.grown_bytes / MIB, "MiB", goal=MEMORY_GOAL_MIB)


class MemorySampler:
    """A thread that samples the total RSS of `pids`, without shared memory, every millisecond and keeps the peak."""

    def __init__(self, pids: list[int]) -> None:
        self._pids = pids
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._before = self._peak = 0

    @property
    def grown_bytes(self) -> int:
        """The processes' peak resident memory, minus their resident memory on entering the ``with`` block."""
        return self._peak - self._before

    def __enter__(self) -> MemorySampler:
        self._before = self._peak = self._sample()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._done.wait(SAMPLE_INTERVAL_S):
            self._peak = max(self._peak, self._sample())

    def _sample(self) -> int:
        return sum(private_bytes(pid) for pid in self._pids)


def private_bytes(pid: int) -> int:
    """A process's resident memory in bytes, excluding shared memory, where an agent keeps its KV cache.

    Reading the counters in /proc/PID/status does not slow the process, whereas smaps_rollup would walk all its pages.
    """
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    kib = {name: int(rest.split()[0]) for name, _, rest in (line.partition(":") for line in lines) if "kB" in rest}
    return (kib["RssAnon"] + kib["RssFile"]) * KIB
