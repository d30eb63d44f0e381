"""Follows the agent's purge log (`kvmesh.engines.purges`) on all ranks of one SGLang replica.

Only the first rank reads the log and reports. It passes each purge on through the store of ``torch.distributed``, which
needs no step of the scheduler, so a busy or paused engine is fenced as fast as an idle one. Every rank flags what the
purge covers (`labels`), waits for its saves in flight, and confirms. No rank changes SGLang's cache by itself: see
`flush`.

An agent waits for the fence only once it has a report: not on another host, nor just after its start. So each rank also
reads its agent's log in each save, between the reservation and the commit. A later purge finds the reservation.

The reporter's thread calls `update`.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
from torch._C._distributed_c10d import Store

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.errors import KVMeshError
from kvmesh.engines.link import AgentLink
from kvmesh.engines.purges import PurgeFollower
from kvmesh.engines.sglang.labels import PageLabels
from kvmesh.protocol.engine_report import PurgeProgress
from kvmesh.protocol.queries.purge_log import KEPT_MAX, Tombstone

if TYPE_CHECKING:
    from kvmesh.client.mesh import Mesh

log = logging.getLogger("sglang.kvmesh")

POLL_INTERVAL_S: Final = 0.25
"""The first rank asks its agent at most this often, and each other rank asks the first."""


class PurgeRelay:
    """Passes one batch of purges at a time from the first rank to the others, which have `store` in common.

    Each method is a round trip, and raises `RuntimeError` if the store's process has ended.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._batch = 0
        store.add("ranks", 1)

    def announce(self, tombstones: Sequence[Tombstone]) -> None:
        """For the first rank, once the last batch `is_confirmed`."""
        self._store.delete_key(f"confirmed {self._batch}")
        self._batch += 1
        self._store.set("tombstones", msgspec.json.encode(tombstones).decode())
        self._store.add("batch", 1)

    def is_confirmed(self) -> bool:
        """For the first rank: whether all others have fenced the last batch."""
        return not self._batch or self._store.add(f"confirmed {self._batch}", 0) >= self._store.add("ranks", 0) - 1

    def receive(self) -> list[Tombstone]:
        """For the other ranks: the new batch, if there is one."""
        batch = self._store.add("batch", 0)
        if batch == self._batch:
            return []

        self._batch = batch
        return msgspec.json.decode(self._store.get("tombstones"), type=list[Tombstone])

    def confirm(self) -> None:
        """For the other ranks: the batch is fenced."""
        self._store.add(f"confirmed {self._batch}", 1)


