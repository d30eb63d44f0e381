"""A client's connections to the local agent, the calls over them, and its mappings of the agent's arena.

Each call takes a connection for itself, so a get that waits for peers never delays the call of another thread. An agent
that was restarted has a new arena. The old one is unmapped as soon as no view uses it.
"""

from __future__ import annotations

import contextlib
import functools
import os
import queue
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec

from kvmesh.base.errors import AgentUnavailableError, CallerError, KVMeshError, ProtocolError, SettingsError
from kvmesh.base.limits import CLIENT_CONNECTIONS_MAX, CLIENT_REPLY_GRACE_S
from kvmesh.base.supervisor import supervised_thread
from kvmesh.client.connection import AgentSocket, exhausted, forget_in_child
from kvmesh.client.gpu.pinned_arena import Mappings, PinnedArena
from kvmesh.keys import descriptions as spaces
from kvmesh.keys.namespace import Namespace
from kvmesh.protocol import messages as protocol
from kvmesh.protocol.arena import Arena
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.base import Query

WATCH_INTERVAL_S: Final = 2.0


class Watchdog:
    """The thread that periodically checks whether the agent of an idle client is still running.

    Any client call detects an exited agent. But an engine may make no call for hours. If its agent has exited,
    the kernel cannot free the arena's memory while the engine has it mapped.

    It calls the bound method `check` until that returns False, its object is garbage-collected, or `close` is called.
    """

    def __init__(self, check: Callable[[], bool]) -> None:
        self._end = threading.Event()
        self._thread = supervised_thread("kvmesh-watch", functools.partial(_run, weakref.WeakMethod(check), self._end))
        with contextlib.suppress(RuntimeError):  # out of threads; the next client call still detects an exit
            self._thread.start()

    def close(self) -> None:
        """End the thread, and wait for it."""
        self._end.set()
        if self._thread.ident is not None and self._thread is not threading.current_thread():
            self._thread.join()


def _run(check: weakref.WeakMethod[Callable[[], bool]], end: threading.Event) -> None:
    while not end.wait(WATCH_INTERVAL_S):
        method = check()
        if method is None or not method():
            return
        del method


