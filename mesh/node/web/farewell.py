"""The HTTP server of an agent that has left the mesh, and still writes its memory to its disks.

That can take minutes, in which Prometheus must not take the agent for down. The node's other parts are closed by then,
so it has only the probes, and the metrics that name the process. A new agent can take the port over meanwhile.
"""

from __future__ import annotations

import socket
from contextlib import AsyncExitStack

from aiohttp import web

from kvmesh.node.web import metrics
from kvmesh.node.web.guard import OPEN_PATH, READY_PATH, Guard
from kvmesh.node.web.server import error_response, json_response, serve


async def serve_farewell(stack: AsyncExitStack, listening: socket.socket, guard: Guard, epoch: int) -> None:
    """Serve on `listening` until `stack` closes."""

    async def health(_: web.Request) -> web.Response:
        return json_response({"status": "ok"})

    async def readiness(_: web.Request) -> web.Response:
        return error_response("this node is shutting down", 503)

    async def exposition(request: web.Request) -> web.Response:
        text, content_type = metrics.process_text(epoch, request.headers.get("Accept", ""))
        return web.Response(body=text, headers={"Content-Type": content_type})

    listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)  # see `kvmesh.node.web.port.listen`
    routes = [web.get(OPEN_PATH, health), web.get(READY_PATH, readiness), web.get("/metrics", exposition)]
    stack.push_async_callback(await serve(listening, guard, routes))
