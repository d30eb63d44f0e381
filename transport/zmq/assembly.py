"""Puts the pieces of one read into their buffers, and verifies each chunk.

A peer's items are accepted only if they fit: an index that is wanted and has not ended, pieces in order and without a
gap, one checksum for all pieces of a chunk, and no byte beyond the buffer. Anything else is a `FrameError`: nothing of
that message is written, and the read ends. After the items of a message, its bytes follow. They are received straight
into the buffers (`receive`), except those that came with the header (`take`). The checksum is computed on the way
(hashed_buffer.py).

A wanted part of a chunk is treated like a chunk. One thread at a time uses this module. Others run while bytes are
copied and hashed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

import msgspec

from kvmesh.transport.checksum import mask_checksum
from kvmesh.transport.frames import HELD, OUTCOMES, FrameError, Item
from kvmesh.transport.hashed_buffer import HashedBuffer, hashed_buffer
from kvmesh.transport.interface import Landing, Outcome, Want

Fill = Callable[[HashedBuffer, memoryview], int]
"""Receives the next bytes of a hashed buffer. The view is their place, and the limit for their number."""


class _Chunk(msgspec.Struct, eq=False):
    """A chunk with at least one item."""

    index: int
    into: memoryview
    hashed_buffer: HashedBuffer
    size_bytes: int
    claim: int
    """The checksum as it came, XORed with a hash of the key that the holder means."""
    checksum: int
    """The checksum that the wanted chunk must have."""
    announced: int = 0
    """Where the items so far end."""
    filled: int = 0
    """Where the bytes so far end."""


class Assembly:
    """The wanted chunks of one read."""

    def __init__(self, wants: Sequence[Want]) -> None:
        self._wants = wants
        self._told = bytearray(len(wants))
        """Whether the last item of each chunk has come."""
        self._left = len(wants)
        self._partial: dict[int, _Chunk] = {}
        """The chunks with some items, but not the last one."""
        self._coming: deque[_Chunk] = deque()
        """The chunks whose announced bytes are still to come, in order."""
        self.expected = 0
        """The number of these bytes."""

    @property
    def complete(self) -> bool:
        """Whether every chunk has ended."""
        return not self._left

    def announce(self, items: Sequence[Item]) -> list[Landing]:
        """Take the items of one message, whose bytes come next. Returns the chunks that ended without bytes."""
        landings: list[Landing] = []
        for item in items:
            if item.index >= len(self._wants) or self._told[item.index]:
                raise FrameError("a chunk that was not requested, or is already finished")
            if item.state == HELD:
                self._announce(item)
            elif item.bytes or item.offset or item.index in self._partial:
                raise FrameError("a payload for a chunk that is marked as not sent")
            else:
                self._told[item.index] = True
                self._left -= 1
                landings.append(Landing(item.index, OUTCOMES[item.state], item.checksum))
        return landings

    def _announce(self, item: Item) -> None:
        chunk = self._partial.pop(item.index, None)
        if chunk is None:
            want = self._wants[item.index]
            into, expected = want.into.cast("B"), mask_checksum(item.checksum, want.key, want.part)
            chunk = _Chunk(item.index, into, hashed_buffer(into), len(into), item.checksum, expected)
        end = item.offset + item.bytes
        if item.offset != chunk.announced or end <= item.offset or item.checksum != chunk.claim:
            raise FrameError("a piece that does not follow the one before")
        if chunk.filled != chunk.announced:
            raise FrameError("two pieces of a chunk in one message")
        if end > chunk.size_bytes:
            raise FrameError("a piece that ends beyond its chunk")
        if end == chunk.size_bytes:
            self._told[item.index] = True
        else:
            self._partial[item.index] = chunk
        chunk.announced = end
        self._coming.append(chunk)
        self.expected += item.bytes

    def take(self, data: memoryview) -> list[Landing]:
        """Take the next bytes, no more than are expected. Returns the chunks that ended with them."""
        landings: list[Landing] = []
        while data:
            chunk = self._coming[0]
            piece = data[: chunk.announced - chunk.filled]
            chunk.hashed_buffer.copy(piece)
            self._came(chunk, len(piece), landings)
            data = data[len(piece) :]
        return landings

    def receive(self, fill: Fill, most: int) -> tuple[int, list[Landing]]:
        """Receive what is there of the next bytes, at most `most`, and no more than are expected. Returns their number,
        and the chunks that ended with them. `fill` receives, as `PeerConnection.fill`. If the connection has ended, its
        exception is raised here."""
        landings: list[Landing] = []
        left = most
        while left:
            chunk = self._coming[0]
            size_bytes = min(chunk.announced - chunk.filled, left)
            try:
                count = fill(chunk.hashed_buffer, chunk.into[chunk.filled : chunk.filled + size_bytes])
            except BlockingIOError:
                break
            except OSError:
                if left < most:
                    break  # what came before the end counts; the next call raises again
                raise
            left -= count
            self._came(chunk, count, landings)
            if count < size_bytes:
                break
        return most - left, landings

    def _came(self, chunk: _Chunk, count: int, landings: list[Landing]) -> None:
        """`count` more bytes of the first chunk are there."""
        self.expected -= count
        chunk.filled += count
        if chunk.filled == chunk.announced:
            self._coming.popleft()
        if chunk.filled == chunk.size_bytes:
            self._left -= 1
            outcome = Outcome.LANDED if chunk.hashed_buffer.digest() == chunk.checksum else Outcome.CORRUPT
            landings.append(Landing(chunk.index, outcome, chunk.checksum))
