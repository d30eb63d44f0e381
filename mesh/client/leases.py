"""Tracks the leases that a client's hits hold on chunks, and renews them in a background thread.

A lease lasts some seconds (`connect(lease_s=…)`), and this thread renews it three times within that. The agent takes a
renewal as a sign of life. A stopped process sends none, so its leases end. When it continues, its own clock tells it so
before it uses a chunk again (`HitLeases.check`). The client times a lease from sending the request, and the agent from
receiving it. So a lease always expires on the client first.

The thread starts with the first lease, and ends when there has been none for a while. It has a connection of its own,
so it never waits for a get.
"""

from __future__ import annotations

import functools
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from kvmesh.base.errors import AgentUnavailableError, KVMeshError, LeaseError
from kvmesh.base.limits import CLIENT_REPLY_GRACE_S, RENEWALS_PER_MESSAGE_MAX
from kvmesh.base.supervisor import supervised_thread
from kvmesh.client.connection import AgentSocket
from kvmesh.protocol import messages as protocol

RENEWALS_PER_LEASE = 3
RETRIES_PER_LEASE = 30
"""Attempts per lease period after a renewal got no reply. Faster retries keep the leases alive if the agent is busy."""


class Renewable(Protocol):
    """The leases granted for one get request, as `LeaseRenewer` sees them."""

    epoch: int
    """The epoch of the agent that granted the leases. It changes when the agent restarts."""
    session: int
    get: int
    begun: bool
    """The agent has replied to the get. Before that it may not know the leases yet."""

    def last_until(self, expires_s: float) -> None:
        """Set the expiry of the leases, on this process's monotonic clock. 0: they have expired."""


type Exchange = Callable[[list[tuple[int, int]]], tuple[int, list[bool]] | None]
"""A function that asks the agent to renew the leases of the given (session id, get id) pairs. It returns the agent's
epoch and, for each pair, whether the leases are still valid; or None if the agent did not respond."""


