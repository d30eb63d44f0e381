"""Serves one trace with kvmesh, and with the two set-ups that cost nothing: sticky sessions with the GPUs' caches
alone, and sticky sessions with local offloading. All three have the same engines (`engine`).

A client waits for its response, and pauses as long as in the trace before its next turn. Without that, the turns of one
slow conversation would pile up on its node, and sticky sessions would look up to ten times slower than they are.
No I/O, no clock.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from itertools import cycle, takewhile
from random import Random
from typing import Any, Final

from kvmesh.tools.replay.cluster import Policy, SimulatedMesh
from kvmesh.tools.replay.engine import Outcome, SimulatedEngine
from kvmesh.tools.replay.events import EventQueue
from kvmesh.tools.replay.hints import next_turns
from kvmesh.tools.replay.model import Job, Machine, OnRequest, TracedRequest
from kvmesh.tools.replay.overload import has_waited_too_long
from kvmesh.tools.replay.replay import distribution

TRACED_TTFT_S: Final = 1.0
"""A trace has only arrival times. To find a client's pause, its response is taken to have had this TTFT."""


BRANCHES_MAX: Final = 3
"""A prefix from which more requests branch off is common to many conversations, as a system prompt is. If those counted
as one, sticky sessions would send them all to one node, and look worse than they are."""
ENDS_MAX: Final = 16
"""So is a prefix with which more prompts end. Fewer are retries, or turns that are shorter than a chunk."""
REPEATED_SHARE_MIN: Final = 0.5


class LocalOffloading:
    """Local offloading, as vLLM's ``OffloadingConnector`` does it: an LRU cache in each node's memory, which no other
    node can read. What memory evicts goes to the node's disk, if it has one. No I/O, no clock.

    The `Connector` of one node. Without memory and disk, its engine has only the GPUs' cache.
    """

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


def previous_turns(requests: Sequence[TracedRequest], chunk_tokens: int) -> list[int | None]:
    """For each request, the index of the one before it in its conversation; None for a first turn. A trace has no
    session ids, whereas a sticky load balancer gets them in a header.

    A turn repeats the previous prompt and its response. Clients may also rewrite the end of a history. Such a turn
    follows the last request that had its longest known prefix, if that is most of that request, and not a common one.
    """
    last_users: dict[int, int] = {}
    branches = Counter[int]()
    ends = Counter[int]()
    repeats: dict[int, tuple[int, int]] = {}
    """For each request that repeats most of another: the last id that they share, and the other's index."""

    for index, request in enumerate(requests):
        known = list(takewhile(last_users.__contains__, request.hash_ids))
        if known:
            counts = ends if len(known) == len(request.hash_ids) else branches
            counts[known[-1]] += 1

            before = last_users[known[-1]]
            if len(known) > REPEATED_SHARE_MIN * len(requests[before].hash_ids):
                repeats[index] = (known[-1], before)
        last_users.update(dict.fromkeys(request.stored_ids(), index))

    previous = {index: before for before, index in next_turns(requests, chunk_tokens).items()}
    for index, (id_, before) in repeats.items():
        if branches[id_] <= BRANCHES_MAX and ends[id_] <= ENDS_MAX:
            previous[index] = before
    return [previous.get(index) for index in range(len(requests))]


