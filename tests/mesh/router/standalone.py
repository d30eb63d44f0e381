"""A real router in front of stub engines, without agents, and a chat request to send through it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import aiohttp

from kvmesh.config.settings import RouterSettings
from kvmesh.router.process import open_router
from kvmesh.transport.interface import CallHandler, ChunkSource, Transport
from kvmesh.transport.memory import MemoryNetwork
from tests.support.engine import StubEngine
from tests.support.waiting import wait_until_async

CHAT = "/v1/chat/completions"
ASKED = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "stream": True}


@asynccontextmanager
async def router(*backends: str, port: int = 0, **more: Any) -> AsyncIterator[str]:
    """Run a router without agents in front of `backends`, and yield its URL."""
    network = MemoryNetwork()

    async def open_transport(
        _host: str, _port: int, source: ChunkSource | None, handler: CallHandler, **_: object
    ) -> Transport:
        return network.open("r", source, handler)

    settings = RouterSettings("r", mesh_port=0, membership="static", port=port, backends=backends, **more)
    async with open_router(settings, open_transport) as (_, addresses):
        yield f"http://{addresses['proxy_address']}"


Work = Callable[[aiohttp.ClientSession, str, list[StubEngine]], Awaitable[None]]


def through(engines: int = 1, **options: Any) -> Callable[[Work], Callable[[], None]]:
    """A decorator that runs a test as a client of a router with `engines` stub engines."""

    def decorate(work: Work) -> Callable[[], None]:
        async def run() -> None:
            async with AsyncExitStack() as stack:
                stubs = [await stack.enter_async_context(StubEngine(name, **options)) for name in "abcd"[:engines]]
                url = await stack.enter_async_context(router(*(f"{stub.name}={stub.url}" for stub in stubs)))
                await wait_until_async(lambda: all(stub.asked for stub in stubs), 10, "the router knows their models")
                session = await stack.enter_async_context(aiohttp.ClientSession(auto_decompress=False))
                await work(session, url, stubs)

        def test() -> None:
            asyncio.run(run())

        test.__doc__ = work.__doc__
        return test

    return decorate
