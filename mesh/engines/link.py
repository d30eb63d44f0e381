"""An engine's connection to its agent, and loading chunks through it.

A `Mesh` reconnects by itself, so an agent may be restarted at any time. But a request must not pay for an agent that
is gone or hangs. After a failure the engine continues without the mesh, and retries with bounded exponential backoff.
The loss of the agent and its return are each logged once. A link is thread-safe.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from kvmesh.base.errors import AgentUnavailableError, KVMeshError, LeaseError
from kvmesh.base.limits import ARENA_BYTES_DEFAULT
from kvmesh.client.connection import forget_in_child
from kvmesh.protocol.queries.views import LoadQuery

if TYPE_CHECKING:
    from kvmesh.client.hit import Hit
    from kvmesh.client.mesh import Mesh
    from kvmesh.keys.namespace import Namespace

ENGINE_CONNECT_TIMEOUT_S: Final = 0.5
"""The connect timeout in seconds: the longest that a request waits for the handshake with the agent."""
DISKS_CHECK_S: Final = 10.0
ENGINE_RECONNECT_INTERVAL_MIN_S: Final = 1.0
"""The initial backoff in seconds: how long an engine bypasses the mesh after the first failure."""
ENGINE_RECONNECT_INTERVAL_MAX_S: Final = 4.0
"""The longest backoff. It is short, so that a restarted agent is used again soon. While an agent hangs, the engine
spends about an eighth of its time in connect timeouts."""
CACHED_SHARE: Final = 3 / 4
"""The fraction of the agent's memory that one load may fill. Chunks beyond that are transient: they are evicted as
soon as the engine has copied them."""


@dataclass(slots=True)
class LoadedChunks:
    """The result of `AgentLink.load`."""

    count: int = 0
    """How many leading chunks were loaded intact."""
    fetched: int = 0
    """How many chunks were fetched from peers."""
    bytes_moved: int = 0
    """The bytes fetched from peers."""
    reason: str = ""
    """Why the load ended: see `Hit.reason`."""
    missing: str = ""
    """Why the first missing chunk is missing (see `Hit.missing`). Empty after an error, and if none is missing."""
    error: KVMeshError | None = None


class AgentLink:
    """An engine's connection to its agent, with exponential backoff after failures.

    `connect`: opens a connection, or raises `AgentUnavailableError`.
    `mesh`: an already open connection to use, if there is one.
    """

    def __init__(
        self,
        connect: Callable[[], Mesh],
        *,
        mesh: Mesh | None = None,
        clock: Callable[[], float] = time.monotonic,
        log: logging.Logger | None = None,
    ) -> None:
        self.has_disks_for_engines = False
        """Whether the agent has working disks, with which it holds more than its engines cache: see `check_disks`."""

        self._connect = connect
        self._mesh = mesh
        self._clock = clock
        self._lock = threading.Lock()
        self._interval_s = ENGINE_RECONNECT_INTERVAL_MIN_S
        self._retry_at = 0.0
        self._reason = ""
        self._is_lost = False
        self._disks_due_at = 0.0
        self._log = log or logging.getLogger(__name__)
        self._closed = False
        forget_in_child.add(self)

    def forget(self) -> None:
        """Drop the parent's connection after a fork, so that the child reconnects. See `connection.forget_in_child`."""
        self._lock = threading.Lock()  # a thread of the parent may have held it
        self._mesh = None

    @contextmanager
    def use(self, *, has_reply: bool = True) -> Iterator[Mesh]:
        """Yield the connected `Mesh` for one exchange with the agent. A failure in the block starts the backoff.

        Raises `AgentUnavailableError`, immediately during the backoff.
        """
        mesh = self._connected()
        with self.watching(has_reply=has_reply):
            if self._is_lost:
                self._confirm_return(mesh)
            yield mesh

    @contextmanager
    def watching(self, *, has_reply: bool = True) -> Iterator[None]:
        """Start the backoff if the block raises `AgentUnavailableError`.

        `has_reply`: the block waits for a reply from the agent. Only then does success reset the backoff interval.
        """
        try:
            yield
        except AgentUnavailableError as error:
            with self._lock:
                self._postpone(str(error))
            raise

        if has_reply:
            with self._lock:
                self._interval_s = ENGINE_RECONNECT_INTERVAL_MIN_S

    def load(
        self, space: Namespace, keys: Sequence[bytes], copy: Callable[[int, Any], None], **terms: Any
    ) -> LoadedChunks:
        """Get chunks, and call `copy` with the index and the view of each as it arrives. `terms`: as for `Mesh.get`.

        `copy` may raise `KVMeshError` to end the load. Such errors are part of the result, and never raised here.
        """
        return self.open_load(space, keys, **terms).copy(copy)

    def open_load(self, space: Namespace, keys: Sequence[bytes], **terms: Any) -> OpenLoad:
        """Begin a get, whose chunks are copied later. Errors are kept for its result, and never raised here."""
        try:
            with self.use(has_reply=False) as mesh:
                return OpenLoad(self, mesh.get(space, keys, **terms))
        except KVMeshError as error:
            return OpenLoad(self, error.with_traceback(None))

    def check_disks(self, mesh: Mesh) -> None:
        """Update `has_disks_for_engines`, if that is due. It then waits for the agent, and may raise `KVMeshError`."""
        if self._clock() < self._disks_due_at:
            return
        self._disks_due_at = self._clock() + DISKS_CHECK_S

        load = mesh._ask(LoadQuery())  # noqa: SLF001 - no public API
        disk_bytes = load.get("disk_bytes", 0)
        engines_bytes = sum(relayed["report"].get("cache_bytes", 0) for relayed in load.get("reports", ()))
        self.has_disks_for_engines = disk_bytes > 0 and mesh.arena_bytes + disk_bytes > engines_bytes

    @property
    def arena_bytes(self) -> int:
        """The size of the agent's memory; the default size until it is known."""
        mesh = self._mesh
        return ARENA_BYTES_DEFAULT if mesh is None else mesh.arena_bytes

    @property
    def agent_epoch(self) -> int:
        """Changes when the agent has restarted; 0 until it is known."""
        mesh = self._mesh
        return 0 if mesh is None else mesh.connector.agent_epoch

    def close(self) -> None:
        """Close the connection permanently. Every later use raises `AgentUnavailableError`."""
        self._closed = True
        # This does not take the lock: a thread holds it while it connects, which lasts until the agent responds.
        # That thread then closes its new connection itself.
        mesh = self._mesh
        self._mesh = None
        if mesh is not None:
            mesh.close()

    def _connected(self) -> Mesh:
        with self._lock:
            if self._clock() < self._retry_at:
                raise AgentUnavailableError(self._reason)

            mesh = self._mesh
            if mesh is None and not self._closed:
                try:
                    mesh = self._mesh = self._connect()
                except AgentUnavailableError as error:
                    self._postpone(str(error))
                    raise

            if mesh is None or self._closed:
                self._mesh = None
                if mesh is not None:
                    mesh.close()
                raise AgentUnavailableError("this engine has closed its connection to the agent")
            return mesh

    def _confirm_return(self, mesh: Mesh) -> None:
        """Confirm with a round trip that the agent is back, and log it. Callers of `use` may not wait for a reply."""
        mesh.changes(())
        with self._lock:
            if self._is_lost:
                self._is_lost = False
                self._log.info("kvmesh has reached its agent, and shares this engine's KV cache")

    def _postpone(self, reason: str) -> None:
        if not self._is_lost and not self._closed:
            self._is_lost = True
            self._log.warning(
                "kvmesh shares nothing until its agent responds; the engine prefills as usual: %s", reason
            )

        self._reason = reason
        self._retry_at = self._clock() + self._interval_s
        self._interval_s = min(self._interval_s * 2, ENGINE_RECONNECT_INTERVAL_MAX_S)


