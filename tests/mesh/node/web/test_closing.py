"""A server that closes while a client connects."""

import asyncio
import socket

import pytest

from kvmesh.node.web.closing import close_server


@pytest.mark.parametrize("turns", [2, 3, 4])
def test_close_server_does_not_leak_just_accepted_connection(turns):
    protocols, transports = [], []

    class Owner(asyncio.Protocol):
        def __init__(self):
            protocols.append(self)

        def connection_made(self, transport):
            transports.append(transport)

    async def scene():
        server = await asyncio.get_running_loop().create_server(Owner, "127.0.0.1", 0)
        with socket.create_connection(server.sockets[0].getsockname()):
            for _ in range(turns):
                await asyncio.sleep(0)

            await close_server(server)
            assert len(transports) == len(protocols) == 1
            assert not server.is_serving()

            transports[0].close()
            await asyncio.sleep(0)

    asyncio.run(scene())
