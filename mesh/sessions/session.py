"""One client's connection, on the agent's side: its requests, its leases, its reservations.

A session is the owner of its client's reservations in the store. It has a lease for each get
(`kvmesh.store.client_leases`). When the connection closes, the kernel reports it, and everything is returned at once.
It does not matter whether the client exited, crashed, was killed or broke the protocol.

Requests that need no peer are answered at once. A `GetRequest` or a query that waits for peers runs beside the others,
so a slow chain never delays the requests behind it. A connection has at most `CLIENT_REQUESTS_MAX` of these. Runs on
the agent's loop. It never touches the bytes of chunks.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, cast

from msgspec.structs import replace

from kvmesh.fetch.events import FetchRequest
from kvmesh.keys import descriptions as spaces
from kvmesh.keys.namespace import Namespace, with_parents
from kvmesh.limits import AGENT_HELLO_TIMEOUT_S
from kvmesh.protocol import messages as protocol
from kvmesh.protocol.blobs import unpack_checksums, unpack_keys
from kvmesh.protocol.frames import FrameReader
from kvmesh.queries.misses import Miss
from kvmesh.routing.loads import ProcessId, valid_rate
from kvmesh.sessions.arguments import chain_of, served_space, slice_of
from kvmesh.sessions.context import AgentContext
from kvmesh.sessions.gets import PendingGet, by_key, get_record, lease_local, progress_message
from kvmesh.sessions.handshake import refusal, send_welcome
from kvmesh.sessions.requests import count_request, remember_prompt
from kvmesh.store.client_leases import ClientLease
from kvmesh.transport.errors import (
    CallerError,
    ChunkTooLargeError,
    NamespaceError,
    ProtocolError,
)
from kvmesh.transport.interface import Slice
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX, DEADLINE_MAX_S, MIB

CLIENT_REQUESTS_MAX: Final = 64
"""Requests of one connection that an agent works on at once."""
LEASES_PER_CLIENT_MAX: Final = 4096
"""Gets of one connection that still have leases."""
OWNED_CHUNKS_MAX: Final = 1_000_000
"""Leases and reservations of one connection."""
SESSION_BACKLOG_BYTES_MAX: Final = 16 * MIB
"""Answers that wait because the client does not read them. Beyond it the connection is closed."""
STALL_S_MIN: Final = 0.01
"""A get is woken at its stall time, which a client chooses."""

ChainRequest = protocol.GetRequest | protocol.LookupRequest | protocol.PrefetchRequest

log = logging.getLogger(__name__)


class Session(asyncio.Protocol):
    """One connection. The loop calls its methods. `on_gone` is called at its end."""

    def __init__(
        self, context: AgentContext, on_gone: Callable[[Session], None], refused_user: int | None = None
    ) -> None:
        """`refused_user`: the client is a process of this user, and is told that it may not use the agent."""
        self._context = context
        self._refused_user = refused_user
        self._on_gone = on_gone
        self._number = next(context.numbers)
        self._loop = asyncio.get_running_loop()
        self._reader = FrameReader()
        self._transport: asyncio.Transport
        self._welcomed = False
        self._engine = ProcessId(0)
        """The client's process, which may have several connections."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._gets: set[PendingGet] = set()
        self._spaces = protocol.OpenSpaces()
        self._hello_timer: asyncio.TimerHandle

    # --- called by asyncio -----------------------------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._context.store.add_owner(self)
        self._hello_timer = self._loop.call_later(AGENT_HELLO_TIMEOUT_S, self._transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        self._hello_timer.cancel()
        for task in self._tasks:
            task.cancel()
        for pending in list(self._gets):
            pending.cancel()
        self._context.leases.end_session(self._number)
        self._context.store.drop_owner(self)
        self._scratch(0)
        for space_id in self._spaces:
            self._context.catalog.closed(space_id)
        if self._welcomed:
            self._context.connections[self._engine] -= 1
            if not self._context.connections[self._engine]:
                del self._context.connections[self._engine]
                self._context.gpu_copies.forget(self._engine)
                self._context.engines.ended(self._engine)
                if self._engine in self._context.engine_processes:
                    self._context.engine_processes.remove(self._engine)
                    log.info("the engine with pid %d has disconnected", self._engine.pid)
        self._on_gone(self)

    def data_received(self, data: bytes) -> None:
        try:
            for body in self._reader.feed(data):
                if not self._welcomed:
                    self._greet(body)
                else:
                    self._handle(protocol.decode_request(body))
                if self._transport.is_closing():
                    return
        except ProtocolError as error:
            log.warning("a client was disconnected: %s", error)
            self._send(protocol.failure(0, error))
            self._transport.close()

    def close(self) -> None:
        """End the connection, and take back all that the client has."""
        self._transport.abort()

    # --- inside ----------------------------------------------------------------------------------------------------
    def _greet(self, body: bytes) -> None:
        context, version = self._context, protocol.hello_version(body)
        if (error := refusal(context, version, self._refused_user)) is not None:
            self._send(protocol.failure(0, error))
            self._transport.close()
            return
        self._hello_timer.cancel()
        hello = protocol.decode_request(body)
        assert isinstance(hello, protocol.Hello)
        self._engine = ProcessId(hello.pid, hello.process)
        send_welcome(context, self._transport.get_extra_info("socket").fileno(), version, self._number)
        self._welcomed = True
        context.connections[self._engine] += 1

    def _send(self, message: protocol.Message) -> None:
        if self._transport.is_closing():
            return
        self._transport.write(protocol.frame(message))
        if self._transport.get_write_buffer_size() > SESSION_BACKLOG_BYTES_MAX:
            log.warning("a client was disconnected: it does not read its replies")
            self._transport.abort()

    def _handle(self, request: protocol.Request) -> None:
        if isinstance(request, ChainRequest) and not self._is_busy:
            held, directory = self._context.store.get, self._context.directory
            if directory.is_short:
                missing = [key for key in unpack_keys(request.keys) if not held(key)]
                if controllers := directory.controllers(missing):
                    self._spawn(self._handle_later(request, missing, controllers))
                    return
        self._handle_now(request)

    async def _handle_later(self, request: ChainRequest, missing: list[bytes], controllers: list[str]) -> None:
        """The wait for a controller is a part of the request's deadline."""
        began_s, directory = time.monotonic(), self._context.directory
        with directory.told(missing, await directory.ask(missing, controllers, request.deadline_s)):
            self._handle_now(replace(request, deadline_s=request.deadline_s - (time.monotonic() - began_s)))

    def _handle_now(self, request: protocol.Request) -> None:
        try:
            reply = self._reply(request)
            if reply is not None:
                self._send(reply)
        except CallerError as error:  # of an answer that is too large as well
            self._send(protocol.failure(request.id, error))

    def _reply(self, request: protocol.Request) -> protocol.Message | None:
        store, held = self._context.store, self._context.held
        match request:
            case protocol.GetRequest():
                self._get(request)
                return None
            case protocol.ReleaseLeasesRequest():
                self._release(request)
                return None
            case protocol.WatchRequest():
                for pending in [pending for pending in self._gets if pending.id == request.get]:
                    pending.watch()
                return None
            case protocol.StopGetRequest():
                self._stop_get(request)
                return None
            case protocol.RenewLeasesRequest():
                renew, now = self._context.leases.renew, time.monotonic()
                return protocol.RenewReply(request.id, [renew(session, get, now) for session, get in request.gets])
            case protocol.SuspectRequest():
                self._context.inspector.suspect(request.key)
                return None
            case protocol.ReserveRequest():
                return protocol.ReserveReply(request.id, self._reserve(request))
            case protocol.CommitRequest():
                return protocol.CountReply(request.id, self._commit(request))
            case protocol.AbandonRequest():
                for key in unpack_keys(request.keys):
                    store.abandon(self, key)
                return None
            case protocol.ScratchRequest():
                offset = self._scratch(request.size_bytes)
                return None if offset is None else protocol.ReserveReply(request.id, [offset])
            case protocol.FallbackReport() | protocol.RegisteredReport():
                self._context.gpu_copies.add(self._engine, request)
                return None
            case protocol.OpenSpaceRequest():
                return protocol.OpenSpaceReply(request.id, self._open_space(request))
            case protocol.PrefetchRequest():
                return protocol.CountReply(request.id, self._prefetch(request))
            case protocol.LookupRequest():
                return self._lookup(request)
            case protocol.PinRequest():
                keys = unpack_keys(request.keys)
                change = functools.partial(held.retention.prolong, pinned=True) if request.pinned else held.unpin
                return protocol.CountReply(request.id, change(keys))
            case protocol.KeepRequest():
                return protocol.CountReply(request.id, held.keep(unpack_keys(request.keys), request))
            case protocol.DeleteRequest():
                self._spawn_checked(self._confirm, request.id, held.delete(unpack_keys(request.keys)))
                return None
            case protocol.LoadReport():
                self._note_engine()
                self._context.engines.tell(
                    self._engine,
                    time.monotonic(),
                    queue_tokens=request.queue_tokens,
                    open_requests=request.open_requests,
                    rate=request.prefill_tokens_per_s,
                    serves={name: served_space(held, name, space) for name, space in request.serves.items()},
                    url=request.url,
                    serves_all=request.serves_all,
                    role=request.role,
                    namespaces=request.namespaces,
                    report=request.report,
                )
                return None
            case protocol.RequestReport():
                self._note_engine()
                space = self._space(request.space_id) if request.space_id else None
                return protocol.CountReply(request.id, count_request(self._context, self._engine, space, request))
            case protocol.PromptReport():
                remember_prompt(self._context, self._engine, request)
                return None
            case protocol.QueryRequest():
                answer = self._context.queries.answer(request.body, is_local=True)
                if isinstance(answer, bytes):
                    return protocol.QueryReply(request.id, answer)
                self._spawn_checked(self._answer_later, request.id, answer)
                return None
            case protocol.Hello():
                raise ProtocolError("the client sent hello twice")

    def _open_space(self, request: protocol.OpenSpaceRequest) -> list[str]:
        space = spaces.namespace_from_json(request.space)
        if space.chunk_bytes > self._context.arena.size_bytes:
            raise ChunkTooLargeError(
                f"a chunk of this namespace has {space.chunk_bytes} bytes, but the host memory cache of agent "
                f"{self._context.node!r} has only {self._context.arena.size_bytes}: start the agent with more --memory"
            )
        catalog = self._context.catalog
        if space.id_bytes not in self._spaces:
            catalog.opened(space.id_bytes)
        if (oldest := self._spaces.add(space)) is not None:
            catalog.closed(oldest.id_bytes)
        return [] if (base := catalog.add(space)) is None else self._context.misses.notes(base)

    def _space(self, space_id: bytes) -> Namespace:
        space = self._spaces.get(space_id)
        if space is None:
            raise NamespaceError(f"unknown namespace {space_id.hex()}: open it on this connection first")
        return space

    def _reserve(self, request: protocol.ReserveRequest) -> list[int]:
        space = self._space(request.space_id)
        keys, parents = unpack_keys(request.keys), unpack_keys(request.parents)
        if len(keys) != len(parents):
            raise ProtocolError(f"got {len(keys)} chunk keys but {len(parents)} parents")
        store, now = self._context.store, time.monotonic()
        expires_s = None if request.ttl_s is None else now + request.ttl_s
        store.touch_piece((*keys, *parents))  # so that the front of a chain is not evicted to make room for its end
        reserve = functools.partial(
            store.reserve,
            self,
            space_id=request.space_id,
            size_bytes=space.chunk_bytes,
            pinned=request.pinned,
            expires_s=expires_s,
            now=now,
        )
        places, offsets = set(request.places[: -len(keys)]), []
        for key, parent, place in zip(keys, parents, ([0] * len(keys) + request.places)[-len(keys) :], strict=False):
            places.add(place)
            offsets.append(reserve(key, parent=parent, place=place, places=places))
        self._context.held.label(keys, request.label)
        return offsets

    def _commit(self, request: protocol.CommitRequest) -> int:
        keys = unpack_keys(request.keys)
        sums = unpack_checksums(request.checksums, len(keys))
        store, made = self._context.store, (time.time(), f"process {self._engine.pid}")
        stored = sum(store.commit(self, key, sum_, *made) is not None for key, sum_ in zip(keys, sums, strict=True))
        store.touch_piece(keys)
        return stored

    def _scratch(self, size_bytes: int) -> int | None:
        """See `ScratchRequest`. The extent has an owner of its own, for which no request commits."""
        store, owner = self._context.store, (self, "scratch")
        store.drop_owner(owner)
        if not size_bytes:
            return None
        store.add_owner(owner)
        return store.reserve(owner, b"scratch", b"", size_bytes, speculative=True)

    def _prefetch(self, request: protocol.PrefetchRequest) -> int:
        space = self._space(request.space_id)
        wanted = self._fetch_request(request, space, time.monotonic())
        return self._context.fetcher.prefetch(chain_of(request.keys), wanted)

    def _lookup(self, request: protocol.LookupRequest) -> protocol.LookupReply:
        space = self._space(request.space_id)
        keys = chain_of(request.keys)
        now = time.monotonic()
        wanted = self._fetch_request(request, space, now, slice_of(space, request.part))
        if request.each:
            wanted = replace(wanted, shards=request.shards or space.shard[1])
        node = "" if request.node == self._context.node else request.node
        found = self._context.fetcher.estimate(keys, wanted, node)
        if request.decides:
            self._context.held.retention.used(keys)
            self._context.held.served(keys[found.chunks :], ())  # a get asks for the others
            misses = self._context.misses.find(keys, found.chunks, found.reason, wanted.space_id)
            found_by = get_record(
                "lookup", self._engine.pid, space, now, chunks=len(keys), found=found.chunks, misses=misses
            )
            self._context.usage.count_lookup(found_by)
        local = found.missing[0] if found.missing else len(keys)
        local = local if node else self._context.held.prefix_length(keys, local)  # with those on disk
        fetch_s = self._context.fetcher.fetch_times(keys, found.missing, wanted, node) if request.each else []
        return protocol.LookupReply(request.id, local, found.chunks, fetch_s)

    def _note_engine(self) -> None:
        """Commands connect too. Only engines report a load or a request."""
        if self._engine not in self._context.engine_processes:
            self._context.engine_processes.add(self._engine)
            log.info("the engine with pid %d has connected", self._engine.pid)

    def _fetch_request(
        self, request: ChainRequest, space: Namespace, now: float, part: Slice | None = None
    ) -> FetchRequest:
        """What to fetch for a request. The request also says how fast its engine computes, and nothing else does."""
        # A connector's lookup of each chunk has the rate at those chunks' position, which is not the engine's.
        is_positional = isinstance(request, protocol.LookupRequest) and request.shards > 0
        rate = valid_rate(request.prefill_tokens_per_s)
        self._context.engines.tell(self._engine, now, rate=None if is_positional else rate)

        # A client may send any number as its deadline.
        within_s = min(request.deadline_s, DEADLINE_MAX_S) if request.deadline_s > 0 else 0.0
        wanted = FetchRequest.of(space, now + within_s, rate, part)
        stall_s = None if isinstance(request, protocol.LookupRequest) else request.stall_s
        return wanted if stall_s is None else replace(wanted, stall_s=max(stall_s, STALL_S_MIN))

    @property
    def _is_busy(self) -> bool:
        """Whether as many requests wait for peers as one connection may have."""
        return len(self._tasks) + len(self._gets) >= CLIENT_REQUESTS_MAX

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Work that waits for peers is a task. It ends with the connection."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _spawn_checked(self, work: Callable[..., Coroutine[Any, Any, None]], *arguments: Any) -> None:
        if self._is_busy:
            raise CallerError("this connection has too many requests open: wait for some to finish")
        self._spawn(work(*arguments))

    async def _confirm(self, id_: int, deleted: int) -> None:
        self._send(protocol.CountReply(id_, deleted, await self._context.held.confirm()))

    async def _answer_later(self, id_: int, answer: Callable[[], Coroutine[Any, Any, bytes]]) -> None:
        try:
            self._send(protocol.QueryReply(id_, await answer()))
        except CallerError as error:
            self._send(protocol.failure(id_, error))

    # --- get -------------------------------------------------------------------------------------------------------
    def _get(self, request: protocol.GetRequest) -> None:
        context = self._context
        space = self._space(request.space_id)
        part = slice_of(space, request.part)
        keys = chain_of(request.keys)
        if context.leases.count(self._number) >= LEASES_PER_CLIENT_MAX:
            raise CallerError("this connection has too many hits open: release some before requesting more")
        now = time.monotonic()
        wanted = self._fetch_request(request, space, now, part)
        context.held.retention.used(keys)
        lease = context.leases.open(self._number, request.id, request.lease_s, now)
        lease.is_transient = request.is_transient
        held = lease_local(context.store, lease, keys, part)
        complete = len(held) == len(keys)
        if self._leases_too_much() or (not complete and self._is_busy):
            context.leases.end(self._number, request.id)
            raise CallerError("this connection has too many requests or leases open: wait for some to finish")
        if complete:
            lease.found = held
            self._send(progress_message(request.id, held, part, final=True))
            self._count(space, request.is_reported, keys, wanted, now, len(keys))
            if not held:  # an empty chain: no release will follow
                self._done(lease)
        else:
            pending = PendingGet(
                id=request.id,
                store=context.store,
                fetcher=context.fetcher,
                miss_reasons=context.misses,
                send=self._send,
                on_end=functools.partial(self._end_get, space, request.is_reported),
                lease=lease,
                keys=with_parents(keys, request.parent),
                held=by_key(held, keys, part),
                request=wanted,
                began_s=now,
            )
            self._gets.add(pending)
            lease.busy = True
            pending.begin()

    def _end_get(self, space: Namespace, is_reported: bool, pending: PendingGet) -> None:
        self._gets.discard(pending)
        pending.lease.busy, pending.lease.found = False, pending.chunks
        self._count(
            space,
            is_reported,
            keys=pending.keys,
            wanted=pending.request,
            began_s=pending.began_s,
            found=pending.found,
            fetched=pending.fetched,
            misses=pending.misses,
        )
        self._done(pending.lease)

    def _count(
        self,
        space: Namespace,
        is_reported: bool,
        keys: Sequence[bytes],
        wanted: FetchRequest,
        began_s: float,
        found: int,
        fetched: int = 0,
        misses: Sequence[Miss] = (),
    ) -> None:
        """Count a get that is over. The client has its answer already."""
        self._context.held.served(() if is_reported else keys, keys[:found])  # a request counts once
        if is_reported:
            self._context.usage.count_chunks(found, fetched)
            return
        got = get_record(
            "get",
            self._engine.pid,
            space,
            began_s,
            chunks=len(keys),
            found=found,
            misses=misses,
            fetched=fetched,
            bytes_moved=fetched * wanted.size_bytes,
        )
        rate = wanted.prefill_tokens_per_s or self._context.engines.rate(began_s)
        self._context.usage.count_get(got, keys, wanted, space.shard[1], rate)

    def _done(self, lease: ClientLease) -> None:
        """End a lease if nothing is leased by it any more, and nothing will be."""
        leases = self._context.leases
        over = not lease.busy and not self._context.store.lease_count(lease)
        if over and leases.find(lease.session, lease.get) is lease:  # a new get may have the same number
            leases.end(lease.session, lease.get)

    def _stop_get(self, request: protocol.StopGetRequest) -> None:
        for pending in [pending for pending in self._gets if pending.id == request.get]:
            pending.stop(request.known)
            return
        lease = self._context.leases.find(self._number, request.get)
        if lease is not None:  # the client has not read the last report
            for chunk in lease.found[request.known :]:
                self._context.store.release(lease, chunk)
            self._done(lease)

    def _release(self, request: protocol.ReleaseLeasesRequest) -> None:
        lease = self._context.leases.find(self._number, request.get)
        if lease is None:
            return  # it had expired, and everything was returned then
        if not request.offsets:
            self._context.leases.end(self._number, request.get)
            return
        for offset in request.offsets:
            chunk = self._context.store.leased(lease, offset)
            if chunk is None:
                raise ProtocolError(f"the client released offset {offset} without holding a lease on it")
            self._context.store.release(lease, chunk)
        self._done(lease)

    def _leases_too_much(self) -> bool:
        leases, store = self._context.leases, self._context.store
        if leases.count(self._number) * CHAIN_CHUNKS_MAX <= OWNED_CHUNKS_MAX:
            return False
        return sum(store.lease_count(lease) for lease in leases.of(self._number)) > OWNED_CHUNKS_MAX
