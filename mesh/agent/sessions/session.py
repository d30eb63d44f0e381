"""One client's connection, on the agent's side: the handshake, and the dispatch of its requests.

The session's parts own what the client holds: `SessionSpaces` its namespaces, `SessionPuts` its reservations, and
`OpenGets` its leases. When the connection closes, the kernel reports it, and everything is returned at once. It does
not matter whether the client exited, crashed, was killed or broke the protocol.

Requests that need no peer are answered at once. A `GetRequest` or a query that waits for peers runs beside the others,
so a slow chain never delays the requests behind it. A connection has at most `CLIENT_REQUESTS_MAX` of these. Runs on
the agent's event loop. It never touches the bytes of chunks.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, assert_never, cast

from msgspec.structs import replace

from kvmesh.agent.sessions.arguments import reported_chains, request_chain
from kvmesh.agent.sessions.context import AgentContext
from kvmesh.agent.sessions.lookups import ChainRequest, lookup, prefetch
from kvmesh.agent.sessions.open_gets import OpenGets
from kvmesh.agent.sessions.puts import SessionPuts
from kvmesh.agent.sessions.requests import count_request, record_load, remember_prompt
from kvmesh.agent.sessions.spaces import SessionSpaces
from kvmesh.agent.usage.engine_loads import ProcessId
from kvmesh.base.errors import AgentUnavailableError, CallerError, KVMeshError, ProtocolError
from kvmesh.base.limits import AGENT_HELLO_TIMEOUT_S, AGENT_PROTOCOL_VERSION
from kvmesh.base.tasks import spawn
from kvmesh.base.units import MIB
from kvmesh.protocol import messages as protocol
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.engine_report import REFUSAL, Notice
from kvmesh.protocol.frames import FrameReader
from kvmesh.protocol.queries.table import Access, Deferred

CLIENT_REQUESTS_MAX: Final = 64
"""The maximum number of pending requests per connection."""
SESSION_BACKLOG_BYTES_MAX: Final = 16 * MIB
"""The limit on buffered replies that a client has not read. A connection that exceeds it is closed."""

log = logging.getLogger(__name__)


def refusal(context: AgentContext, hello: protocol.Hello, refused_user: int | None) -> KVMeshError | None:
    """Why a client is not served; None if it is. A refusal is counted."""
    # The user comes first: a stranger must not be able to send the routers' requests to a URL.
    if refused_user is not None:
        context.refused_clients["user"] += 1
        return AgentUnavailableError(
            f"the agent {context.node!r} runs as user {os.getuid()}, and this process as user {refused_user}: start "
            "the agent with --socket-group GROUP, a group that both users are in"
        )

    if hello.version != AGENT_PROTOCOL_VERSION:
        context.refused_clients["version"] += 1
        return _refuse_protocol(context, hello)
    return None


def _refuse_protocol(context: AgentContext, hello: protocol.Hello) -> ProtocolError:
    now = time.monotonic()
    versions = f"speaks protocol version {AGENT_PROTOCOL_VERSION} and the client version {hello.version}"
    remedy = "install the agent's release of kvmesh where the client runs"
    if hello.engine_url:
        notice = Notice(f"kvmesh shares nothing, because its agent {versions}", remedy, REFUSAL)
        context.engines.tell_refused(ProcessId(hello.pid, hello.process), now, hello.engine_url, notice)

    error = ProtocolError(f"the agent {context.node!r} {versions}: {remedy}")
    if context.refusal_warnings.is_due("version", now):  # a refused engine retries for ever
        log.warning("a client was refused: %s", error)
    return error


def send_welcome(context: AgentContext, descriptor: int, session: int) -> None:
    """Accept a client. Nothing may have been written to its socket `descriptor` yet."""
    size_bytes = context.arena.size_bytes
    welcome = protocol.Welcome(0, AGENT_PROTOCOL_VERSION, context.node, context.epoch, size_bytes, session)

    # Bypass asyncio, so that the frame and the arena's file descriptor go out in one message. Wrap the socket instead
    # of duplicating it, since the process may have run out of file descriptors.
    raw = socket.socket(fileno=descriptor)
    try:
        socket.send_fds(raw, [protocol.frame(welcome)], [context.arena.fileno()])
    finally:
        raw.detach()


class Session(asyncio.Protocol):
    """The asyncio protocol of one client connection. `on_gone` is called when the connection closes."""

    def __init__(
        self, context: AgentContext, on_gone: Callable[[Session], None], refused_user: int | None = None
    ) -> None:
        """`refused_user`: the client's uid, if that user may not use the agent. The handshake then sends an error."""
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
        self._hello_timer: asyncio.TimerHandle

        self._tasks: set[asyncio.Task[None]] = set()
        """Pending requests, other than gets, that wait for peers or disks. They are cancelled on disconnect."""
        self._spaces = SessionSpaces(context)
        self._puts = SessionPuts(context)
        self._gets = OpenGets(context, self._number, self._send, self._is_busy)

    # --- called by asyncio -----------------------------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._puts.open()
        self._hello_timer = self._loop.call_later(AGENT_HELLO_TIMEOUT_S, self._transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        self._hello_timer.cancel()
        for task in self._tasks:
            task.cancel()

        self._gets.close()
        del self._gets  # it refers to this session, whose namespaces would stay until a garbage collection
        self._puts.close()
        self._spaces.close()

        if self._welcomed:
            self._forget_connection()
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
        """Abort the connection, which releases the client's leases, reservations and namespaces."""
        self._transport.abort()

    # --- internals -------------------------------------------------------------------------------------------------
    def _greet(self, body: bytes) -> None:
        context = self._context
        hello = protocol.decode_hello(body)
        error = refusal(context, hello, self._refused_user)
        if error is not None:
            self._send(protocol.failure(0, error))
            self._transport.close()
            return

        self._hello_timer.cancel()
        self._engine = ProcessId(hello.pid, hello.process)

        send_welcome(context, self._transport.get_extra_info("socket").fileno(), self._number)
        self._welcomed = True
        context.connections[self._engine] += 1

    def _forget_connection(self) -> None:
        """Count this connection as closed. If it was the client process's last one, treat the process as exited."""
        context = self._context
        engine = self._engine
        context.connections[engine] -= 1
        if context.connections[engine]:
            return

        del context.connections[engine]
        context.gpu_copies.forget(engine)
        context.engines.ended(engine)
        if engine in context.engine_processes:
            context.engine_processes.remove(engine)
            log.info("the engine with pid %d has disconnected", engine.pid)

    def _send(self, message: protocol.Message) -> None:
        if self._transport.is_closing():
            return
        self._transport.write(protocol.frame(message))
        if self._transport.get_write_buffer_size() > SESSION_BACKLOG_BYTES_MAX:
            log.warning("a client was disconnected: it does not read its replies")
            self._transport.abort()

    def _handle(self, request: protocol.Request) -> None:
        directory = self._context.directory
        if isinstance(request, ChainRequest) and directory.is_short and not self._is_busy():
            held = self._context.store.get
            missing = [key for key in unpack_keys(request.keys) if not held(key)]
            controllers = directory.controllers(missing)
            if controllers:
                spawn(self._handle_later(request, missing, controllers), self._tasks)
                return
        self._handle_now(request)

    async def _handle_later(self, request: ChainRequest, missing: list[bytes], controllers: list[str]) -> None:
        """Ask a controller for the chunks that this node's index lacks. The wait counts against the deadline."""
        directory = self._context.directory
        began_s = time.monotonic()
        locations = await directory.ask(missing, controllers, request.deadline_s)

        with directory.told(missing, locations):
            self._handle_now(replace(request, deadline_s=request.deadline_s - (time.monotonic() - began_s)))

    def _handle_now(self, request: protocol.Request) -> None:
        try:
            reply = self._reply(request)
            if reply is not None:
                self._send(reply)
        except CallerError as error:  # also raised for a reply that is too large
            self._send(protocol.failure(request.id, error))

    def _reply(self, request: protocol.Request) -> protocol.Message | None:
        """Serve a request, and return its reply. None if it has no reply, or if that is sent separately."""
        context = self._context
        match request:
            case protocol.GetRequest():
                self._gets.begin(self._engine, self._spaces.get(request.space_id), request)
            case protocol.ReleaseLeasesRequest():
                self._gets.release(request)
            case protocol.WatchRequest():
                self._gets.watch(request)
            case protocol.StopGetRequest():
                self._gets.stop(request)
            case protocol.RenewLeasesRequest():
                return self._renew(request)
            case protocol.SuspectRequest():
                context.inspector.suspect(request.key)

            case protocol.ReserveRequest():
                offsets = self._puts.reserve(self._spaces.get(request.space_id), request)
                return protocol.ReserveReply(request.id, offsets)
            case protocol.CommitRequest():
                return protocol.CountReply(request.id, self._puts.commit(self._engine, request))
            case protocol.AbandonRequest():
                self._puts.abandon(request)
            case protocol.ScratchRequest():
                offset = self._puts.scratch(request.size_bytes)
                return None if offset is None else protocol.ReserveReply(request.id, [offset])

            case protocol.OpenSpaceRequest():
                return protocol.OpenSpaceReply(request.id, self._spaces.open(request))
            case protocol.PrefetchRequest():
                space = self._spaces.get(request.space_id)
                return protocol.CountReply(request.id, prefetch(context, self._engine, space, request))
            case protocol.LookupRequest():
                return lookup(context, self._engine, self._spaces.get(request.space_id), request)

            case protocol.PinRequest():
                return protocol.CountReply(request.id, self._pin(request))
            case protocol.KeepRequest():
                chain = request_chain(unpack_keys(request.keys), request.checkpoints)
                return protocol.CountReply(request.id, context.held.keep(chain, request))
            case protocol.MarkRequest():
                keys = unpack_keys(request.keys)
                context.held.mark(keys, request.mark)
                return protocol.CountReply(request.id, len(keys))
            case protocol.DeleteRequest():
                self._spawn_checked(self._confirm, request.id, context.held.delete(unpack_keys(request.keys)))

            case protocol.FallbackReport() | protocol.RegisteredReport():
                context.gpu_copies.add(self._engine, request)
            case protocol.LoadReport():
                self._note_engine()
                record_load(context, self._engine, request)
            case protocol.RequestReport():
                return protocol.CountReply(request.id, self._count_request(request))
            case protocol.WaitingReport():
                self._keep_recent(request)
            case protocol.PromptReport():
                remember_prompt(context, self._engine, request)

            case protocol.QueryRequest():
                return self._query(request)
            case protocol.Hello():
                raise ProtocolError("the client sent hello twice")
            case _:
                assert_never(request)
        return None

    def _renew(self, request: protocol.RenewLeasesRequest) -> protocol.RenewReply:
        """Renew leases, which may belong to other sessions."""
        renew = self._context.leases.renew
        now = time.monotonic()
        return protocol.RenewReply(request.id, [renew(session, get, now) for session, get in request.gets])

    def _pin(self, request: protocol.PinRequest) -> int:
        keys = unpack_keys(request.keys)
        if request.pinned:
            return self._context.held.retention.prolong(keys, pinned=True)
        return self._context.held.unpin(keys)

    def _keep_recent(self, report: protocol.WaitingReport) -> None:
        """Count the wait of a queued request as a use of its chunks. The reply goes first: the request waits for it."""
        chains = reported_chains(report)
        self._send(protocol.CountReply(report.id, sum(len(chain.keys) for chain in chains)))

        for chain in chains:
            self._context.held.awaited(chain)

    def _count_request(self, report: protocol.RequestReport) -> int:
        self._note_engine()
        space = self._spaces.get(report.space_id) if report.space_id else None
        return count_request(self._context, self._engine, space, report)

    def _query(self, request: protocol.QueryRequest) -> protocol.QueryReply | None:
        answer = self._context.queries.answer(request.body, Access.LOCAL)
        if isinstance(answer, bytes):
            return protocol.QueryReply(request.id, answer)
        self._spawn_checked(self._answer_later, request.id, answer)
        return None

    def _note_engine(self) -> None:
        """Mark the client as an engine. CLI commands connect too, but only engines report a load or a request."""
        if self._engine not in self._context.engine_processes:
            self._context.engine_processes.add(self._engine)
            log.info("the engine with pid %d has connected", self._engine.pid)

    def _is_busy(self) -> bool:
        """Whether this connection has reached its limit of pending requests."""
        return len(self._tasks) + len(self._gets.pending) >= CLIENT_REQUESTS_MAX

    def _spawn_checked(self, work: Callable[..., Coroutine[Any, Any, None]], *arguments: Any) -> None:
        if self._is_busy():
            raise CallerError("this connection has too many requests open: wait for some to finish")
        spawn(work(*arguments), self._tasks)

    async def _confirm(self, id_: int, deleted: int) -> None:
        """Reply to a delete once the disks have recorded it."""
        disks_away = await self._context.held.confirm()
        self._send(protocol.CountReply(id_, deleted, disks_away))

    async def _answer_later(self, id_: int, answer: Deferred) -> None:
        try:
            self._send(protocol.QueryReply(id_, await answer()))
        except CallerError as error:
            self._send(protocol.failure(id_, error))