class Comparison:
    """The simulations of one trace. Each returns the requests' outcomes, in the order of the trace.

    `speed`: the factor by which arrivals are sped up.
    """

    def __init__(self, requests: Sequence[TracedRequest], nodes: int, chunk_tokens: int, speed: float = 1.0) -> None:
        self._requests = requests
        self._nodes = [f"n{number}" for number in range(1, nodes + 1)]
        self._due_s = [(request.timestamp - requests[0].timestamp) / 1000 / speed for request in requests]

        self._first_turns: list[int] = []
        self._next_turns: list[list[int]] = [[] for _ in requests]
        self._homes: list[str] = []
        """The node of each request with sticky sessions. New conversations go to the nodes in turn."""

        in_turn = cycle(self._nodes)
        for index, before in enumerate(previous_turns(requests, chunk_tokens)):
            if before is None:
                self._first_turns.append(index)
                self._homes.append(next(in_turn))
            else:
                self._next_turns[before].append(index)
                self._homes.append(self._homes[before])

    def with_gpu_caches(self, machine: Machine, on_request: OnRequest = lambda: None) -> list[Outcome]:
        """Sticky sessions, and no cache but the GPUs'."""
        return self._sticky(machine, 0, 0, on_request)

    def with_offloading(
        self, machine: Machine, memory_chunks: int, on_request: OnRequest = lambda: None
    ) -> list[Outcome]:
        """Sticky sessions, and local offloading. The nodes share out the memory that kvmesh has in cache nodes."""
        memory_chunks += machine.cache_nodes * machine.cache_chunks // len(self._nodes)
        return self._sticky(machine, memory_chunks, machine.disk_chunks, on_request)

    def with_kvmesh(
        self,
        machine: Machine,
        memory_chunks: int,
        policy: Policy,
        random: Random,
        keeps: Container[int] = (),
        on_request: OnRequest = lambda: None,
    ) -> list[Outcome]:
        """An agent on each node, and a router. `keeps`: the indexes of the requests that send a retention hint."""
        mesh = SimulatedMesh(len(self._nodes), memory_chunks, machine, policy, random)
        engines = {name: SimulatedEngine(machine, mesh.events, mesh) for name in mesh.nodes}

        def assign(index: int, job: Job) -> None:
            job.keeps = index in keeps
            mesh.assign(job)

        return self._serve(machine, mesh.events, engines, assign, on_request)

    def _sticky(self, machine: Machine, memory_chunks: int, disk_chunks: int, on_request: OnRequest) -> list[Outcome]:
        events = EventQueue()
        engines = {
            name: SimulatedEngine(machine, events, LocalOffloading(machine, events, memory_chunks, disk_chunks))
            for name in self._nodes
        }

        def assign(index: int, job: Job) -> None:
            job.node = self._homes[index]

        return self._serve(machine, events, engines, assign, on_request)

    def _serve(
        self,
        machine: Machine,
        events: EventQueue,
        engines: Mapping[str, SimulatedEngine],
        assign: Callable[[int, Job], None],
        on_request: OnRequest,
    ) -> list[Outcome]:
        outcomes: dict[int, Outcome] = {}

        def arrive(index: int) -> None:
            job = Job.of(self._requests[index], events.now, machine)
            assign(index, job)
            engines[job.node].submit(job, partial(ended, index))

        def ended(index: int, outcome: Outcome) -> None:
            outcomes[index] = outcome
            on_request()

            response_s = TRACED_TTFT_S + self._requests[index].output_length * machine.output_token_s
            for later in self._next_turns[index]:
                pause_s = max(self._due_s[later] - self._due_s[index] - response_s, 0.0)
                events.at(max(self._due_s[later], events.now + pause_s), partial(arrive, later))

        for index in self._first_turns:
            events.at(self._due_s[index], partial(arrive, index))
        events.run()
        return [outcomes[index] for index in range(len(self._requests))]


def summary(outcomes: Sequence[Outcome], gpus: int) -> dict[str, Any]:
    """The JSON fields of one simulation. `gpus`: those of one node."""
    blocks = sum(outcome.blocks for outcome in outcomes)
    prefill_s = sum(outcome.prefill_s for outcome in outcomes)
    ttft_s = distribution(outcome.ttft_s for outcome in outcomes)
    return {
        "hit_rate": sum(outcome.cached_chunks for outcome in outcomes) / blocks,
        "prefill_gpu_hours": gpus * prefill_s / 3600,
        "ttft_s": ttft_s,
        "is_overloaded": has_waited_too_long(ttft_s["mean"], prefill_s / len(outcomes)),
    }
