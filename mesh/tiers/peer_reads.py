"""Classifies peers' reads by purpose. Only a read for a new request shows that the chunk is worth writing to disk.

The holder knows of every other read beforehand: it has offered the chunk, or a decode engine has waited for it. So this
works whatever the reader's release and transport. Runs on the agent's event loop.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from itertools import islice
from operator import attrgetter
from typing import Final, Literal

from kvmesh.protocol.queries import PROBE_CHUNKS_MAX, ProbeAnswer
from kvmesh.store.store import Store
from kvmesh.transport.bounded import BoundedDict

EXPECTED_MAX: Final = 1 << 18
"""The maximum number of expected reads: enough for eight handovers of a million tokens at TP 8. If an entry has been
dropped, the read counts as a request, which costs a disk write."""
PROBE_EXPECTED_S: Final = 2.0
"""A probe reads its chunks as soon as they are offered. If it has not within this time, it has failed."""
PROBED_MAX: Final = 16 * PROBE_CHUNKS_MAX

Purpose = Literal["request", "handover", "move", "copy", "probe"]


class PeerReads:
    """Tracks the peer reads that this node expects for a handover, a move, a copy or a link probe."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._expected: BoundedDict[bytes, Purpose] = BoundedDict(EXPECTED_MAX)
        self._probed_until: BoundedDict[bytes, float] = BoundedDict(PROBED_MAX)

    def expect(self, keys: Iterable[bytes], purpose: Purpose) -> None:
        """Set the purpose of later reads of these chunks. A handover applies only to the next read."""
        for key in keys:
            if purpose == "request":
                self._expected.pop(key, None)
            else:
                self._expected.put(key, purpose)

    def offer_for_probe(self, size_bytes: int) -> ProbeAnswer:
        """Answer a `ProbeQuery`. It prefers large chunks, since a fetch has few tails."""
        newest = islice(reversed(self._store.order.chunks.values()), PROBE_CHUNKS_MAX)
        usable = (chunk for chunk in newest if not chunk.whole and chunk.key not in self._expected)

        offered: list[tuple[bytes, int]] = []
        for chunk in sorted(usable, key=attrgetter("size_bytes"), reverse=True):
            size_bytes -= chunk.size_bytes
            if size_bytes < 0 and offered:
                break
            offered.append((bytes(chunk.key), chunk.size_bytes))

        until = time.monotonic() + PROBE_EXPECTED_S
        for key, _ in offered:
            self._probed_until.put(key, until)
        return ProbeAnswer(offered)

    def purpose_of(self, key: bytes) -> Purpose:
        """Why a peer reads the chunk `key`. Call it once for each read."""
        purpose = self._expected.get(key, "request")
        if key in self._probed_until and time.monotonic() < self._probed_until.pop(key):
            purpose = "probe"
        elif purpose == "handover":
            del self._expected[key]
        return "move" if self._store.is_draining and purpose != "copy" else purpose
