"""Chooses the backend for reads from each peer. Tracks the peer's offers, the open link to it, and recent failures.

At most one query for a peer's offers is in flight. The best offer that can be opened becomes the peer's link. The
offers become stale when a call to the peer fails, when its link is lost, and after `OFFER_KEPT_S`. Then the peer is
queried again, while reads continue. A peer that responds with another instance id has restarted, so the old link is
closed. A backend that failed for a peer is not used for it for `BACKEND_RETRY_S`.

This module owns the links. It knows nothing of chunks, or of the ``zmq`` fallback that is used when there is no link.
Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvmesh.base.errors import PeerError, ProtocolError
from kvmesh.base.tasks import spawn
from kvmesh.transport.interface import Landing, Outcome
from kvmesh.transport.limits import CALL_TIMEOUT_S, INSTANCE_BYTES, LINK_IDLE_S
from kvmesh.transport.onesided.contract import OneSidedBackend, RemoteArena
from kvmesh.transport.onesided.messages import OfferRequest, Offers, decode_answer, encode_request
from kvmesh.transport.onesided.reader import ArenaLink, ReadContext

OFFERS_KEPT_MAX: Final = 1024
"""The most peers whose backend offers are cached. Beyond this number, the least recently used peer is evicted."""
BACKEND_RETRY_S: Final = 30.0
"""A backend that failed for a peer is not used for it for this long."""
OFFER_KEPT_S: Final = BACKEND_RETRY_S
"""A peer is asked for its offers again after this time, while reads continue."""
NIXL_FAULT_KEPT_S: Final = 600.0
"""How long after the last read from a peer it is still reported as unreachable by NIXL. It may have left since."""
NIXL_FAULTS_REPORTED_MAX: Final = 64


log = logging.getLogger(__name__)

FALLBACK_BACKEND = "zmq"


@dataclass(slots=True, eq=False)
class _Route:
    """The backend selection state for the peer at one address."""

    address: str
    instance: bytes = b""
    link: ArenaLink | None = None
    backend: str = FALLBACK_BACKEND
    """The backend of the link. The value is kept when the link is closed for being idle."""
    came_by: str = ""
    """The backend that delivered the latest bytes. It may differ from `backend`, since a first read does not always
    wait for the link."""
    fresh_until_s: float = 0.0
    used_s: float = 0.0
    skipped_until_s: dict[str, float] = field(default_factory=dict)
    """For each backend that failed, the time until which it is skipped."""
    nixl_fault: str = ""
    """Why NIXL is not used for this peer, although this node has it. Cleared when a link opens."""
    refreshing: asyncio.Task[None] | None = None


class RouteTable:
    """Tracks which backend and link to use for each peer that this node reads from."""

    def __init__(
        self,
        backends: Mapping[str, OneSidedBackend],
        call: Callable[[str, bytes, float], Awaitable[bytes]],
        context: ReadContext,
    ) -> None:
        """`backends`: the one-sided backends available in this process, in order of preference.
        `call(address, request, timeout_s)` makes an RPC."""
        self._loop = asyncio.get_running_loop()
        self._backends = backends
        self._call = call
        self._context = context
        self._routes: OrderedDict[str, _Route] = OrderedDict()  # least recently used first
        self._closing: set[asyncio.Task[None]] = set()
        self._sweeper = self._loop.call_later(LINK_IDLE_S, self._sweep)

    def backend(self, address: str) -> str:
        """The backend of the link to this peer, as far as it is known."""
        route = self._routes.get(address)
        return FALLBACK_BACKEND if route is None else route.backend

    def came_by(self, address: str) -> str:
        """The backend that delivered the latest bytes from this peer."""
        route = self._routes.get(address)
        if route is None:
            return FALLBACK_BACKEND
        return route.came_by or route.backend

    def nixl_faults(self) -> dict[str, str]:
        """For the address of each peer that was recently read over ``zmq`` instead of NIXL, the reason."""
        since_s = self._loop.time() - NIXL_FAULT_KEPT_S
        routes = [route for route in self._routes.values() if route.nixl_fault and route.used_s > since_s]
        return {route.address: route.nixl_fault for route in routes[-NIXL_FAULTS_REPORTED_MAX:]}

    def note(self, address: str, backend: str, landings: Sequence[Landing]) -> None:
        """Record `backend` as the latest to deliver data from `address`, if any of these results is a success."""
        route = self._routes.get(address)
        if route is None or route.came_by == backend:
            return
        if any(landing.outcome is Outcome.LANDED for landing in landings):
            route.came_by = backend

    def link(self, address: str) -> tuple[ArenaLink | None, bool]:
        """Return (the open link to the peer or None, whether that answer is up to date). If it is stale, start a
        background query for the peer's offers."""
        route = self._route(address)
        is_settled = route.link is not None or route.backend == FALLBACK_BACKEND  # not closed for being idle
        is_current = is_settled and route.used_s < route.fresh_until_s
        if not is_current and route.refreshing is None and self._backends:
            route.refreshing = self._loop.create_task(self._refresh(route))
        return route.link, is_current or not self._backends

    async def wait_for_link(self, address: str, timeout_s: float) -> ArenaLink | None:
        """The link, once the peer has responded; None if there is none, or the wait times out."""
        link, is_current = self.link(address)
        route = self._routes[address]
        if not is_current and route.refreshing is not None:
            await asyncio.wait([route.refreshing], timeout=timeout_s)
            link = route.link
        return link

    def stale(self, address: str) -> None:
        """Mark this peer's offers as stale: it did not respond, or has restarted."""
        route = self._routes.get(address)
        if route is not None:
            route.fresh_until_s = 0.0

    def failed(self, address: str, link: ArenaLink, reason: str) -> None:
        """Record that a read over `link` failed. If the backend caused the failure, it is not used for this peer for
        `BACKEND_RETRY_S`. That applies even if the link is already closed, because a live peer may drop the connection
        on every attempt."""
        self.stale(address)
        route = self._routes.get(address)
        if link.broken and route is not None and route.instance == link.instance:
            route.skipped_until_s[link.backend] = self._loop.time() + BACKEND_RETRY_S
            if route.link is link:
                _note_fault(route, link.backend, reason)
                self._close_link(route)

    def lost(self, arena: RemoteArena) -> None:
        """Close the link to `arena`, whose process has exited."""
        for route in self._routes.values():
            if route.link is not None and route.link.remote_arena is arena:
                route.fresh_until_s = 0.0
                self._close_link(route)

    async def close(self) -> None:
        """Close every link."""
        self._sweeper.cancel()
        refreshing = [route.refreshing for route in self._routes.values() if route.refreshing is not None]
        for task in refreshing:
            task.cancel()
        if refreshing:
            await asyncio.wait(refreshing)

        for route in self._routes.values():
            self._close_link(route)
        if self._closing:
            await asyncio.wait(self._closing)

    # --- internals -------------------------------------------------------------------------------------------------
    def _route(self, address: str) -> _Route:
        route = self._routes.get(address)
        if route is None:
            if len(self._routes) >= OFFERS_KEPT_MAX:
                self._forget_one()
            route = self._routes[address] = _Route(address)

        route.used_s = self._loop.time()
        self._routes.move_to_end(address)
        return route

    def _forget_one(self) -> None:
        for route in self._routes.values():
            if route.refreshing is None and (route.link is None or not route.link.users):
                self._close_link(route)
                del self._routes[route.address]
                return

    async def _refresh(self, route: _Route) -> None:
        try:
            await self._open_best(route, await self._request_offers(route.address))
            route.fresh_until_s = self._loop.time() + OFFER_KEPT_S
        except ProtocolError:  # the peer does not support offers, or violates the protocol
            self._close_link(route)
            route.fresh_until_s = self._loop.time() + BACKEND_RETRY_S
        except PeerError:
            pass  # the next read queries the peer again
        finally:
            route.refreshing = None

    async def _request_offers(self, address: str) -> Offers:
        response = await self._call(address, encode_request(OfferRequest()), CALL_TIMEOUT_S)
        return decode_answer(Offers, response)

    async def _open_best(self, route: _Route, offers: Offers) -> None:
        if route.instance != offers.instance:  # the peer has restarted: forget its link and failures
            route.instance = offers.instance
            route.skipped_until_s.clear()
            self._close_link(route)

        for name, backend in self._backends.items():
            if route.link is not None and route.link.backend == name:
                return
            offer = offers.by_backend.get(name)
            if offer is None:
                _note_fault(route, name, f"{route.address} does not offer NIXL")
                continue
            if route.skipped_until_s.get(name, 0.0) > self._loop.time():
                continue

            reader = os.urandom(INSTANCE_BYTES)
            try:
                arena = await backend.open_arena(offer, route.address, reader)
            except PeerError as error:
                _note_fault(route, name, str(error))
                route.skipped_until_s[name] = self._loop.time() + BACKEND_RETRY_S
                continue

            self._close_link(route)
            route.link = ArenaLink(
                name,
                arena,
                offers.instance,
                reader,
                offers.arena_bytes,
                lambda request, timeout_s: self._call(route.address, request, timeout_s),
                self._context,
            )
            route.backend = name
            route.nixl_fault = ""
            return

        self._close_link(route)

    def _close_link(self, route: _Route) -> None:
        link = route.link
        route.link = None
        route.backend = FALLBACK_BACKEND
        if link is not None:
            spawn(link.remote_arena.close(), self._closing)

    def _sweep(self) -> None:
        """Close idle links: each costs both ends a descriptor."""
        now = self._loop.time()
        self._sweeper = self._loop.call_later(LINK_IDLE_S, self._sweep)
        for route in self._routes.values():
            if route.link is not None and not route.link.users and now - route.used_s >= LINK_IDLE_S:
                backend = route.backend
                self._close_link(route)
                route.backend = backend


def _note_fault(route: _Route, backend: str, reason: str) -> None:
    """Keep and log why NIXL is not used for a peer. That shm is not is no fault: most peers are on other hosts."""
    if backend == "nixl" and reason != route.nixl_fault:
        route.nixl_fault = reason
        log.warning("falling back to TCP: %s", reason)
