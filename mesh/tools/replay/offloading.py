"""Local offloading, as vLLM's ``OffloadingConnector`` does it: an LRU cache in each node's memory, which no other node
can read. What memory evicts goes to the node's disk, if it has one. No I/O, no clock."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import takewhile

from kvmesh.tools.replay.events import EventQueue
from kvmesh.tools.replay.model import Job, Machine


class LocalOffloading:
    """The `Connector` of one node. Without memory and disk, its engine has only the GPUs' cache."""

    def __init__(self, machine: Machine, events: EventQueue, memory_chunks: int, disk_chunks: int) -> None:
        self._machine = machine
        self._events = events
        self._memory_chunks = memory_chunks
        self._disk_chunks = disk_chunks

        self._memory: OrderedDict[bytes, None] = OrderedDict()
        self._disk: OrderedDict[bytes, None] = OrderedDict()
        self._read_until_s = 0.0

    def load(self, job: Job, gpu_chunks: int, on_loaded: Callable[[], None]) -> bool:
        """Set `job.have`. Returns True if the disk is read, which it is only if that is faster than prefill."""
        machine = self._machine
        memory_end = _prefix_end(job.keys, gpu_chunks, self._memory)
        disk_end = _prefix_end(job.keys, memory_end, self._disk)

        read_s = (disk_end - memory_end) * machine.chunk_bytes / machine.disk_bytes_per_s
        prefill_s = machine.prefill.seconds(memory_end * machine.chunk_tokens, disk_end * machine.chunk_tokens)
        reads_disk = read_s < prefill_s
        job.have = disk_end if reads_disk else memory_end
        self._use(job.keys[: job.have])

        if reads_disk:
            self._read_until_s = max(self._read_until_s, self._events.now) + read_s
            self._events.at(self._read_until_s, on_loaded)
        return reads_disk

    def prefilled(self, job: Job) -> None:
        """Save the prompt."""
        self._use(job.keys)

    def finished(self, job: Job) -> None:
        """Save the response."""
        response_keys = job.response_keys()
        if response_keys:
            self._use([*job.keys, *response_keys])

    def _use(self, keys: Sequence[bytes]) -> None:
        """Put the chunks into memory, so that the end of their prompt is evicted first."""
        if not self._memory_chunks:
            return

        for key in reversed(keys):
            self._memory[key] = None
            self._memory.move_to_end(key)
            self._disk.pop(key, None)

        while len(self._memory) > self._memory_chunks:
            evicted, _ = self._memory.popitem(last=False)
            self._disk[evicted] = None
        while len(self._disk) > self._disk_chunks:
            self._disk.popitem(last=False)


def _prefix_end(keys: Sequence[bytes], start: int, held: OrderedDict[bytes, None]) -> int:
    return start + sum(1 for _ in takewhile(held.__contains__, keys[start:]))
