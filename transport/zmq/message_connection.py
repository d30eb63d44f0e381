"""Connections whose messages are received whole: a header, and at most one payload. They carry calls, and all requests
to a node. The chunks of a read are received piece by piece (reads.py).

Does no I/O, like zmtp.py. Used on the event loop.
"""

from __future__ import annotations

from kvmesh.transport.limits import MESSAGE_BYTES_MAX
from kvmesh.transport.zmq.zmtp import FirstFrame, Mechanism, ZmtpConnection


class MessageConnection(ZmtpConnection):
    """A ZMTP connection that returns whole messages. The owner of the socket receives into `room()`, calls `received`,
    and takes each `message()`."""

    def __init__(self, mechanism: Mechanism) -> None:
        super().__init__(mechanism, part_bytes_max=MESSAGE_BYTES_MAX, parts_max=1, whole=True)
        self._parts_so_far: list[bytes] = []

    def message(self) -> list[bytes] | None:
        """The next message; None if more bytes are needed first. Raises `ZmtpError`."""
        while isinstance(frame := self.next(), FirstFrame):
            self._parts_so_far.append(frame.data)
            if not frame.more:
                parts = self._parts_so_far
                self._parts_so_far = []
                return parts
        return None
