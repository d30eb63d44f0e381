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

from kvmesh.agent.store.store import Store
from kvmesh.base.bounded import BoundedDict
from kvmesh.protocol.queries.fetches import PROBE_CHUNKS_MAX, PROBE_SHARE_MAX, ProbeAnswer, ProbeQuery
from kvmesh.transport.zmq.lanes import LANE_BYTES_MIN

EXPECTED_MAX: Final = 1 << 18
"""The maximum number of expected reads: enough for eight handovers of a million tokens at TP 8. If an entry has been
dropped, the read counts as a request, which costs a disk write."""
PROBE_EXPECTED_S: Final = 2.0
"""A probe reads its chunks as soon as they are offered. If it has not within this time, it has failed."""
PROBED_MAX: Final = 16 * PROBE_CHUNKS_MAX

type Purpose = Literal["request", "handover", "move", "copy", "probe"]


class PeerReads:
    """Tracks the peer reads that this node expects for a handover, a move, a copy or a link probe."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._expected: BoundedDict[bytes, Purpose] = BoundedDict(EXPECTED_MAX)
        self._next_probe_at = 0.0
        self._probed_until: BoundedDict[bytes, float] = BoundedDict(PROBED_MAX)
        self._probed_bytes = 0
        self._shared_bytes = 0

    def expect(self, keys: Iterable[bytes], purpose: Purpose) -> None:
        """Set the purpose of later reads of these chunks. A handover applies only to the next read."""
        for key in keys:
            if purpose == "request":
                self._expected.pop(key, None)
            else:
                self._expected.put(key, purpose)

    def offer_for_probe(self, query: ProbeQuery) -> ProbeAnswer:
        """Name chunks for a probe. A link that is known already gets none while probes have used up their share."""
        now = time.monotonic()
        if query.bytes_per_s and not query.lanes and now < self._next_probe_at:
            return ProbeAnswer([])

        offered = self._chunks_for(query)
        for key, _ in offered:
            self._probed_until.put(key, now + PROBE_EXPECTED_S)

        if query.bytes_per_s:
            read_s = min(sum(size for _, size in offered) / query.bytes_per_s, PROBE_EXPECTED_S)
            self._next_probe_at = max(self._next_probe_at, now) + read_s / PROBE_SHARE_MAX
        return ProbeAnswer(offered)

    def purpose_of(self, key: bytes) -> Purpose:
        """Why a peer reads the chunk `key`. Call it once for each read."""
        purpose = self._expected.get(key, "request")
        if key in self._probed_until and time.monotonic() < self._probed_until.pop(key):
            purpose = "probe"
            self._count_probe(key)
        elif purpose == "handover":
            del self._expected[key]
        return "move" if self._store.is_draining and purpose != "copy" else purpose

    def shared_bytes(self, served_bytes: int) -> int:
        """The part of the transport's `served_bytes` that was not for probes. A probe's bytes count before they are
        sent, so the difference may dip, which a counter must not."""
        self._shared_bytes = max(self._shared_bytes, served_bytes - self._probed_bytes)
        return self._shared_bytes

    def _count_probe(self, key: bytes) -> None:
        if chunk := self._store.get(key):
            self._probed_bytes += chunk.size_bytes
            chunk.reads -= 1  # its lease has counted as a hit

    def _chunks_for(self, query: ProbeQuery) -> list[tuple[bytes, int]]:
        """Prefers large chunks, since a fetch has few tails."""
        newest = islice(reversed(self._store.order.chunks.values()), PROBE_CHUNKS_MAX)
        usable = (chunk for chunk in newest if not chunk.whole and chunk.key not in self._expected)
        bytes_min = query.lanes * LANE_BYTES_MIN if query.lanes > 1 else 1

        offered: list[tuple[bytes, int]] = []
        offered_bytes = 0
        for chunk in sorted(usable, key=attrgetter("size_bytes"), reverse=True):
            is_enough = len(offered) >= query.lanes and offered_bytes >= bytes_min
            if is_enough and offered_bytes + chunk.size_bytes > query.size_bytes:
                break

            offered.append((bytes(chunk.key), chunk.size_bytes))
            offered_bytes += chunk.size_bytes
        return offered
