"""The workers that routers have registered, and the prompts that they have booked on them.

The load of a worker is its open requests, and the tokens that it has yet to prefill. A booking expires after
`BOOKED_S`, since its router may be gone. No I/O, no clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Annotated, Final

import msgspec

from kvmesh.base.errors import CallerError, SettingsError
from kvmesh.config.settings import parse_url
from kvmesh.node.scoring.loads import AgentEndpoints
from kvmesh.node.web.guard import host_of

WORKERS_MAX: Final = 4096
BOOKINGS_MAX: Final = 16_384
"""The maximum number of selections and reservations that are kept. Beyond it, the oldest is dropped."""
BOOKED_S: Final = 300.0
RANKS_MAX: Final = 4096
"""The most data-parallel engines of one worker. A response lists each of them."""

type Count = Annotated[int, msgspec.Meta(ge=1, lt=1 << 40)]
Name = Annotated[str, msgspec.Meta(max_length=1024)]
"""A string from a client that is kept in memory, so its length is bounded."""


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
    """The kvmesh node that this worker runs on. If None, it is inferred: the node whose agent has `endpoint` as its
    ``--engine``, or else the node whose name or address is the endpoint's host."""

    lifecycle: Name = "schedulable"
    """Dynamo's word for a worker that may be selected. kvmesh may select every worker."""

    @property
    def ranks(self) -> range:
        """The ranks of its data-parallel engines."""
        first = self.data_parallel_start_rank or 0
        return range(first, first + (self.data_parallel_size or 1))


class WorkerChange(msgspec.Struct):
    """The fields of a registered worker that may be changed. None leaves a field as it is."""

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
    """The tokens that are not yet prefilled."""
    is_reserved: bool
    until: float = 0.0


class Workers:
    """The registered workers, and the selections and reservations (`Booking`) made on them."""

    def __init__(self) -> None:
        self.known: dict[int, Worker] = {}
        self.last_nodes: dict[int, str] = {}
        """The node of each worker, as of the last response of its agent."""
        self._bookings: dict[str, Booking] = {}

    def add(self, worker: Worker) -> None:
        """Add or replace a worker."""
        if len(self.known) >= WORKERS_MAX and worker.worker_id not in self.known:
            raise CallerError(f"there are {WORKERS_MAX} workers already: DELETE those that are gone")
        self.known[worker.worker_id] = worker
        self.last_nodes.pop(worker.worker_id, None)

    def book(self, booking_id: str, booking: Booking, now: float) -> bool:
        """Add or replace the booking `booking_id`. Returns False, and keeps the old one, if that is a reservation."""
        bookings = self.bookings(now)
        earlier = bookings.get(booking_id)
        if earlier is not None and earlier.is_reserved:
            return False

        booking.until = now + BOOKED_S
        bookings.pop(booking_id, None)
        bookings[booking_id] = booking
        if len(bookings) > BOOKINGS_MAX:
            del bookings[next(iter(bookings))]
        return True

    def bookings(self, now: float) -> dict[str, Booking]:
        """The bookings that have not expired, by their ids, the oldest first."""
        while self._bookings:
            oldest = next(iter(self._bookings))
            if self._bookings[oldest].until >= now:
                break
            del self._bookings[oldest]
        return self._bookings

    def reserved(self, now: float, worker: Worker, rank: int) -> list[Booking]:
        """The active reservations on one data-parallel rank of a worker."""
        bookings = self.bookings(now).values()
        return [
            booking
            for booking in bookings
            if booking.is_reserved and (booking.worker, booking.dp_rank) == (worker, rank)
        ]

    def waiting(self, now: float) -> Counter[int]:
        """The reserved tokens that are not yet prefilled, by worker."""
        tokens: Counter[int] = Counter()
        for booking in self.bookings(now).values():
            if booking.is_reserved:
                tokens[booking.worker.worker_id] += booking.prefill_tokens
        return tokens

    def running(self, now: float) -> Counter[int]:
        """The reserved requests that have not ended, by worker."""
        return Counter(booking.worker.worker_id for booking in self.bookings(now).values() if booking.is_reserved)

    def nodes(self, workers: Iterable[Worker], agents: Mapping[str, AgentEndpoints]) -> dict[int, str]:
        """Like `nodes_of`, but a worker keeps its last known node if the agent is down: the engine still serves."""
        nodes = self.last_nodes | nodes_of(workers, agents)
        self.last_nodes = {worker_id: node for worker_id, node in nodes.items() if worker_id in self.known}
        return self.last_nodes


def nodes_of(workers: Iterable[Worker], agents: Mapping[str, AgentEndpoints]) -> dict[int, str]:
    """The nodes of workers, by the workers' ids. Workers without a known node are left out."""
    hosts = {name: host_of(f"//{agent.address}") for name, agent in agents.items()}
    nodes_at = Counter(hosts.values())
    by_host = {host: name for name, host in hosts.items() if nodes_at[host] == 1}
    by_host |= {name.lower(): name for name in hosts}
    by_url = {url: name for name, agent in agents.items() for url in agent.engines}

    nodes = {}
    for worker in workers:
        node = worker.node or by_url.get(engine_url(worker.endpoint)) or by_host.get(host_of(worker.endpoint), "")
        nodes[worker.worker_id] = node
    return {worker_id: node for worker_id, node in nodes.items() if node in agents}


def engine_url(endpoint: str) -> str:
    """The endpoint, normalized as in the engine URLs that agents advertise."""
    try:
        return parse_url(endpoint, flag="endpoint")
    except SettingsError:
        return endpoint
