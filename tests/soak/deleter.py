"""A soak test client that deletes and purges its own chunks, and checks that none of them reappears."""

from __future__ import annotations

import contextlib
import itertools
import random
import threading
from collections import deque

import kvmesh
from tests.soak.clients import NodeHandle, Tally
from tests.support import content
from tests.support.content import KIB, chain_of, space_of

REMEMBERED = 200


class Deleter(threading.Thread):
    """A thread that stores and deletes chunks under its own tenants, and checks that they stay deleted.

    It ignores `KVMeshError`, because the `Client` threads already report errors on healthy nodes.
    """

    def __init__(self, handles: list[NodeHandle], tally: Tally, seed: int) -> None:
        super().__init__(name="deleter")
        self._handles = handles
        self._tally = tally
        self._rng = random.Random(f"{seed} deleter")
        self._ending = threading.Event()
        self._gone: deque[tuple[kvmesh.Namespace, list[bytes], list[NodeHandle]]] = deque(maxlen=REMEMBERED)
        """The recent deletions, each as (namespace, chunk keys, nodes that confirmed the deletion)."""

    def end(self) -> None:
        """Signal the thread to exit."""
        self._ending.set()

    def run(self) -> None:
        for number in itertools.count():
            if self._ending.wait(0.2):
                return
            with contextlib.suppress(kvmesh.KVMeshError):
                self._remove(space_of(64 * KIB, tenant=f"customer {number}"))
            with contextlib.suppress(kvmesh.KVMeshError):
                self._check_still_gone()

    def _remove(self, space: kvmesh.Namespace) -> None:
        rng = self._rng
        chain = chain_of(space, 0, 8)
        first, second = rng.sample([handle for handle in self._handles if not handle.snapshot()[1]], 2)
        with kvmesh.connect(first.socket) as mesh, kvmesh.connect(second.socket) as other:
            mesh.put(space, {key: content.fill(key) for key in chain}, pin=rng.random() < 0.3, label=space.tenant)
            try:
                # Wait a random time, so that the deletion races with the background writes of the chunks to disk.
                self._ending.wait(rng.random() * 0.3)
                if rng.random() < 0.85:
                    if not mesh.delete_checked(chain)[1]:
                        self._gone.append((space, chain, [first]))
                    return

                other.prefetch(space, chain)
                result = other.purge(**{rng.choice(("tenant", "label")): space.tenant}, timeout_s=10)
                is_complete = result["complete"] and len(result["nodes"]) == len(self._handles)
                self._tally.add(purges=1, purges_complete=is_complete)
                if is_complete:
                    self._gone.append((space, chain, self._handles))
            finally:
                mesh.unpin(chain)

    def _check_still_gone(self) -> None:
        handle = self._rng.choice(self._handles)
        if not handle.snapshot()[1]:
            with kvmesh.connect(handle.socket) as mesh:
                keys = [key for _, chain, handles in self._gone if handle in handles for key in chain]
                reappeared = [chunk for chunk in mesh.inspect(keys)["chunks"] if chunk["tier"]] if keys else []
            self._tally.add(deleted_chunks_looked_for=len(keys))
            if reappeared:
                self._tally.add_finding(
                    f"{handle.name}: {len(reappeared)} deleted chunks are back, such as {reappeared[0]}"
                )
