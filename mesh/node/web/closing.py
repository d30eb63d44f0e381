"""Closes a listening socket without losing track of the connections that it has just accepted.

asyncio accepts a connection in one event-loop iteration and attaches its protocol in the next two. If the server closes
in between, nothing owns that connection, and it stays open until it is garbage collected.
"""

from __future__ import annotations

import asyncio
from typing import Final

ACCEPT_TURNS: Final = 3
"""The number of event-loop iterations after which an accepted connection has its protocol attached."""


async def close_server(server: asyncio.Server) -> None:
    """Close the listening sockets of `server`. Its connections stay open."""
    loop = asyncio.get_running_loop()
    for listening in server.sockets:
        loop.remove_reader(listening.fileno())

    try:
        for _ in range(ACCEPT_TURNS):
            await asyncio.sleep(0)
    finally:
        server.close()
