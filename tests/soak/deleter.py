"""The client of a soak that deletes and purges chunks of its own, and keeps looking whether any of them comes back."""

from __future__ import annotations

import contextlib
import itertools
import random
import threading
from collections import deque

import kvmesh
from tests.soak.clients import Seat, Tally
from tests.support import content
from tests.support.content import KIB, chain_of, space_of

REMEMBERED = 200


class Deleter(threading.Thread):
    """Nobody else knows its tenants. Errors of nodes that are in order are the other clients' to find."""

    def __init__(self, seats: list[Seat], tally: Tally, seed: int) -> None:
        super().__init__(name="deleter")
        self._seats, self._tally, self._rng = seats, tally, random.Random(f"{seed} deleter")
        self._ending = threading.Event()
        self._gone: deque[tuple[kvmesh.Namespace, list[bytes], list[Seat]]] = deque(maxlen=REMEMBERED)
        """Chunks, and the nodes on which they were reported as gone."""

    def end(self) -> None:
        """Do no more."""
        self._ending.set()

    def run(self) -> None:
        for number in itertools.count():
            if self._ending.wait(0.2):
                return
            with contextlib.suppress(kvmesh.KVMeshError):
                self._remove(space_of(64 * KIB, tenant=f"customer {number}"))
            with contextlib.suppress(kvmesh.KVMeshError):
                self._look()

    def _remove(self, space: kvmesh.Namespace) -> None:
        rng, chain = self._rng, chain_of(space, 0, 8)
        first, second = rng.sample([seat for seat in self._seats if not seat.look()[1]], 2)
        with kvmesh.connect(first.socket) as mesh, kvmesh.connect(second.socket) as other:
            mesh.put(space, {key: content.fill(key) for key in chain}, pin=rng.random() < 0.3, label=space.tenant)
            try:
                self._ending.wait(rng.random() * 0.3)  # some reach the disk, and some do not
                if rng.random() < 0.85:
                    if not mesh.delete_checked(chain)[1]:
                        self._gone.append((space, chain, [first]))
                    return
                other.prefetch(space, chain)
                done = other.purge(**{rng.choice(("tenant", "label")): space.tenant}, timeout_s=10)
                is_whole = done["complete"] and len(done["nodes"]) == len(self._seats)
                self._tally.add(purges=1, purges_complete=is_whole)
                if is_whole:
                    self._gone.append((space, chain, self._seats))
            finally:
                mesh.unpin(chain)

    def _look(self) -> None:
        seat = self._rng.choice(self._seats)
        if not seat.look()[1]:
            with kvmesh.connect(seat.socket) as mesh:
                keys = [key for _, chain, seats in self._gone if seat in seats for key in chain]
                back = [one for one in mesh.inspect(keys)["chunks"] if one["tier"]] if keys else []
            self._tally.add(deleted_chunks_looked_for=len(keys))
            if back:
                self._tally.find(f"{seat.name}: {len(back)} deleted chunks are back, such as {back[0]}")
