"""The controller: a node with a full cluster index and no cache. It serves *locate*, *nodes* and *map* queries.

A controller follows every node's journal, and needs no state of its own. Run none, one or several. Any of them may die
at any moment: a new one has the whole index as soon as it has read the journals.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from kvmesh.config.settings import ControllerSettings
from kvmesh.node.process import MeshProcess, OpenTransport, Ready, epoch_now, open_node, run_until_signal
from kvmesh.protocol.responses.stats import RoleStats
from kvmesh.transport.zmq.transport import open_zmq


def run(settings: ControllerSettings, on_ready: Ready) -> None:
    """Run a controller until SIGTERM or SIGINT. Raises `SettingsError` for an address that it cannot listen on."""

    async def main(stopping: asyncio.Event, report_ready: Ready) -> None:
        async with open_controller(settings) as node:
            report_ready(node.facts())
            await stopping.wait()
            node.begin_to_stop()

    run_until_signal(main, on_ready)


@asynccontextmanager
async def open_controller(
    settings: ControllerSettings, open_transport: OpenTransport = open_zmq
) -> AsyncIterator[MeshProcess]:
    """Run a controller on the current event loop for the duration of the `async with` block."""
    epoch = epoch_now()

    def stats() -> RoleStats:
        return {"node": settings.name, "epoch": epoch}

    async with AsyncExitStack() as stack:
        node = await open_node(stack, settings, "controller", None, None, epoch, stats, open_transport)
        stack.push_async_callback(node.discovery.stop)
        await node.discovery.start()
        yield node
