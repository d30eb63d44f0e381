"""The gets of one client, from the request until the last lease is returned.

Each get has a lease (`kvmesh.agent.store.client_leases`). A get whose chunks are all in memory is answered at once; any
other becomes a `PendingGet`. Runs on the agent's event loop.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from typing import Final

from kvmesh.agent.sessions.arguments import chain_of, slice_of
from kvmesh.agent.sessions.context import AgentContext
from kvmesh.agent.sessions.gets import PendingGet, by_key, get_record, lease_local, progress_message
from kvmesh.agent.sessions.lookups import fetch_request
from kvmesh.agent.store.client_leases import ClientLease
from kvmesh.agent.usage.engine_loads import ProcessId
from kvmesh.base.errors import CallerError, ProtocolError
from kvmesh.cost.estimates import FetchRequest
from kvmesh.keys.namespace import Namespace, with_parents
from kvmesh.node.views.misses import Miss
from kvmesh.protocol import messages as protocol
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

LEASES_PER_CLIENT_MAX: Final = 4096
"""The maximum number of gets per connection that hold leases at the same time."""
OWNED_CHUNKS_MAX: Final = 1_000_000
"""The maximum number of chunks that one connection may have leased."""


class OpenGets:
    """The gets of one session that wait for peers or hold leases."""

    def __init__(
        self,
        context: AgentContext,
        session: int,
        send: Callable[[protocol.Message], None],
        is_busy: Callable[[], bool],
    ) -> None:
        """Track the gets of the session with the number `session`.

        `send`: writes a message to the client.
        `is_busy`: returns whether the connection has reached its limit of pending requests.
        """
        self._context = context
        self._session = session
        self._send = send
        self._is_busy = is_busy
        self.pending: set[PendingGet] = set()
        """The gets that wait for peers."""

    def begin(self, engine: ProcessId, space: Namespace, request: protocol.GetRequest) -> None:
        """Lease the local chunks of a chain, and fetch the others. Raises `CallerError` if a limit is exceeded."""
        context = self._context
        part = slice_of(space, request.part)
        keys = chain_of(request.keys)
        if context.leases.count(self._session) >= LEASES_PER_CLIENT_MAX:
            raise CallerError("this connection has too many unreleased hits: release some before the next get")

        now = time.monotonic()
        wanted = fetch_request(context, engine, request, space, now, part)
        context.held.retention.used(keys)
        lease = context.leases.open(self._session, request.id, request.lease_s, now)
        lease.is_transient = request.is_transient

        held = lease_local(context.store, lease, keys, part)
        complete = len(held) == len(keys)
        if self._leases_too_much() or (not complete and self._is_busy()):
            context.leases.end(self._session, request.id)
            raise CallerError("this connection has too many requests or leases open: wait for some to finish")

        if complete:
            lease.found = held
            self._send(progress_message(request.id, held, part, final=True))
            self._count(engine, space, request.is_reported, keys, wanted, now, len(keys))
            if not held:  # an empty chain: no release will follow
                self._end_if_unused(lease)
        else:
            pending = PendingGet(
                id=request.id,
                store=context.store,
                fetcher=context.fetcher,
                miss_reasons=context.misses,
                send=self._send,
                on_end=functools.partial(self._end_get, engine, space, request.is_reported),
                lease=lease,
                keys=with_parents(keys, request.parent),
                held=by_key(held, keys, part),
                request=wanted,
                began_s=now,
            )
            self.pending.add(pending)
            lease.busy = True
            pending.begin()

    def watch(self, request: protocol.WatchRequest) -> None:
        """Report each chunk of a get as it arrives."""
        for pending in [pending for pending in self.pending if pending.id == request.get]:
            pending.watch()

    def stop(self, request: protocol.StopGetRequest) -> None:
        """End a get early, and release the chunks that the client does not know of."""
        pending = next((pending for pending in self.pending if pending.id == request.get), None)
        if pending is not None:
            pending.stop(request.known)
            return

        lease = self._context.leases.find(self._session, request.get)
        if lease is not None:  # the client has not read the last report
            for chunk in lease.found[request.known :]:
                self._context.store.release(lease, chunk)
            self._end_if_unused(lease)

    def release(self, request: protocol.ReleaseLeasesRequest) -> None:
        """Release some or all chunks of a get. Raises `ProtocolError` for a chunk that it has not leased."""
        lease = self._context.leases.find(self._session, request.get)
        if lease is None:
            return  # it had expired, and everything was returned then
        if not request.offsets:
            self._context.leases.end(self._session, request.get)
            return

        for offset in request.offsets:
            chunk = self._context.store.leased(lease, offset)
            if chunk is None:
                raise ProtocolError(f"the client released offset {offset} without holding a lease on it")
            self._context.store.release(lease, chunk)
        self._end_if_unused(lease)

    def close(self) -> None:
        """Cancel all gets and end all leases, at the end of the session."""
        for pending in list(self.pending):
            pending.cancel()
        self._context.leases.end_session(self._session)

    # --- internals -------------------------------------------------------------------------------------------------
    def _end_get(self, engine: ProcessId, space: Namespace, is_reported: bool, pending: PendingGet) -> None:
        self.pending.discard(pending)
        pending.lease.busy = False
        pending.lease.found = pending.chunks

        self._count(
            engine,
            space,
            is_reported,
            keys=pending.keys,
            wanted=pending.request,
            began_s=pending.began_s,
            found=pending.found,
            fetched=pending.fetched,
            misses=pending.misses,
        )
        self._end_if_unused(pending.lease)

    def _count(
        self,
        engine: ProcessId,
        space: Namespace,
        is_reported: bool,
        keys: Sequence[bytes],
        wanted: FetchRequest,
        began_s: float,
        found: int,
        fetched: int = 0,
        misses: Sequence[Miss] = (),
    ) -> None:
        """Record the statistics of a finished get. The reply has already been sent."""
        if is_reported:
            self._context.held.served((), keys[:found])  # the engine's `RequestReport` counts the requested keys
            self._context.usage.count_chunks(found, fetched)
            return

        self._context.held.served(keys, keys[:found])
        record = get_record(
            "get",
            engine.pid,
            space,
            began_s,
            chunks=len(keys),
            found=found,
            misses=misses,
            fetched=fetched,
            bytes_moved=fetched * wanted.size_bytes,
        )
        rate = wanted.prefill_tokens_per_s or self._context.engines.rate(began_s)
        self._context.usage.count_get(record, keys, wanted, space.shard[1], rate)

    def _end_if_unused(self, lease: ClientLease) -> None:
        """End a lease once it covers no chunks and its get has finished."""
        leases = self._context.leases
        over = not lease.busy and not self._context.store.lease_count(lease)
        if over and leases.find(lease.session, lease.get) is lease:  # a newer get may have reused the id
            leases.end(lease.session, lease.get)

    def _leases_too_much(self) -> bool:
        leases = self._context.leases
        if leases.count(self._session) * CHAIN_CHUNKS_MAX <= OWNED_CHUNKS_MAX:
            return False
        return sum(self._context.store.lease_count(lease) for lease in leases.of(self._session)) > OWNED_CHUNKS_MAX
