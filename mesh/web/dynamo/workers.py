"""The workers that routers have registered, and the prompts that they have booked on them.

The load of a worker is its open requests, and the tokens that it has yet to compute. A booking expires after
`BOOKED_S`, since its router may be gone. No I/O, no clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Annotated, Final

import msgspec

from kvmesh.routing.loads import AgentEndpoints
from kvmesh.settings import parse_url
from kvmesh.transport.errors import CallerError, SettingsError
from kvmesh.web.guard import host_of

WORKERS_MAX: Final = 4096
BOOKINGS_MAX: Final = 16_384
"""The newest are kept."""
BOOKED_S: Final = 300.0
RANKS_MAX: Final = 4096
"""The most data-parallel engines of one worker. An answer lists each of them."""

Count = Annotated[int, msgspec.Meta(ge=1, lt=1 << 40)]
Name = Annotated[str, msgspec.Meta(max_length=1024)]
"""A text of a client that stays in memory."""


class Worker(msgspec.Struct):
    """An engine that a router has registered."""

    worker_id: int
    endpoint: Name
    model_name: Name = "default"
    routing_group: Name = "default"
    block_size: Count | None = None
    data_parallel_start_rank: int | None = None
    data_parallel_size: Annotated[int, msgspec.Meta(ge=1, le=RANKS_MAX)] | None = None
    node: Name | None = None
    """The node whose agent it uses. None: the node whose agent has the endpoint as ``--engine``, or else the one whose
    name or address is the endpoint's host."""

    lifecycle: Name = "schedulable"
    """Dynamo's word for a worker that may be selected. Here each may."""

    @property
    def ranks(self) -> range:
        """The ranks of its data-parallel engines."""
        first = self.data_parallel_start_rank or 0
        return range(first, first + (self.data_parallel_size or 1))


class WorkerChange(msgspec.Struct):
    """What may change of a registered worker. None: it stays as it is."""

    endpoint: Name | None = None
    block_size: Count | None = None
    data_parallel_start_rank: int | None = None
    data_parallel_size: Annotated[int, msgspec.Meta(ge=1, le=RANKS_MAX)] | None = None
    node: Name | None = None


class Booking(msgspec.Struct):
    """A prompt for which a worker was selected."""

    worker: Worker
    dp_rank: int
    tokens: int
    """The prompt's length."""
    prefill_tokens: int
    """The tokens that are not yet computed."""
    is_reserved: bool
    until: float = 0.0


class Workers:
    """The workers and the bookings."""

    def __init__(self) -> None:
        self.known: dict[int, Worker] = {}
        self.last_nodes: dict[int, str] = {}
        """By worker: its node, when the agent last answered."""
        self._bookings: dict[str, Booking] = {}

    def add(self, worker: Worker) -> None:
        """Add or replace a worker."""
        if len(self.known) >= WORKERS_MAX and worker.worker_id not in self.known:
            raise CallerError(f"there are {WORKERS_MAX} workers already: DELETE those that are gone")
        self.known[worker.worker_id] = worker
        self.last_nodes.pop(worker.worker_id, None)

    def book(self, booking_id: str, booking: Booking, now: float) -> bool:
        """Add a booking, in place of an earlier one with this id. False: the earlier one is reserved."""
        bookings = self.bookings(now)
        if (earlier := bookings.get(booking_id)) is not None and earlier.is_reserved:
            return False
        bookings.pop(booking_id, None)
        bookings[booking_id] = booking
        booking.until = now + BOOKED_S
        if len(bookings) > BOOKINGS_MAX:
            del bookings[next(iter(bookings))]
        return True

    def bookings(self, now: float) -> dict[str, Booking]:
        """The bookings that have not expired, by their ids, the oldest first."""
        found = self._bookings
        while found and found[oldest := next(iter(found))].until < now:
            del found[oldest]
        return found

    def reserved(self, now: float, worker: Worker, rank: int) -> list[Booking]:
        """The prompts that a rank of a worker has now, or will soon have."""
        bookings = self.bookings(now).values()
        return [one for one in bookings if one.is_reserved and (one.worker, one.dp_rank) == (worker, rank)]

    def waiting(self, now: float) -> Counter[int]:
        """The reserved tokens that are not yet computed, by worker."""
        found: Counter[int] = Counter()
        for booking in self.bookings(now).values():
            if booking.is_reserved:
                found[booking.worker.worker_id] += booking.prefill_tokens
        return found

    def running(self, now: float) -> Counter[int]:
        """The reserved requests that have not ended, by worker."""
        return Counter(one.worker.worker_id for one in self.bookings(now).values() if one.is_reserved)

    def nodes(self, workers: Iterable[Worker], agents: Mapping[str, AgentEndpoints]) -> dict[int, str]:
        """As `nodes_of`, but a worker keeps its node when the agent is gone: its engine works without one."""
        found = self.last_nodes | nodes_of(workers, agents)
        self.last_nodes = {worker_id: node for worker_id, node in found.items() if worker_id in self.known}
        return self.last_nodes


def nodes_of(workers: Iterable[Worker], agents: Mapping[str, AgentEndpoints]) -> dict[int, str]:
    """The nodes of workers, by the workers' ids. Workers without a known node are left out."""
    hosts = {name: host_of(f"//{agent.address}") for name, agent in agents.items()}
    nodes_at = Counter(hosts.values())
    at = {host: name for name, host in hosts.items() if nodes_at[host] == 1} | {name.lower(): name for name in hosts}
    by_url = {url: name for name, agent in agents.items() for url in agent.engines}
    nodes = {
        one.worker_id: one.node or by_url.get(engine_url(one.endpoint)) or at.get(host_of(one.endpoint), "")
        for one in workers
    }
    return {worker_id: node for worker_id, node in nodes.items() if node in agents}


def engine_url(endpoint: str) -> str:
    """The endpoint as agents write it."""
    try:
        return parse_url(endpoint, flag="endpoint")
    except SettingsError:
        return endpoint
