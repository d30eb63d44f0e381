"""Opens `MeshTransport` objects on loopback with a choice of backends."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence

from kvmesh.transport.backends import MeshTransport, open_transport
from kvmesh.transport.interface import CallHandler
from tests.transport.arenas import MappedChunks
from tests.transport.ends import Chunks, echo

SHM = ("shm", "zmq")


class Nodes:
    """A factory of `MeshTransport` objects on loopback. They are closed when the exit stack `stack` closes."""

    def __init__(self, stack: contextlib.AsyncExitStack) -> None:
        self._stack = stack

    async def open(
        self,
        source: Chunks | MappedChunks | None = None,
        transports: Sequence[str] = SHM,
        port: int = 0,
        handler: CallHandler = echo,
    ) -> MeshTransport:
        if isinstance(source, Chunks):
            source = MappedChunks(source)
            self._stack.callback(source.close)
        transport = await open_transport("127.0.0.1", port, source, handler, transports=transports)
        self._stack.push_async_callback(transport.close)
        return transport

    async def two(self, source: Chunks) -> tuple[MeshTransport, MeshTransport]:
        return await self.open(source), await self.open()


@contextlib.asynccontextmanager
async def nodes() -> AsyncIterator[Nodes]:
    async with contextlib.AsyncExitStack() as stack:
        yield Nodes(stack)
