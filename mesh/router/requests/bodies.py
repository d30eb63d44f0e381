"""Reads request bodies, with a size limit per body and a memory budget for all of them. Runs on the event loop.

A body stays in memory until its response begins; `decoded_memory` bounds what it becomes meanwhile. Bytes count when
they arrive, so a client cannot reserve memory by announcing a length. Decompressed bytes count as well.
"""

from __future__ import annotations

import asyncio
from typing import Final

from aiohttp import HttpVersion11, hdrs, web

from kvmesh.base.limits import BODY_MEMORY_BYTES_DEFAULT
from kvmesh.base.units import MIB
from kvmesh.router.http.refusal import in_api_form, refusal

BODY_BYTES_MAX: Final = 256 * MIB
LARGE_BYTES_MIN: Final = 8 * MIB
"""Bodies above this size may use only half of the memory budget, so that they cannot starve ordinary requests."""
SILENCE_S_MAX: Final = 60.0
"""The idle timeout while reading a request body."""


class BodyMemory:
    """The memory budget of all request bodies."""

    def __init__(self, bytes_max: int = BODY_MEMORY_BYTES_DEFAULT) -> None:
        self.used_bytes = 0
        self.bytes_max = bytes_max
        self.body_bytes_max = min(BODY_BYTES_MAX, max(bytes_max // 2, min(bytes_max, LARGE_BYTES_MIN)))

    def too_large(self, size_bytes: int | None) -> web.Response | None:
        """The 413 response if a body of this size could never be accepted, else None."""
        if (size_bytes or 0) <= self.body_bytes_max:
            return None
        return _closing(refusal(413, f"the request body exceeds {self.body_bytes_max} bytes", is_public=True))

    async def expect(self, request: web.Request) -> web.Response | None:
        """Handle ``Expect: 100-continue``, so that an oversized body is refused before it is sent."""
        refused = self.too_large(request.content_length)
        if refused is not None:
            in_api_form(refused, request.path)
            return refused

        if request.version == HttpVersion11 and request.headers[hdrs.EXPECT].lower() == "100-continue":
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            request.writer.output_size = 0  # as aiohttp's own handler: the response has not begun
        return None


class Body:
    """Tracks how much of the `BodyMemory` budget one request's body uses."""

    __slots__ = ("_memory", "_size_bytes")

    def __init__(self, memory: BodyMemory) -> None:
        self._memory = memory
        self._size_bytes = 0

    def grow(self, size_bytes: int) -> web.Response | None:
        """Charge `size_bytes` more to the budget. Returns an error response if the body is too large or the budget is
        exhausted."""
        memory = self._memory
        memory.used_bytes += size_bytes
        self._size_bytes += size_bytes
        refused = memory.too_large(self._size_bytes)
        if refused is not None:
            return refused

        bytes_max = memory.bytes_max // 2 if self._size_bytes > LARGE_BYTES_MIN else memory.bytes_max
        if memory.used_bytes > bytes_max:
            why = "the router has no memory for more request bodies (--body-memory): try again later"
            return _closing(refusal(503, why, retry_after_s=1, is_public=True))
        return None

    def release(self) -> None:
        """Release the body's bytes from the memory budget."""
        self._memory.used_bytes -= self._size_bytes
        self._size_bytes = 0

    async def read(self, request: web.Request) -> bytes | web.Response:
        """Read the body, or return an error response. This avoids aiohttp's `read`, which would keep the body in memory
        until the client's next request."""
        refused = self._memory.too_large(request.content_length)
        if refused is not None:
            return refused

        data = bytearray()
        content = request.content
        while not content.at_eof():
            try:
                piece = content.read_nowait()
                if not piece:
                    async with asyncio.timeout(SILENCE_S_MAX):
                        piece = await content.readany()
            except TimeoutError:
                why = f"the rest of the request body did not arrive within {SILENCE_S_MAX:g} s"
                return _closing(refusal(408, why, is_public=True))

            refused = self.grow(len(piece))
            if refused is not None:
                return refused
            data += piece
        return bytes(data)


def _closing(response: web.Response) -> web.Response:
    """Close the connection after `response`: with the body unread, it cannot take another request."""
    response.force_close()
    return response
