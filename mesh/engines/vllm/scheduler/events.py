"""Announces which blocks of the engine its agent holds, as vLLM's own KV events.

So a router that follows these events sends a request to a node whose agent has the prefix, even after the engine has
evicted it.

A chunk becomes a *candidate* when a request that contains it is scheduled, because only then are its tokens known. A
thread polls the agent for the candidates that it holds, and for evictions. Held chunks are *announced*, with one
event for each block, because routers ignore events of several blocks. A candidate that the agent does not hold within
`EVENT_NAMED_S` is dropped until it is scheduled again. If the agent is gone, its chunks are announced as removed.

vLLM takes the events with its next step. So evictions are announced late if the engine has no requests.
"""

from __future__ import annotations

import logging
import queue
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from kvmesh.base import limits_reached
from kvmesh.base.errors import KVMeshError
from kvmesh.base.supervisor import supervised_thread
from kvmesh.engines.link import AgentLink

EVENT_POLL_S: Final = 0.1
"""The interval between polls of the agent."""
EVENT_SOON_S: Final = 0.3
"""How long an idle engine keeps stepping after a new candidate chunk, in seconds, so that vLLM collects its events."""
EVENT_NAMED_S: Final = 30.0
"""How long to keep polling for a scheduled chunk that the agent does not hold yet, in seconds."""
EVENT_KEYS_MAX: Final = 4096
"""The maximum number of chunk keys per poll of the agent. This also limits the number of candidate chunks."""
EVENT_TOLD_MAX: Final = 16_384
"""The maximum number of chunks announced as stored. Each costs a few KiB of memory in the engine's process."""
_ALL: Final = b""
"""A sentinel queued in place of a chunk key, to request that all chunks be announced again."""

log = logging.getLogger("vllm.kvmesh")


class BlockEvents:
    """The KV events of one engine. `stored`: vLLM's `BlockStored`. `remove` makes a `BlockRemoved` from a hash."""

    def __init__(self, link: AgentLink, stored: type[Any], remove: Callable[[Any], Any]) -> None:
        self._decoder: msgspec.msgpack.Decoder[list[Any]] = msgspec.msgpack.Decoder(list[stored])  # type: ignore[valid-type]
        self._link = link
        self._remove = remove
        self._new: queue.SimpleQueue[tuple[bytes, Sequence[Any]] | None] = queue.SimpleQueue()
        self._events: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._candidates: dict[bytes, tuple[float, Sequence[Any]]] = {}
        """Chunks to announce once the agent holds them: key -> (expiry time, `BlockStored` events)."""
        self._announced: dict[bytes, bytes] = {}
        """Announced chunks: key -> `BlockStored` events, serialized to save memory, since they contain the tokens."""
        self._since = (0, 0)
        """Our cursor in the agent's journal: (epoch, sequence number of the last entry seen)."""
        self._busy_until = 0.0
        self._thread = supervised_thread("kvmesh-events", self._run)
        self._thread.start()

    def add_candidate(self, key: bytes, events: Callable[[], Sequence[Any]]) -> None:
        """Announce this chunk once the agent holds it. `events` builds its events. Call from the scheduler's thread."""
        if key not in self._announced and self._thread.is_alive():
            self._put(key, events())

    def announce_again(self) -> None:
        """Announce all chunks again: when vLLM resets its prefix cache, its event makes routers forget them."""
        self._put(_ALL, ())

    def _put(self, key: bytes, events: Sequence[Any]) -> None:
        self._busy_until = time.monotonic() + EVENT_SOON_S
        self._new.put((key, events))

    @property
    def busy(self) -> bool:
        """Whether there will probably be events for vLLM's next steps."""
        return time.monotonic() < self._busy_until or not self._events.empty()

    def take(self) -> list[Any]:
        """The events since the last call."""
        return [self._events.get() for _ in range(self._events.qsize())]

    def close(self) -> None:
        """Tell the thread to exit. This does not wait for it, since the agent may hang."""
        self._new.put(None)

    def _run(self) -> None:
        while True:
            try:
                needs_polls = self._candidates or self._announced
                new = self._new.get(timeout=EVENT_POLL_S if needs_polls else None)
                if new is None:
                    return

                key, events = new
                if key == _ALL:
                    for packed in self._announced.values():
                        self._emit(self._decoder.decode(packed))
                else:
                    self._candidates[key] = (time.monotonic() + EVENT_NAMED_S, events)
                if not self._new.empty():
                    continue
            except queue.Empty:
                pass

            try:
                self._ask()
            except KVMeshError:
                self._withdraw(list(self._announced))

    def _ask(self) -> None:
        """Poll the agent, and announce the candidates that it holds and the chunks that it has evicted."""
        now = time.monotonic()
        expired = [key for key, (until, _) in self._candidates.items() if until < now]
        for key in {*expired, *list(self._candidates)[:-EVENT_KEYS_MAX]}:
            del self._candidates[key]

        keys = list(self._candidates)
        with self._link.use() as mesh:
            changes = mesh.changes(keys, self._since)
            if changes["evicted"] is None:  # too much has changed, or the agent was restarted
                announced = list(self._announced)
                for first in range(0, len(announced), EVENT_KEYS_MAX):
                    batch = announced[first : first + EVENT_KEYS_MAX]
                    held = set(mesh.changes(batch, self._since)["held"])
                    self._withdraw([key for index, key in enumerate(batch) if index not in held])

        self._since = changes["epoch"], changes["seq"]
        self._withdraw([bytes.fromhex(key) for key in changes["evicted"] or ()])
        for index in changes["held"]:
            _, events = self._candidates.pop(keys[index])
            self._announced[keys[index]] = msgspec.msgpack.encode(events)
            self._emit(events)

        if len(self._announced) > EVENT_TOLD_MAX:
            limits_reached.reached("announced_chunks", EVENT_TOLD_MAX, log)
            self._withdraw(list(self._announced)[:-EVENT_TOLD_MAX])

    def _withdraw(self, keys: Sequence[bytes]) -> None:
        """Announce these chunks as removed, if they were announced."""
        for key in keys:
            packed = self._announced.pop(key, None)
            if packed is not None:
                self._emit([self._remove(event.block_hashes[0]) for event in reversed(self._decoder.decode(packed))])

    def _emit(self, events: Sequence[Any]) -> None:
        for event in events:
            self._events.put(event)
