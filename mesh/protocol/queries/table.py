"""The table of the queries that a node answers. Each part of a node adds its own, with the access that they need.

A query that nobody has added is refused, so a new one is closed to read-only keys until someone decides otherwise. One
query may have a handler for each level, and a caller gets the highest that it is allowed.

A response is a JSON document. Programs rely on its fields, so fields may be added but never renamed. Runs on the event
loop.
"""

from __future__ import annotations

import enum
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from kvmesh.base.errors import CallerError, ProtocolError
from kvmesh.protocol.queries.base import Query
from kvmesh.protocol.queries.calls import decode, tag_in

NEEDS_CLUSTER_KEY: Final = (
    "this needs the cluster key: a read-only key allows nodes, map, locate, route, explain, top and stats"
)

type Deferred = Callable[[], Coroutine[Any, Any, bytes]]
"""A function that waits for a JSON document."""


class Access(enum.IntEnum):
    """Who has sent a query."""

    READER = 1
    """The holder of a read-only key."""
    MEMBER = 2
    """The holder of the cluster key: a peer, or a command on another host."""
    LOCAL = 3
    """A client on the agent's socket."""


class Later(NamedTuple):
    """The result of a plain handler that must wait this time. An ``async`` handler always waits."""

    ask: Callable[[], Awaitable[object]]


class QueryTable:
    """`role`: that of this node."""

    def __init__(self, role: str) -> None:
        self._role = role
        self._kinds: dict[str, type[Query]] = {}
        self._handlers: dict[type[Query], dict[Access, Callable[[Any], object]]] = {}

    def add[Q: Query](self, kind: type[Q], access: Access, handler: Callable[[Q], object]) -> None:
        """`handler` returns what is encoded as the response, or a `Later`. Encoded JSON goes into a `msgspec.Raw`."""
        handlers = self._handlers.setdefault(kind, {})
        assert access not in handlers
        handlers[access] = handler
        self._kinds[str(kind.__struct_config__.tag)] = kind

    def levels(self) -> dict[type[Query], list[Access]]:
        """For each query, the levels that have a handler."""
        return {kind: sorted(handlers) for kind, handlers in self._handlers.items()}

    def answer(self, body: bytes, access: Access) -> bytes | Deferred:
        """The response to an encoded query. Raises `ProtocolError` if it is malformed or not allowed."""
        kind = self._kinds.get(tag_in(body))
        handler = self._handler(kind, access)
        assert kind is not None

        result = _result(handler, decode(body, kind))
        return partial(_encoded, result) if isinstance(result, Later) else msgspec.json.encode(result)

    async def ask(self, query: Query) -> object:
        """The result of a query that this node sends to itself, before it is encoded."""
        result = _result(self._handler(type(query), Access.LOCAL), query)
        return await result.ask() if isinstance(result, Later) else result

    def _handler(self, kind: type[Query] | None, access: Access) -> Callable[[Any], object]:
        handlers = self._handlers.get(kind, {}) if kind else {}
        if allowed := [level for level in handlers if level <= access]:
            return handlers[max(allowed)]

        if not handlers and self._role != "agent":
            raise CallerError("only an agent has engines and chunks: send this query to one")
        if access is Access.READER:
            raise ProtocolError(NEEDS_CLUSTER_KEY)
        if handlers:
            raise CallerError("an agent takes this only on its socket: name the agent, or run this on its host")
        raise ProtocolError("malformed query: this node knows no such type")


def _result(handler: Callable[[Any], object], query: Query) -> object:
    # Nothing runs before the caller has decided to wait: a session refuses queries beyond its limit.
    return Later(partial(handler, query)) if inspect.iscoroutinefunction(handler) else handler(query)


async def _encoded(result: Later) -> bytes:
    return msgspec.json.encode(await result.ask())
