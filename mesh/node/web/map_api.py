"""The requests behind the web UI's map: the row of a pasted prompt, and the chunks of a cell.

The page asks for a prompt's chunk keys once, and then follows its holders by those, so that no engine has to tokenize
it at each refresh. Like the overview, these paths serve only the page.
"""

from __future__ import annotations

import msgspec
from aiohttp import web

from kvmesh.base.errors import ProtocolError
from kvmesh.node.views.cluster_views import ClusterViews
from kvmesh.node.web.server import json_response, read
from kvmesh.protocol.blobs import check_keys
from kvmesh.protocol.queries.views import LocateQuery


class _Row(msgspec.Struct):
    """A row of the map: a prompt by its concatenated `keys`, or a `prefix` of the overview by its last key."""

    keys: bytes = b""
    prefix: str = ""


class _Cell(_Row, kw_only=True):
    node: str


async def locate_row(views: ClusterViews, request: web.Request) -> web.Response:
    """The holders of a row."""
    keys = _keys_of(views, await read(request, _Row))
    return json_response(await views.about_chain(LocateQuery(keys)))


async def inspect_cell(views: ClusterViews, request: web.Request) -> web.Response:
    """What one node knows of the chunks of a row."""
    cell = await read(request, _Cell)
    response = await views.prefix_holders.inspect(cell.node, _keys_of(views, cell))
    if response is None:
        raise web.HTTPServiceUnavailable(text=f"{cell.node} is not responding")
    return json_response(response)


def _keys_of(views: ClusterViews, row: _Row) -> bytes:
    keys = row.keys or views.prefix_holders.known_keys(row.prefix)
    if not keys:
        raise web.HTTPNotFound(text="that prefix is no longer listed")

    try:
        check_keys(keys)
    except ProtocolError as error:
        raise web.HTTPBadRequest(text=str(error)) from None
    return keys