class RenewalConnection:
    """The connection of the thread that renews leases. Only that thread uses it."""

    def __init__(
        self,
        path: Path,
        timeout_s: float,
        call: Callable[[AgentSocket, protocol.Message, type[protocol.RenewReply]], protocol.RenewReply],
    ) -> None:
        """`call` sends a request and returns its reply."""
        self._path = path
        self._timeout_s = timeout_s
        self._call = call
        self._connection: AgentSocket | None = None

    def renew(self, gets: list[tuple[int, int]]) -> tuple[int, list[bool]] | None:
        """Ask the agent to renew leases, connecting first if necessary. See `Exchange`."""
        try:
            connection = self._connected()
            lasting: list[bool] = []
            for start in range(0, len(gets), RENEWALS_PER_MESSAGE_MAX):
                batch = gets[start : start + RENEWALS_PER_MESSAGE_MAX]
                request = protocol.RenewLeasesRequest(connection.next_id(), batch)
                lasting += self._call(connection, request, protocol.RenewReply).lasting
        except (KVMeshError, OSError):
            return None
        return connection.welcome.epoch, lasting

    def close(self) -> None:
        """Disconnect. The next renewal connects again."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _connected(self) -> AgentSocket:
        if self._connection is None or self._connection.gone():
            self.close()
            self._connection = AgentSocket(self._path, timeout_s=max(self._timeout_s, CLIENT_REPLY_GRACE_S))
            os.close(self._connection.arena_fd)
        return self._connection


class LeaseRenewer:
    """Renews all leases of one client."""

    def __init__(self, lease_s: float, exchange: Exchange, end: Callable[[], None]) -> None:
        """`end` is a cleanup callback, which the renewal thread calls just before it exits."""
        self._lease_s = lease_s
        self._exchange = exchange
        self._end = end
        # A finaliser may call `discard` in the middle of any line. So the table has no lock, and is changed only by
        # atomic operations.
        self._living: dict[int, Renewable] = {}
        self._starting = threading.Lock()
        self._thread: threading.Thread | None = None
        self._wake = threading.Event()
        self._closed = False

    def add(self, leases: Renewable) -> None:
        """Renew `leases` until they are discarded."""
        self._living[id(leases)] = leases
        if self._thread is None:
            self._start_thread(leases)

    def discard(self, leases: Renewable) -> None:
        """Stop renewing `leases`. Safe in a finaliser."""
        self._living.pop(id(leases), None)
        if self._closed and not self._living:
            self._wake.set()

    def close(self) -> None:
        """Stop the renewal thread once no leases are left. Joins it, unless tensor views still hold leases."""
        self._closed = True
        self._wake.set()
        thread = self._thread
        if thread is not None and not self._living and thread is not threading.current_thread():
            thread.join()

    def _start_thread(self, leases: Renewable) -> None:
        with self._starting:
            if self._thread is not None:
                return
            self._wake.clear()
            thread = supervised_thread("kvmesh-leases", self._run)
            try:
                thread.start()
            except RuntimeError:
                self.discard(leases)
                raise AgentUnavailableError(
                    "cannot start the thread that renews leases: raise this process's thread limit "
                    "(ulimit -u, TasksMax=, --pids-limit)"
                ) from None
            self._thread = thread

    def _run(self) -> None:
        idle = False
        has_failed = False
        while True:
            attempts = RETRIES_PER_LEASE if has_failed else RENEWALS_PER_LEASE
            self._wake.wait(self._lease_s / attempts)
            self._wake.clear()

            living = list(self._living.values())
            if not living and (idle or self._closed):
                with self._starting:
                    if not self._living:
                        self._thread = None
                        break
            idle = not living
            has_failed = bool(living) and not self._renew(living)
        self._end()

    def _renew(self, living: list[Renewable]) -> bool:
        """Renew these leases once. Returns whether the agent has responded."""
        asked_s = time.monotonic()
        begun = [leases.begun for leases in living]
        reply = self._exchange([(leases.session, leases.get) for leases in living])
        if reply is None:
            return False  # the leases will expire, unless a later renewal succeeds in time

        epoch, lasting = reply
        for leases, known, lasts in zip(living, begun, lasting, strict=True):
            if leases.epoch != epoch:
                # The agent that granted the leases has exited. Nothing writes to its arena, so the data stays valid.
                leases.last_until(float("inf"))
            elif lasts:
                leases.last_until(asked_s + self._lease_s)
            elif known:
                leases.last_until(0.0)
        return True


class HitLeases:
    """Reference-counts the tensor views of one `Hit`, to release each chunk's lease when it is not in use any more.

    Thread-safe, and safe to call from a finaliser."""

    def __init__(
        self, connection: AgentSocket, get: int, expires_s: float, on_over: Callable[[HitLeases], None] = lambda _: None
    ) -> None:
        """`get`: the id of the get request, which was sent on `connection`.
        `expires_s`: when the leases expire, on the monotonic clock.
        `on_over`: called once all leases are released."""
        self.epoch = connection.welcome.epoch
        self.session = connection.welcome.session
        self.get = get
        self.begun = False
        self._connection = connection
        self._expires_s = expires_s
        self._on_over = on_over
        self._views: dict[int, int] = {}  # offset -> views that are alive
        self._ended: set[int] = set()  # offsets whose lease is returned with their last view
        # Re-entrant: the garbage collector may end a view in the middle of any line here, in this same thread.
        self._lock = threading.RLock()
        connection.retain()
        self._held = True
        self._was_returned_in_time = False

    def last_until(self, expires_s: float) -> None:
        """See `Renewable`. Leases that have expired stay expired."""
        if self._expires_s > time.monotonic():
            self._expires_s = expires_s

    def check(self) -> None:
        """Raises `LeaseError` if the leases ran out before they were returned: the extents may have been reused."""
        if time.monotonic() >= self._expires_s and not self._was_returned_in_time:
            raise LeaseError(
                "the leases of this hit expired, because this process was stopped or the agent did not respond for too "
                "long: discard the data copied from it, and get the chain again"
            )

    def look_at(self, offset: int) -> Callable[[], None]:
        """Count a new view of `offset`. Call the returned function when that view is freed."""
        with self._lock:
            self._views[offset] = self._views.get(offset, 0) + 1
        return functools.partial(self._gone, [offset])

    def end(self, offsets: list[int]) -> None:
        """Release the leases at `offsets` when the hit is closed. If a chunk still has views, its release is deferred
        until the last of them is freed."""
        with self._lock:
            has_views = bool(self._views)  # otherwise there are no views, and there will be none
            if has_views:
                # A view may end between any two lines here, in this very thread. So all offsets are first marked as
                # ended. After that each offset is taken out, and its lease returned, exactly once: here, or by its last
                # view.
                self._ended.update(offsets)
                offsets = [offset for offset in offsets if offset in self._ended and offset not in self._views]
                self._ended.difference_update(offsets)
        self._return(offsets, all_=not has_views)

    def _gone(self, view: list[int]) -> None:
        with self._lock:
            if not view:
                return  # ignore a second call, which happens if creating the view failed
            offset = view.pop()
            self._views[offset] -= 1
            if self._views[offset]:
                return
            del self._views[offset]
            ended = offset in self._ended
            self._ended.discard(offset)

        if ended:
            self._return([offset])

    def _return(self, offsets: list[int], *, all_: bool = False) -> None:
        with self._lock:
            is_over = self._held and not self._views and not self._ended
            if is_over:
                self._held = False
                # Record this before notifying the agent, which then answers any in-flight renewal with "expired".
                self._was_returned_in_time = time.monotonic() < self._expires_s

        if offsets:
            self._connection.notify(protocol.ReleaseLeasesRequest(0, self.get, [] if all_ else offsets))
        if is_over:
            self._on_over(self)
            self._connection.release()
