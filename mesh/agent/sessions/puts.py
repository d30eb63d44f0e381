"""The agent's side of puts: reserves extents of the arena for one client, and commits them once they are written.

Runs on the agent's event loop.
"""

from __future__ import annotations

import functools
import time

from kvmesh.agent.sessions.context import AgentContext
from kvmesh.agent.store.places import Position
from kvmesh.agent.usage.engine_loads import ProcessId
from kvmesh.base.errors import ProtocolError
from kvmesh.keys.namespace import Namespace
from kvmesh.protocol import messages as protocol
from kvmesh.protocol.blobs import unpack_checksums, unpack_keys


class SessionPuts:
    """The reservations of one session. This object is their owner in the store."""

    def __init__(self, context: AgentContext) -> None:
        self._store = context.store
        self._held = context.held
        self._on_put = context.on_put

    def open(self) -> None:
        """Register with the store, at the start of the session."""
        self._store.add_owner(self)

    def close(self) -> None:
        """Free all reserved extents, at the end of the session."""
        self._store.drop_owner(self)
        self.scratch(0)

    def reserve(self, space: Namespace, request: protocol.ReserveRequest) -> list[int]:
        """Reserve an extent for each key. Returns an offset or a `ReserveRefusal` for each."""
        keys = unpack_keys(request.keys)
        parents = unpack_keys(request.parents)
        if len(keys) != len(parents):
            raise ProtocolError(f"got {len(keys)} chunk keys but {len(parents)} parents")

        now = time.monotonic()
        expires_s = None if request.ttl_s is None else now + request.ttl_s
        self._store.touch_piece((*keys, *parents))  # so that making room does not evict this chain's own prefix
        reserve = functools.partial(
            self._store.reserve,
            self,
            space_id=request.space_id,
            size_bytes=space.chunk_bytes,
            pinned=request.pinned,
            expires_s=expires_s,
            now=now,
        )

        # `request.places` has the prompt's position ids (`Chunk.place`), and its last entry belongs to the last key. If
        # it is shorter than `keys`, the first keys get 0, which means unknown.
        key_places = ([0] * len(keys) + request.places)[-len(keys) :]
        prefix_places = set(request.places[: -len(keys)])
        offsets = []
        for key, parent, place in zip(keys, parents, key_places, strict=False):
            prefix_places.add(place)
            offsets.append(reserve(key, parent=parent, position=Position(place, prefix_places)))

        self._held.label(keys, request.label)
        return offsets

    def commit(self, engine: ProcessId, request: protocol.CommitRequest) -> int:
        """Publish the chunks that the process `engine` has written. Returns how many are new."""
        keys = unpack_keys(request.keys)
        checksums = unpack_checksums(request.checksums, len(keys))
        made_s = time.time()
        maker = f"process {engine.pid}"

        stored = 0
        for key, checksum in zip(keys, checksums, strict=True):
            if self._store.commit(self, key, checksum, made_s, maker) is not None:
                stored += 1

        self._store.touch_piece(keys)
        self._on_put()
        return stored

    def abandon(self, request: protocol.AbandonRequest) -> None:
        """Free the extents of chunks that the client will not write."""
        for key in unpack_keys(request.keys):
            self._store.abandon(self, key)

    def scratch(self, size_bytes: int) -> int | None:
        """Serve a `ScratchRequest`. The extent is reserved under a separate owner, so the client cannot commit it."""
        owner = (self, "scratch")
        self._store.drop_owner(owner)
        if not size_bytes:
            return None

        self._store.add_owner(owner)
        return self._store.reserve_copy(owner, b"scratch", b"", size_bytes)
