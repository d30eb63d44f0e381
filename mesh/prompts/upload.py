"""Gives a request's body to aiohttp so that sending it does not stall the event loop."""

from __future__ import annotations

import io

from kvmesh.transport.limits import MIB


def upload_of(body: bytes) -> bytes | io.BytesIO | None:
    """The `data` of a request. aiohttp copies plain bytes into the socket's buffer at once, and a file in pieces."""
    if len(body) > MIB:
        return io.BytesIO(body)
    return body or None
