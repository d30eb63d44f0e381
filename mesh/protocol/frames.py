"""The frames on an agent's unix socket: a little-endian uint32 length, and a body. This module does no I/O."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

from kvmesh.base.errors import CallerError, ProtocolError
from kvmesh.base.units import MIB

AGENT_FRAME_BYTES_MAX: Final = 4 * MIB
"""The longest message on the unix socket. The bytes of chunks are not sent there: they are in the arena."""

LENGTH = struct.Struct("<I")


def framed(body: bytes) -> bytes:
    """The frame of `body`: its length, then the body. Raises `CallerError` if it is too large."""
    if len(body) > AGENT_FRAME_BYTES_MAX:
        raise CallerError(f"a request of {len(body)} bytes is too large: request fewer chunks at once")
    return LENGTH.pack(len(body)) + body


class FrameReader:
    """Splits a stream of bytes into the bodies of frames. Raises `ProtocolError` for one that is too large."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Add `data` to the stream, and yield the bodies of the frames that it completes."""
        body = data[LENGTH.size :]
        whole = not self._buffer and data[: LENGTH.size] == LENGTH.pack(len(body))
        if whole and len(body) <= AGENT_FRAME_BYTES_MAX:
            yield body  # fast path: `data` is exactly one frame, so no buffering is needed
            return

        self._buffer += data
        while len(self._buffer) >= LENGTH.size:
            (length,) = LENGTH.unpack_from(self._buffer)
            if length > AGENT_FRAME_BYTES_MAX:
                raise ProtocolError(f"a frame of {length} bytes exceeds the limit of {AGENT_FRAME_BYTES_MAX}")
            end = LENGTH.size + length
            if len(self._buffer) < end:
                return
            body = bytes(self._buffer[LENGTH.size : end])
            del self._buffer[:end]
            yield body