class Pool:
    """A pool of at most `CLIENT_CONNECTIONS_MAX` connections to the agent. Thread-safe."""

    def __init__(self, path: Path, *, timeout_s: float, engine_url: str = "") -> None:
        self.arena_bytes = 0
        """The size of the agent's arena; known after the first connection."""
        self.epoch = 0
        """The epoch of the agent that has this arena."""
        self.node = ""
        """The name of the agent's node."""
        self._spins = True
        self._arenas: dict[tuple[int, int], Mappings] = {}  # by (epoch, inode); only the latest agent process
        # A finaliser returns the connection of a forgotten hit. It may run in the middle of any line here. So these two
        # have no lock: their operations are atomic and re-entrant.
        self._slots: queue.SimpleQueue[None] = queue.SimpleQueue()
        for _ in range(CLIENT_CONNECTIONS_MAX):
            self._slots.put(None)
        self._idle: deque[AgentSocket] = deque()
        self._socket = path
        self._timeout_s = timeout_s
        self._engine_url = engine_url
        self._is_responsive = False
        """Whether the agent has responded and not failed since. If so, a slow handshake only means that it is busy."""
        self._mapping = threading.Lock()
        self._watch: Watchdog | None = None  # while an arena is mapped
        self._closed = False
        self._pid = os.getpid()
        forget_in_child.add(self)

    @contextmanager
    def borrow(self, space: Namespace | None = None) -> Iterator[AgentSocket]:
        """`take` a connection for one call."""
        connection = self.take()
        # Keep the socket open even if another thread closes the connection: closing it would free the reserved arena
        # memory while this thread is still writing to it.
        connection.retain()
        try:
            self._open(connection, space)
            yield connection
        finally:
            connection.release()
            self.put_back(connection)

    def call[ReplyT: protocol.Message](
        self, connection: AgentSocket, request: protocol.Message, kind: type[ReplyT]
    ) -> ReplyT:
        """Send `request`, and return the agent's reply, which must be of the type `kind`."""
        try:
            reply = connection.call(request, timeout_s=self._timeout_s + CLIENT_REPLY_GRACE_S)
        except CallerError:
            raise  # the agent has replied with this error, so the connection still works
        except BaseException:
            connection.close()  # the reply may still come, and would be mistaken for the reply to the next request
            raise

        if not isinstance(reply, kind):
            connection.close()
            raise ProtocolError("unexpected reply from the agent: it runs another version of kvmesh")
        return reply

    def ask(self, query: Query) -> dict[str, Any]:
        """Send `query`, and return the JSON document of the response."""
        with self.borrow() as connection:
            request = protocol.QueryRequest(connection.next_id(), calls.encode_checked(query))
            reply = self.call(connection, request, protocol.QueryReply)
        document: dict[str, Any] = msgspec.json.decode(reply.body)
        return document

    def take(self, space: Namespace | None = None) -> AgentSocket:
        """Check out a connection for exclusive use, with the namespace `space` open on it. If all are in use, waits for
        one, up to the reply timeout. The caller must put it back."""
        connection = self._check_out()
        self.node = connection.welcome.node  # a restarted agent may have another name
        try:
            self._open(connection, space)
        except BaseException:
            self.put_back(connection)
            raise
        return connection

    def put_back(self, connection: AgentSocket) -> None:
        """Return a connection after its call. Safe in a finaliser."""
        if not connection.closed:
            self._idle.append(connection)
        elif connection.is_lost:
            self._is_responsive = False
        self._slots.put(None)
        if self._closed:
            self._retire_idle()

    def stop_spinning(self) -> None:
        """Block for replies instead of busy-waiting, which takes the GIL dozens of times a call. Call it before use."""
        self._spins = False
        for connection in self._idle:
            connection.spins = False

    def close(self) -> None:
        """Close the idle connections, and the others when their calls are over."""
        self._closed = True
        self._retire_idle()
        with self._mapping:
            self._arenas.clear()
            watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()

    def forget(self) -> None:
        """See `kvmesh.client.connection.forget_in_child`."""
        self._idle.clear()
        self._arenas = {}

    def _open(self, connection: AgentSocket, space: Namespace | None) -> None:
        if space is not None and space.id_bytes not in connection.spaces:
            request = protocol.OpenSpaceRequest(connection.next_id(), spaces.namespace_to_json(space))
            self.call(connection, request, protocol.OpenSpaceReply)
            connection.spaces.add(space)

    def _check_out(self) -> AgentSocket:
        if self._closed or self._pid != os.getpid():
            raise AgentUnavailableError("this mesh was closed, or belongs to the parent process: call kvmesh.connect()")

        wait_s = self._timeout_s + CLIENT_REPLY_GRACE_S
        try:
            self._slots.get(timeout=wait_s)
        except queue.Empty:
            raise CallerError(
                f"{CLIENT_CONNECTIONS_MAX} gets or calls of this mesh are open, and none finished within {wait_s:g} s: "
                "consume or release hits before requesting more, or open another connection"
            ) from None

        try:
            while (connection := self._pop_idle()) is not None:
                if not connection.gone():
                    return connection
                connection.close()
            connection = self._connect()
            self._map(connection)
        except BaseException:
            self._slots.put(None)
            raise
        return connection

    def _connect(self) -> AgentSocket:
        timeout_s = max(self._timeout_s, CLIENT_REPLY_GRACE_S) if self._is_responsive else self._timeout_s
        try:
            connection = AgentSocket(self._socket, timeout_s=timeout_s, engine_url=self._engine_url)
        except AgentUnavailableError:
            self._is_responsive = False
            raise

        self._is_responsive = True
        connection.spins &= self._spins
        return connection

    def _pop_idle(self) -> AgentSocket | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _retire_idle(self) -> None:
        while (connection := self._pop_idle()) is not None:
            connection.close()

    def _map(self, connection: AgentSocket) -> None:
        """Map the arena of this connection, once for each start of the agent."""
        welcome = connection.welcome
        try:
            with self._mapping:
                # Two agent processes may have the same epoch if they start within a millisecond, or if the clock was
                # set back. So also compare the inode of the arena's file.
                start = (welcome.epoch, os.fstat(connection.arena_fd).st_ino)
                arenas = self._arenas.get(start)
                if arenas is None:
                    # The agent was restarted. The views of the old arena keep its mapping themselves.
                    writable = Arena(connection.arena_fd, welcome.arena_bytes, writable=True)
                    readable = Arena(connection.arena_fd, welcome.arena_bytes, writable=False)
                    pinned = PinnedArena(connection.arena_fd, welcome.arena_bytes)
                    arenas = Mappings(writable, readable, pinned)
                    self._arenas = {} if self._closed else {start: arenas}  # `close` may have run concurrently
                    self.arena_bytes = welcome.arena_bytes
                    self.epoch = welcome.epoch

                connection.arenas = arenas
                if self._watch is None and not self._closed:
                    self._watch = Watchdog(self._unmap_if_agent_ended)
        except SettingsError as error:  # the agent could make the arena, but this process cannot map it
            connection.close()
            cause = error.__cause__
            message = exhausted(cause) if isinstance(cause, OSError) else str(error)
            raise AgentUnavailableError(message) from None
        except BaseException:
            connection.close()
            raise
        finally:
            os.close(connection.arena_fd)

    def _close_dead(self) -> list[Mappings]:
        """Close each idle connection whose agent has exited, since each keeps an arena mapped. Returns these arenas."""
        dead = []
        for _ in range(len(self._idle)):
            try:
                connection = self._idle.popleft()
            except IndexError:
                break  # other threads have checked out the remaining connections
            if connection.gone():
                connection.close()
                dead.append(connection.arenas)
            else:
                self._idle.append(connection)

        if self._closed:
            self._retire_idle()
        return dead

    def _unmap_if_agent_ended(self) -> bool:
        """Unmap the arena of an agent that has exited while the client was idle: it would stay in memory as long as
        this process has it mapped. Returns whether to keep watching."""
        dead = self._close_dead()
        with self._mapping:
            # Read `_slots` before `_idle`, because `put_back` returns the connection first and the slot second.
            is_in_use = self._slots.qsize() < CLIENT_CONNECTIONS_MAX
            if self._idle:
                return True
            self._arenas = {start: kept for start, kept in self._arenas.items() if kept not in dead}
            if is_in_use:
                return True  # a checked-out connection also keeps an arena mapped, and its agent may exit
            if not self._arenas:
                self._watch = None
                return False

        try:
            self.put_back(self.take())
        except KVMeshError:
            with self._mapping:
                self._arenas = {}
                self._watch = None
            return False
        return True
