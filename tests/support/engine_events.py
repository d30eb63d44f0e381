"""KV cache events as vLLM 0.32 and SGLang 0.5.23 publish them.

A message has three frames: a topic, an 8-byte sequence number, and a msgpack array [time, events, rank]. Each event is
a tagged map.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any

import msgspec
import zmq

from tests.support.ports import free_port

END = struct.pack(">q", -1)


def stored(names: Sequence[Any], tokens: Sequence[int], parent: Any = None, **more: Any) -> dict[str, Any]:
    """A ``BlockStored`` event that divides `tokens` equally among the block hashes `names`."""
    event = {
        "type": "BlockStored", "block_hashes": list(names), "parent_block_hash": parent, "token_ids": list(tokens),
        "block_size": len(tokens) // len(names), "lora_id": None, "medium": "GPU", "lora_name": None,
    }  # fmt: skip
    return event | more


def removed(*names: Any, medium: str = "GPU") -> dict[str, Any]:
    return {"type": "BlockRemoved", "block_hashes": list(names), "medium": medium}


CLEARED = {"type": "AllBlocksCleared"}


def batch(*events: Any) -> bytes:
    return msgspec.msgpack.encode([1.5, list(events), 0])


class Publisher:
    """A fake engine's ZeroMQ publisher of KV cache events, on loopback. A subscriber's request to replay missed events
    is served only when the test calls `answer`."""

    def __init__(self, port: int = 0) -> None:
        self._context = zmq.Context()
        self._socket = self._context.socket(zmq.XPUB)  # like PUB, but reports subscriptions
        self._replay = self._context.socket(zmq.ROUTER)
        for socket in (self._socket, self._replay):
            socket.linger = 0
            socket.rcvtimeo = 10_000
        self._socket.bind(f"tcp://127.0.0.1:{port or free_port()}")
        self._replay.bind("tcp://127.0.0.1:*")
        self.url = self._socket.last_endpoint.decode().rstrip("\0")
        self.replay_url = self._replay.last_endpoint.decode().rstrip("\0")
        self.port = int(self.url.rpartition(":")[2])
        self.sent: list[bytes] = []

    def wait_for_subscriber(self) -> None:
        assert self._socket.recv() == b"\x01"

    def send(self, *events: Any, lost: bool = False) -> None:
        """Publish a batch of events. A `lost` batch is not sent, but can be replayed."""
        payload = batch(*events)
        if not lost:
            self.send_raw(len(self.sent), payload)
        self.sent.append(payload)

    def send_raw(self, number: int, payload: bytes) -> None:
        self._socket.send_multipart([b"", number.to_bytes(8, "big"), payload])

    def answer(self) -> int:
        """Serve one subscriber's request to replay KV events. Return the first sequence number that it requested."""
        client, _, first = self._replay.recv_multipart()
        start = int.from_bytes(first, "big")
        for number, payload in list(enumerate(self.sent))[start:]:
            self._replay.send_multipart([client, b"", b"", number.to_bytes(8, "big"), payload])
        self._replay.send_multipart([client, b"", b"", END, b""])
        return start

    def close(self) -> None:
        self._context.destroy(linger=0)
