"""Puts the pieces of one read into their buffers, and verifies each chunk.

A message header lists items, each describing a piece of a chunk. They are accepted only if they are consistent:
the index is of a requested, unfinished chunk, the pieces are in order and without a gap, all pieces of a chunk have
the same checksum, and no byte lies beyond the buffer. Anything else is a `FrameError`: none of that message's bytes are
written, and the read ends.

The payload follows the header. It is received straight into the buffers (`receive`), except for bytes that arrived
together with the header (`take`). The checksum is computed while receiving (hashed_buffer.py).

A wanted part of a chunk is treated like a chunk. One thread at a time uses this module. Other threads can run while
bytes are copied and hashed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

import msgspec

from kvmesh.transport.checksum import mask_checksum
from kvmesh.transport.frames import HELD, OUTCOMES, FrameError, Item
from kvmesh.transport.hashed_buffer import HashedBuffer, hashed_buffer
from kvmesh.transport.interface import Landing, Outcome, Want

type Fill = Callable[[HashedBuffer, memoryview], int]
"""A function that receives the next bytes of a hashed buffer into the given view, at most as many as fit, and returns
the byte count."""


class _Chunk(msgspec.Struct, eq=False):
    """A chunk for which at least one item has arrived."""

    index: int
    into: memoryview
    hashed_buffer: HashedBuffer
    size_bytes: int
    masked_checksum: int
    """The checksum as received: XORed with a hash of the key of the chunk that the holder sent."""
    checksum: int
    """The checksum that the wanted chunk must have."""
    announced: int = 0
    """The bytes that its items have announced so far."""
    filled: int = 0
    """The bytes received so far."""


class Assembly:
    """Reassembles the wanted chunks of one read."""

    def __init__(self, wants: Sequence[Want]) -> None:
        self._wants = wants
        self._has_last_item = bytearray(len(wants))
        """For each requested chunk, whether its last item has arrived."""
        self._left = len(wants)
        self._partial: dict[int, _Chunk] = {}
        """The chunks with some items, but not the last one."""
        self._coming: deque[_Chunk] = deque()
        """The chunks whose announced bytes are still to come, in order."""
        self.expected = 0
        """The number of announced bytes that are still to come."""

    @property
    def complete(self) -> bool:
        """Whether every requested chunk has a result."""
        return not self._left

    def announce(self, items: Sequence[Item]) -> list[Landing]:
        """Process the items in a message's header, before its payload arrives. Returns the results for the chunks that
        the holder could not send."""
        landings: list[Landing] = []
        for item in items:
            if item.index >= len(self._wants) or self._has_last_item[item.index]:
                raise FrameError("received a chunk that was not requested, or is already finished")
            if item.state == HELD:
                self._announce(item)
            elif item.bytes or item.offset or item.index in self._partial:
                raise FrameError("received a payload for a chunk that is marked as not sent")
            else:
                self._has_last_item[item.index] = True
                self._left -= 1
                landings.append(Landing(item.index, OUTCOMES[item.state], item.checksum))
        return landings

    def _announce(self, item: Item) -> None:
        chunk = self._partial.pop(item.index, None)
        if chunk is None:
            want = self._wants[item.index]
            into = want.into.cast("B")
            expected = mask_checksum(item.checksum, want.key, want.part)
            chunk = _Chunk(item.index, into, hashed_buffer(into), len(into), item.checksum, expected)

        end = item.offset + item.bytes
        if item.offset != chunk.announced or end <= item.offset or item.checksum != chunk.masked_checksum:
            raise FrameError("received a piece that does not follow the one before")
        if chunk.filled != chunk.announced:
            raise FrameError("received two pieces of a chunk in one message")
        if end > chunk.size_bytes:
            raise FrameError("received a piece that ends beyond its chunk")

        if end == chunk.size_bytes:
            self._has_last_item[item.index] = True
        else:
            self._partial[item.index] = chunk
        chunk.announced = end
        self._coming.append(chunk)
        self.expected += item.bytes

    def take(self, data: memoryview) -> list[Landing]:
        """Copy the next payload bytes from `data`, which must not exceed `expected`. Returns the chunks that they
        complete."""
        landings: list[Landing] = []
        while data:
            chunk = self._coming[0]
            piece = data[: chunk.announced - chunk.filled]
            chunk.hashed_buffer.copy(piece)
            self._advance(chunk, len(piece), landings)
            data = data[len(piece) :]
        return landings

    def receive(self, fill: Fill, bytes_max: int) -> tuple[int, list[Landing]]:
        """Receive the available payload bytes, at most `bytes_max`, which must not exceed `expected`. Returns their
        number, and the chunks that they complete. `fill` does the receiving, like `PeerConnection.fill`. If the
        connection has closed, its exception propagates."""
        landings: list[Landing] = []
        left = bytes_max
        while left:
            chunk = self._coming[0]
            size_bytes = min(chunk.announced - chunk.filled, left)
            try:
                count = fill(chunk.hashed_buffer, chunk.into[chunk.filled : chunk.filled + size_bytes])
            except BlockingIOError:
                break
            except OSError:
                if left < bytes_max:
                    break  # keep the bytes that arrived before the error; the next call raises again
                raise

            left -= count
            self._advance(chunk, count, landings)
            if count < size_bytes:
                break
        return bytes_max - left, landings

    def _advance(self, chunk: _Chunk, count: int, landings: list[Landing]) -> None:
        """Account for `count` more received bytes of the first chunk in `_coming`."""
        self.expected -= count
        chunk.filled += count
        if chunk.filled == chunk.announced:
            self._coming.popleft()

        if chunk.filled == chunk.size_bytes:
            self._left -= 1
            outcome = Outcome.LANDED if chunk.hashed_buffer.digest() == chunk.checksum else Outcome.CORRUPT
            landings.append(Landing(chunk.index, outcome, chunk.checksum))