class FirstRankPurges:
    """Follows the log. `relay`: None if there is no other rank.

    `concerns`: returns whether a purge can cover any of this engine's pages.
    `is_followed`: returns whether the scheduler's hooks work, without which no page has a known owner.
    `has_cache`: returns whether a later request can hit an earlier one's pages in SGLang's own cache.
    """

    def __init__(
        self,
        link: AgentLink,
        labels: PageLabels,
        relay: PurgeRelay | None,
        *,
        concerns: Callable[[Tombstone], bool],
        is_followed: Callable[[], bool],
        has_cache: Callable[[], bool],
    ) -> None:
        self._link = link
        self._labels = labels
        self._relay = relay
        self._concerns = concerns
        self._is_followed = is_followed
        self._has_cache = has_cache
        self._follower = PurgeFollower()
        self._poll_at = 0.0
        self._lock = threading.Lock()
        self._flagged: set[Tombstone] = set()
        """The purges that `labels` has, and that are not fenced yet."""
        self._fencing: tuple[Tombstone, ...] = ()
        self._cached: set[Tombstone] = set()
        """The purges of which SGLang's cache may have pages."""
        self._poll()  # before the engine can cache anything

    @property
    def is_waiting(self) -> bool:
        """Whether `update` is due after `POLL_INTERVAL_S`, even if nothing is reported."""
        return bool(self._fencing)

    def progress(self) -> PurgeProgress | None:
        """For `EngineReport.purges`. Thread-safe."""
        return self._follower.progress() if self._is_followed() else None

    def update(self) -> None:
        """Get new purges, and advance those under way."""
        if self._is_followed():
            with self._lock:
                self._advance()

    def read_log(self, mesh: Mesh) -> None:
        """Flag what the agent's new purges cover. Thread-safe. Raises `KVMeshError`."""
        if self._is_followed():
            with self._lock:
                self._follower.poll(mesh, has_cached=self._labels.has_had_pages)
                self._flag()

    def _advance(self) -> None:
        if time.monotonic() >= self._poll_at:
            self._poll()

        if not (self._labels.needs_flush and self._has_cache()):
            self._cached.clear()
        self._flag()
        if self._follower.unfenced and not self._fencing:
            self._begin_fence(self._follower.unfenced)

        if self._fencing and self._labels.is_fenced and (self._relay is None or self._relay.is_confirmed()):
            self._follower.fenced(self._fencing)
            self._flagged.difference_update(self._fencing)
            self._fencing = ()
        if len(self._follower.undropped) > len(self._cached):
            self._follower.dropped(set(self._follower.undropped).difference(self._follower.unfenced, self._cached))

    def _poll(self) -> None:
        self._poll_at = time.monotonic() + POLL_INTERVAL_S
        try:
            with self._link.use() as mesh:
                self._follower.poll(mesh, has_cached=self._labels.has_had_pages)
        except (KVMeshError, msgspec.ValidationError) as error:
            log.debug("the agent's purge log cannot be read: %s", error)

    def _flag(self) -> None:
        new = [tombstone for tombstone in self._follower.unfenced if tombstone not in self._flagged]
        if own := list(filter(self._concerns, new)):
            matching = self._labels.purge(own)
            if self._has_cache():
                self._cached.update(matching)
        self._flagged.update(new)

    def _begin_fence(self, tombstones: tuple[Tombstone, ...]) -> None:
        if self._relay is not None and (own := list(filter(self._concerns, tombstones))):
            self._relay.announce(own)
        self._fencing = tombstones


class OtherRankPurges:
    """Fences what the first rank announces. `concerns`: as for `FirstRankPurges`."""

    def __init__(self, labels: PageLabels, relay: PurgeRelay | None, concerns: Callable[[Tombstone], bool]) -> None:
        self.is_waiting = relay is not None
        self._labels = labels
        self._relay = relay
        self._concerns = concerns
        self._poll_at = 0.0
        self._is_fencing = False
        self._lock = threading.RLock()
        self._follower = PurgeFollower()
        self._applied = BoundedDict[str, bool](KEPT_MAX)
        """A purge that arrives a second time must not cover the requests since the first."""

    def skip_earlier(self, link: AgentLink) -> None:
        """Before the engine can cache anything, and before the first `read_log`."""
        with contextlib.suppress(KVMeshError), link.use() as mesh:
            self._follower.poll(mesh)

    def read_log(self, mesh: Mesh) -> None:
        """Apply the new purges of this rank's own agent. Thread-safe. Raises `KVMeshError`."""
        with self._lock:
            self._follower.poll(mesh, has_cached=True)
            tombstones = self._follower.unfenced
            self._apply(list(filter(self._concerns, tombstones)))
            self._follower.fenced(tombstones)
            self._follower.dropped(tombstones)

    def progress(self) -> None:
        """This rank does not report."""

    def update(self) -> None:
        """As `FirstRankPurges.update`."""
        if self._relay is None:
            return

        if not self._is_fencing and time.monotonic() >= self._poll_at:
            self._poll_at = time.monotonic() + POLL_INTERVAL_S
            if tombstones := self._relay.receive():
                self._apply(tombstones)
                self._is_fencing = True

        if self._is_fencing and self._labels.is_fenced:
            self._relay.confirm()
            self._is_fencing = False

    def _apply(self, tombstones: Sequence[Tombstone]) -> None:
        with self._lock:
            if new := [tombstone for tombstone in tombstones if not self._applied.get(tombstone.id, False)]:
                self._labels.purge(new)
            for tombstone in new:
                self._applied.put(tombstone.id, True)
