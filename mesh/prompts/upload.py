"""Gives a request's body to aiohttp so that sending it neither stalls the event loop, nor copies or keeps it."""

from __future__ import annotations

import asyncio
from typing import Final

from aiohttp.abc import AbstractStreamWriter
from aiohttp.payload import Payload

from kvmesh.base.units import KIB

PLAIN_BYTES_MAX: Final = 16 * KIB
PIECE_BYTES: Final = 512 * KIB


class _Upload(Payload):
    """aiohttp writes plain bytes at once and copies a `BytesIO`, and it holds both until the response begins."""

    _autoclose = True

    def __init__(self, body: bytes) -> None:
        super().__init__(body)
        self._size = len(body)

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return str(self._value, encoding, errors)

    async def write(self, writer: AbstractStreamWriter) -> None:
        body = memoryview(self._value)
        self._value = b""
        self._consumed = True

        for offset in range(0, len(body), PIECE_BYTES):
            if offset:
                await asyncio.sleep(0)
            await writer.write(body[offset : offset + PIECE_BYTES])


def upload_of(body: bytes) -> bytes | Payload | None:
    """The `data` of a request, which can be sent once."""
    if len(body) > PLAIN_BYTES_MAX:
        return _Upload(body)
    return body or None
