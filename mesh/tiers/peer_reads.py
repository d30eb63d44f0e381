"""Classifies peers' reads by purpose. Only a read for a new request shows that the chunk is worth writing to disk.

The holder knows of every other read beforehand: it has offered the chunk, or a decode engine has waited for it. So this
works whatever the reader's release and transport. Runs on the agent's event loop.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

from kvmesh.store.store import Store
from kvmesh.transport.bounded import BoundedDict

EXPECTED_MAX: Final = 1 << 18
"""The maximum number of expected reads: enough for eight handovers of a million tokens at TP 8. If an entry has been
dropped, the read counts as a request, which costs a disk write."""

Purpose = Literal["request", "handover", "move", "second copy"]


class PeerReads:
    """Tracks the peer reads that this node expects for a handover, a move or a second copy."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._expected: BoundedDict[bytes, Purpose] = BoundedDict(EXPECTED_MAX)

    def expect(self, keys: Iterable[bytes], purpose: Purpose) -> None:
        """Set the purpose of later reads of these chunks. A handover applies only to the next read."""
        for key in keys:
            if purpose == "request":
                self._expected.pop(key, None)
            else:
                self._expected.put(key, purpose)

    def purpose_of(self, key: bytes) -> Purpose:
        """Why a peer reads the chunk `key`. Call it once for each read."""
        purpose = self._expected.get(key, "request")
        if purpose == "handover":
            del self._expected[key]
        return "move" if self._store.is_draining else purpose
