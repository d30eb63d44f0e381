"""Soak test clients: threads that get, put, prefetch and delete random prompts' chunks, and verify every byte read.

A chunk's content is derived from its key (tests/support/content.py), so clients keep no copies. A `KVMeshError` is
expected while the client's node is killed or paused. Any other exception, or any error on a healthy node, is recorded
as a test failure (a "finding").
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from dataclasses import dataclass, field, replace
from pathlib import Path

import kvmesh
from kvmesh.base.errors import KVMeshError
from kvmesh.keys.namespace import salted
from tests.support import content
from tests.support.content import KIB, MIB, chain_of, space_of

LATE_S = 2.0
"""How long `Mesh.get` may overrun its deadline. Generous, since the test loads every core and restarts processes."""
SPACES = (space_of(4 * KIB), space_of(64 * KIB), space_of(512 * KIB), space_of(2 * MIB))
USERS = [
    [replace(SPACES[0], shard=(rank, 8), tenant=salted("", f"user {user}")) for rank in range(8)] for user in range(40)
]
"""The cache namespaces of 40 users of an engine with tensor parallelism 8: one namespace per user and rank.

Their total exceeds the number of namespaces that a client connection keeps open.
"""
CHAINS = 60
"""The number of distinct prompts (chains of chunk keys) per cache namespace.

Small enough that nodes request the same prompts, and large enough to overflow the nodes' RAM caches.
"""
CHUNKS_MAX = 24
FINDINGS_MAX = 20


@dataclass(slots=True)
class NodeHandle:
    """A node's socket and availability, shared between the clients and the fault injector."""

    name: str
    socket: Path
    lock: threading.Lock = field(default_factory=threading.Lock)
    generation: int = 0
    """Incremented whenever the node is killed, restarted, stopped or resumed."""
    is_down: bool = False

    def change(self, *, is_down: bool, socket: Path | None = None) -> None:
        """Mark the node as down or up. After a restart, pass its new `socket`."""
        with self.lock:
            self.generation += 1
            self.is_down = is_down
            self.socket = socket or self.socket

    def snapshot(self) -> tuple[int, bool]:
        """Return (state change count, is_down). Equal snapshots mean that the node stayed up, or stayed down."""
        with self.lock:
            return self.generation, self.is_down


@dataclass(slots=True)
class Tally:
    """The operation counters and failed checks of all client threads. Thread-safe."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    counts: Counter[str] = field(default_factory=Counter)
    findings: list[str] = field(default_factory=list)

    def add(self, **increments: int) -> None:
        with self.lock:
            self.counts.update(increments)

    def add_finding(self, finding: str) -> None:
        """Count a failed check. Only the first `FINDINGS_MAX` descriptions are kept."""
        with self.lock:
            self.counts["findings"] += 1
            if len(self.findings) < FINDINGS_MAX:
                self.findings.append(finding)


class Client(threading.Thread):
    """A thread that repeatedly connects to a random node and runs a batch of random operations."""

    def __init__(self, number: int, handles: list[NodeHandle], tally: Tally, seed: int) -> None:
        super().__init__(name=f"client-{number}")
        self._handles = handles
        self._tally = tally
        self._rng = random.Random(f"{seed} client {number}")
        self._ending = threading.Event()

    def end(self) -> None:
        """Signal the thread to exit."""
        self._ending.set()

    def run(self) -> None:
        while not self._ending.is_set():
            handle = self._rng.choice(self._handles)
            before = handle.snapshot()
            if before[1]:
                self._ending.wait(0.05)
                continue

            try:
                with kvmesh.connect(handle.socket) as mesh:
                    for _ in range(self._rng.randrange(1, 30)):
                        if self._ending.is_set() or handle.snapshot() != before:
                            break
                        self._act(mesh, handle)
            except KVMeshError as error:
                if handle.snapshot() == before:
                    self._tally.add_finding(f"{handle.name}, which was in order: {type(error).__name__}: {error}")
                self._tally.add(refused=1)
            except AssertionError as error:
                self._tally.add_finding(f"{handle.name}: {error}")
            except Exception as error:  # noqa: BLE001 - any unexpected exception is recorded as a test failure
                self._tally.add_finding(f"{handle.name}: {type(error).__name__}: {error}")

    def _act(self, mesh: kvmesh.Mesh, handle: NodeHandle) -> None:
        rng = self._rng
        if rng.random() < 0.1:
            for shard in rng.choice(USERS):
                self._get(mesh, handle, shard, chain_of(shard, 0, 4))
            return

        space = rng.choice(SPACES)
        # Pick a prompt with skewed popularity: squaring the random number favors low prompt IDs.
        chain = chain_of(space, int(CHAINS * rng.random() ** 2), rng.randrange(1, CHUNKS_MAX + 1))
        action = rng.random()
        if action < 0.70:
            self._get(mesh, handle, space, chain)
        elif action < 0.85:
            result = content.put(mesh, space, chain)
            self._tally.add(puts=1, chunks_put=result.stored, put_refused=result.refused)
        elif action < 0.93:
            self._tally.add(prefetches=1, chunks_prefetched=mesh.prefetch(space, chain, deadline_s=1.0))
        else:
            # Ignore the returned list of unavailable disks: the injected corruption often takes a disk offline.
            deleted, _ = mesh.delete_checked(chain[rng.randrange(len(chain)) :])
            self._tally.add(deletes=1, chunks_deleted=deleted)

    def _get(self, mesh: kvmesh.Mesh, handle: NodeHandle, space: kvmesh.Namespace, chain: list[bytes]) -> None:
        rng = self._rng
        deadline_s = rng.choice((0.02, 0.1, 0.5, 0.5, 2.0))
        before = handle.snapshot()
        began = time.monotonic()
        with mesh.get(space, chain, deadline_s=deadline_s) as hit:
            if rng.random() < 0.05:
                self._tally.add(gets=1, given_up=1)
                return  # simulate a cancelled request: close the result without reading its chunks

            count = hit.count
            late_s = time.monotonic() - began - deadline_s
            if late_s > LATE_S and handle.snapshot() == before:
                self._tally.add_finding(
                    f"{handle.name}: a get came back {late_s:.2f} s after its deadline of {deadline_s} s"
                )

            self._tally.add(gets=1, chunks_got=count, chunks_fetched=hit.fetched, bytes_fetched=hit.bytes_moved)
            for key, view in zip(chain, hit, strict=False):
                if fault := content.wrong(key, view):
                    self._tally.add_finding(f"{handle.name}: {fault}")
                    self._tally.add(wrong=1)
                del view
            if rng.random() < 0.1:
                self._ending.wait(rng.random() * 0.3)  # simulate a slow reader that keeps its chunks leased

        if count < len(chain) and rng.random() < 0.5:
            result = content.put(mesh, space, chain[count:])
            self._tally.add(puts=1, chunks_put=result.stored, put_refused=result.refused)
