"""Asks a member over its gossip port, without joining the cluster. It blocks, so it is only for short commands."""

from __future__ import annotations

import socket
from typing import Final

from kvmesh.discovery.gossip.wire.messages import Message, PushPull
from kvmesh.discovery.gossip.wire.stream_codec import StreamCodec

TIMEOUT_S: Final = 2.0
NOTHING_KNOWN: Final = PushPull(False, ())
ZMTP: Final = b"\xff"
"""The first byte of ZeroMQ's greeting. It shows that the port is a mesh port rather than a gossip port."""


def ask_member(
    family: int, address: tuple[object, ...], codec: StreamCodec, message: Message = NOTHING_KNOWN
) -> Message | None:
    """Send a gossip message over TCP (by default an empty push-pull) and return the response.

    Returns None if the address turns out to be a mesh port. Raises `OSError` or `WireError`.
    """
    with socket.socket(family, socket.SOCK_STREAM) as stream:
        stream.settimeout(TIMEOUT_S)
        stream.connect(address)
        stream.sendall(codec.seal(message, answer=False))

        reader = codec.reader(answer=True)
        while data := stream.recv(1 << 16):
            if data.startswith(ZMTP):
                return None
            answer = reader.feed(data)
            if answer is not None:
                return answer
    raise ConnectionResetError("connection closed without a response")
