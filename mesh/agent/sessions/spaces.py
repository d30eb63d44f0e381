"""The namespaces that one client has opened on its connection. Runs on the agent's event loop."""

from __future__ import annotations

import logging

from kvmesh.agent.sessions.context import AgentContext
from kvmesh.base.errors import ChunkTooLargeError, NamespaceError
from kvmesh.keys.descriptions import namespace_from_json
from kvmesh.keys.namespace import Namespace
from kvmesh.protocol import messages as protocol

log = logging.getLogger(__name__)


class SessionSpaces:
    """The open namespaces of one session. The agent's catalog knows each while it is in use."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._open = protocol.OpenSpaces()

    def open(self, request: protocol.OpenSpaceRequest) -> list[str]:
        """Open a namespace. Returns warnings that explain why it cannot use chunks that peers hold for its model."""
        space = namespace_from_json(request.space)
        if space.chunk_bytes > self._context.arena.size_bytes:
            raise ChunkTooLargeError(
                f"a chunk of this namespace has {space.chunk_bytes} bytes, but the host memory cache of agent "
                f"{self._context.node!r} has only {self._context.arena.size_bytes}: start the agent with more --memory"
            )

        catalog = self._context.catalog
        if space.id_bytes not in self._open:
            catalog.opened(space.id_bytes)
        oldest = self._open.add(space)
        if oldest is not None:
            catalog.closed(oldest.id_bytes)

        base = catalog.add(space)
        notes = [] if base is None else self._context.misses.notes(base)
        if space.shard[0] == 0:  # the other shards differ in the same way
            for note in notes:
                log.warning("%s; start the engines with the same weights and settings if they should", note)
        return notes

    def get(self, space_id: bytes) -> Namespace:
        """The namespace with this id. Raises `NamespaceError` if it is not open."""
        space = self._open.get(space_id)
        if space is None:
            raise NamespaceError(f"unknown namespace {space_id.hex()}: open it on this connection first")

        self._context.catalog.used(space)
        return space

    def close(self) -> None:
        """Close all namespaces, at the end of the session."""
        for space_id in self._open:
            self._context.catalog.closed(space_id)