class OpenLoad:
    """An in-flight get, or the error with which it failed to start. Either copy its chunks once, or `close` it."""

    def __init__(self, link: AgentLink, hit: Hit | KVMeshError) -> None:
        self._link = link
        self._hit = hit

    def copy(self, copy: Callable[[int, Any], None]) -> LoadedChunks:
        """Call `copy` for each chunk as it arrives: see `AgentLink.load`."""

        def take(hit: Hit, loaded: LoadedChunks) -> None:
            for view in hit:
                copy(loaded.count, view)
                loaded.count += 1
                del view  # freeing the view releases the chunk's lease

        return self._take(take)

    def copy_batches(self, chunks_max: int, copy: Callable[[int, Any], Callable[[], object]]) -> LoadedChunks:
        """Like the method `copy`, but pipelined, in batches of up to `chunks_max` chunks.

        The callback `copy` gets the index of a batch's first chunk and the flat bytes of its chunks. It starts copying,
        and returns a function that waits for completion. That is called only after the next batch, if any, has started.
        """

        def take(hit: Hit, loaded: LoadedChunks) -> None:
            waits: list[Callable[[], object]] = []

            def finish(wait: Callable[[], object]) -> None:
                count = loaded.count
                loaded.count = 0  # if `wait` raises, no chunk counts
                wait()
                loaded.count = count

            try:
                for batch in hit._batches(chunks_max):  # noqa: SLF001 - its views have no leases of their own
                    waits.append(copy(loaded.count, batch))
                    loaded.count += len(batch)
                    if len(waits) > 1:
                        finish(waits.pop(0))
            finally:
                for wait in waits:
                    finish(wait)

        return self._take(take)

    def copy_and_verify(self, copy: Callable[[int, list[int]], list[int]]) -> LoadedChunks:
        """Like the method `copy`, for a callback that computes checksums while it copies: see `Hit._copy_and_verify`.

        The targets of the chunks that do not count as loaded may hold any bytes afterwards.
        """

        def take(hit: Hit, loaded: LoadedChunks) -> None:
            for _ in hit._copy_and_verify(copy):  # noqa: SLF001 - the public API gives out only verified bytes
                loaded.count += 1

        return self._take(take)

    def verify_ahead(self) -> None:
        """Start verifying the chunks that have arrived, so that their copy need not wait for that."""
        if not isinstance(self._hit, KVMeshError):
            self._hit._verify_ahead()  # noqa: SLF001 - no public API

    def close(self) -> None:
        """Release the chunks without copying them."""
        if not isinstance(self._hit, KVMeshError):
            self._hit.close()

    def _take(self, take: Callable[[Hit, LoadedChunks], None]) -> LoadedChunks:
        if isinstance(self._hit, KVMeshError):
            return LoadedChunks(reason=str(self._hit), error=self._hit)

        loaded = LoadedChunks()
        try:
            with self._link.watching(), self._hit as hit:
                take(hit, loaded)
                loaded.fetched = hit.fetched
                loaded.bytes_moved = hit.bytes_moved
                loaded.reason = hit.reason
                loaded.missing = next(iter(hit.missing), "")
        except LeaseError as error:
            # The leases expired while this process was suspended, so it may have copied the bytes of other chunks.
            loaded = LoadedChunks(reason=str(error), error=error.with_traceback(None))
        except KVMeshError as error:
            # The chunks that arrived before the error are complete and verified.
            loaded.reason = str(error)
            loaded.error = error.with_traceback(None)  # a traceback would keep the last view, and so its lease
        return loaded


def connect_to(socket: str | os.PathLike[str] | None, engine_url: str = "") -> Callable[[], Mesh]:
    """Return a function that connects to the agent at `socket`, with a timeout short enough for the request path."""

    def connect() -> Mesh:
        import kvmesh

        mesh = kvmesh.connect(socket, timeout_s=ENGINE_CONNECT_TIMEOUT_S, engine_url=engine_url)
        mesh._pool.stop_spinning()  # noqa: SLF001 - the engine needs the GIL more than a call needs 20 µs
        return mesh

    return connect
