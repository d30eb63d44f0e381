"""The purges that an engine has to follow in its own cache. `kvmesh.node.purges.log` has the rules.

An engine follows a purge in two stages, and reports both to its agent:

    fenced    No chunk that the purge covers is on its way to the agent, and none will be. Until then, the agent serves
              no matching chunk; then it deletes them once more.
    dropped   The engine's own cache can no longer hit such a chunk. Until then, the purge names the engine.

The reporter's thread calls `poll`. Any thread may call the other methods.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

import msgspec

from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.namespace import Namespace
from kvmesh.protocol.engine_report import PurgeProgress
from kvmesh.protocol.queries import purge_log
from kvmesh.protocol.queries.purge_log import Tombstone, TombstonesAnswer, TombstonesQuery

if TYPE_CHECKING:
    from kvmesh.client.mesh import Mesh


def covers(tombstone: Tombstone, space: Namespace, names: Collection[str], salt_tag: str, label_tag: str) -> bool:
    """Whether a purge covers a request.

    `space`: the engine's namespace, without the salt. `names`: those under which it serves the request's model.
    `salt_tag`, `label_tag`: the `tag_of` the request's salt and label.
    """
    match tombstone.by:
        case "all":
            return True
        case "model":
            return tombstone.value in names or tombstone.names_model(space.model, space.revision)
        case "tenant":
            return tombstone.value == tag_of(space.tenant)
        case "salt":
            return tombstone.value == salt_tag
        case "label":
            return tombstone.value == label_tag


def read_tombstones(mesh: Mesh, epoch: int, version: int) -> TombstonesAnswer:
    """The agent's log after `version`, or all of it if `epoch` is not the agent's. Raises `KVMeshError`."""
    tombstones: list[tuple[int, Tombstone]] = []
    while True:
        page = msgspec.convert(mesh._ask(TombstonesQuery(epoch, version)), TombstonesAnswer)  # noqa: SLF001
        if page.epoch != epoch:
            tombstones.clear()
        tombstones += page.tombstones
        if page.is_last:
            return msgspec.structs.replace(page, tombstones=tombstones)

        epoch = page.epoch
        version = page.version


class PurgeFollower:
    """One engine's progress through its agent's purge log. The purges before its first `poll` do not concern it."""

    def __init__(self) -> None:
        self.unfenced: tuple[Tombstone, ...] = ()
        self.undropped: tuple[Tombstone, ...] = ()
        self.newest = ""
        """The last id of the tombstones that it has heard of."""
        self._lock = threading.Lock()
        self._epoch = 0
        self._version = 0
        self._versions: dict[str, int] = {}
        """By the id of each tombstone that this engine has heard of: its version at the agent."""

    def poll(self, mesh: Mesh, *, has_cached: bool = False) -> None:
        """Get the new tombstones. Raises `KVMeshError`.

        `has_cached`: the engine has served requests. If it has never read the log, any purge there may be later.
        """
        answer = read_tombstones(mesh, self._epoch, self._version)
        with self._lock:
            self._take(answer.tombstones, is_new_agent=answer.epoch != self._epoch, has_cached=has_cached)
            self._epoch = answer.epoch
            self._version = answer.version

    def fenced(self, tombstones: Iterable[Tombstone]) -> None:
        """Record that the engine saves nothing more that these purges cover."""
        done = set(tombstones)
        with self._lock:
            self.unfenced = tuple(tombstone for tombstone in self.unfenced if tombstone not in done)

    def dropped(self, tombstones: Iterable[Tombstone]) -> None:
        """Record that the engine's own cache has nothing left that these purges cover."""
        done = set(tombstones)
        with self._lock:
            self.undropped = tuple(tombstone for tombstone in self.undropped if tombstone not in done)

    def progress(self) -> PurgeProgress:
        """For `EngineReport.purges`."""
        with self._lock:
            return PurgeProgress(self._epoch, self._before(self.unfenced), self._before(self.undropped))

    def _take(self, listed: list[tuple[int, Tombstone]], *, is_new_agent: bool, has_cached: bool) -> None:
        new = [tombstone for _, tombstone in listed if tombstone.id not in self._versions]
        self.newest = max([self.newest, *(tombstone.id for tombstone in new)])
        if is_new_agent:
            self._versions = dict.fromkeys(self._versions, 0)
        self._versions.update((tombstone.id, version) for version, tombstone in listed)

        if new and (self._epoch or has_cached):
            self.unfenced += tuple(new)
            self.undropped += tuple(new)

        if len(self._versions) > 2 * purge_log.KEPT_MAX:
            self._versions = {id_: self._versions[id_] for id_ in sorted(self._versions)[-purge_log.KEPT_MAX :]}

    def _before(self, tombstones: Iterable[Tombstone]) -> int:
        """The version up to which the agent's log has none of `tombstones`."""
        versions = filter(None, (self._versions.get(tombstone.id) for tombstone in tombstones))
        return min(versions, default=self._version + 1) - 1
