"""Client leases, one for each get. A lease ends when all its chunks are released, the client exits, or it expires.

A client sets how long a lease lasts, and renews it while it runs. A process that is stopped or hangs renews nothing. It
loses its leases after seconds, even if its connection is still open. Before it uses a chunk again, it detects the
expiry on the monotonic clock (`kvmesh.client.hit`), which it shares with the agent since both run on one host.

A reservation does not expire. A stopped writer may continue at any time, and would corrupt an extent that had been
given to another chunk. So the extent is freed only when the kernel reports that the writer is gone.

Sans-IO. A lease is an owner in the store. Runs on the agent's event loop.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from kvmesh.agent.store.chunk import Chunk
from kvmesh.agent.store.store import Store
from kvmesh.base.limits import LEASE_S_MAX, LEASE_S_MIN


class ClientLease(msgspec.Struct, eq=False):
    """The lease on all chunks of one get. It is registered with the store as the owner of those chunks' leases."""

    session: int
    get: int
    lease_s: float
    expires_s: float
    """When the lease ends, on the agent's monotonic clock."""
    busy: bool = False
    """The get is still running, and may lease more chunks."""
    found: Sequence[Chunk] = ()
    """The prefix of chunks that was reported to the client when the get ended."""
    is_transient: bool = False
    """Once the lease ends, the chunks that were fetched for it are evicted first."""


class ClientLeaseTable:
    """All client leases of one agent."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._sessions: dict[int, dict[int, ClientLease]] = {}
        self.expired = 0
        """Leases that ended because nobody renewed them."""

    def __len__(self) -> int:
        return sum(map(len, self._sessions.values()))

    def count(self, session: int) -> int:
        """How many leases a session has."""
        return len(self._sessions.get(session, ()))

    def of(self, session: int) -> list[ClientLease]:
        """All leases of a session."""
        return list(self._sessions.get(session, {}).values())

    def open(self, session: int, get: int, lease_s: float, now: float) -> ClientLease:
        """Open a lease for the get with the id `get` in `session`. Ends any earlier lease with the same id."""
        self.end(session, get)
        lease_s = min(lease_s, LEASE_S_MAX) if lease_s > LEASE_S_MIN else LEASE_S_MIN  # NaN gets the minimum

        lease = ClientLease(session, get, lease_s, now + lease_s)
        self._sessions.setdefault(session, {})[get] = lease
        self._store.add_owner(lease)
        return lease

    def find(self, session: int, get: int) -> ClientLease | None:
        """The lease of a get, if it is open."""
        return self._sessions.get(session, {}).get(get)

    def renew(self, session: int, get: int, now: float) -> bool:
        """Extend a lease by its duration. False if it has ended: its chunks may have been evicted."""
        lease = self.find(session, get)
        if lease is None:
            return False
        if lease.expires_s <= now:
            self._expire(lease)
            return False

        lease.expires_s = now + lease.lease_s
        return True

    def end(self, session: int, get: int) -> None:
        """End the lease of a get, and release all chunks that it still covers."""
        leases = self._sessions.get(session, {})
        lease = leases.pop(get, None)
        if lease is None:
            return

        self._store.drop_owner(lease)
        if lease.is_transient:
            fetched = [
                chunk.key
                for chunk in reversed(lease.found)
                if chunk.fetched_from and self._store.get(chunk.key) is chunk
            ]
            self._store.order.demote(fetched)

        if not leases:
            del self._sessions[session]

    def end_session(self, session: int) -> None:
        """End all leases of a client that has disconnected."""
        for lease in self.of(session):
            self.end(session, lease.get)

    def expire(self, now: float) -> int:
        """End the leases whose time is over. Returns how many."""
        expired = [lease for leases in self._sessions.values() for lease in leases.values() if lease.expires_s <= now]
        for lease in expired:
            self._expire(lease)
        return len(expired)

    def _expire(self, lease: ClientLease) -> None:
        self.expired += 1
        self.end(lease.session, lease.get)
