"""A copy of the purge log in a state folder or on a disk. docs/internals/formats.md describes the file.

A file names the cluster that it was written in. Another cluster ignores its entries: a disk from a test cluster would
otherwise bring that cluster's ``--all`` along. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from kvmesh.node.purges.fact_log import FactLog
from kvmesh.node.purges.log import PurgeLog
from kvmesh.protocol.queries import purge_log
from kvmesh.protocol.queries.purge_log import LogEntry, new_id

HEADS: Final = {1: b'{"format": "kvmesh purges", "version": 1}\n'}
APPENDED_MAX: Final = 2048
"""The file is written anew after this many appended lines."""
MOUNT_INFO: Final = Path("/proc/self/mountinfo")

log = logging.getLogger(__name__)


class _Store(msgspec.Struct, tag="store"):
    id: str
    clusters: list[str]


class _Erased(msgspec.Struct, tag="erased"):
    ids: list[str]


_decoder: msgspec.json.Decoder[LogEntry | _Store | _Erased] = msgspec.json.Decoder(LogEntry | _Store | _Erased)


class LogFile:
    """Keeps `purges` in `file`. `clusters` returns the cluster's tags: one for each of its keys."""

    def __init__(self, file: FactLog, purges: PurgeLog, clusters: Callable[[], list[str]], *, lasts: bool) -> None:
        self.id = new_id()
        """The random id of the disk or the folder."""
        self.erased: set[str] = set()
        """For a disk: the ids of the tombstones whose matches it has erased."""
        self.lasts = lasts
        """Whether the file outlives its host's container or instance."""
        self._file = file
        self._purges = purges
        self._clusters = clusters
        self._saved_clusters: list[str] | None = None
        self._appended = 0

    async def read(self) -> None:
        """Merge the file into the log."""
        entries = []
        is_foreign = False
        for line in (await self._file.read())[1]:
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
                match fact := _decoder.decode(line):
                    case _Store():
                        self.id = fact.id
                        is_foreign = set(fact.clusters).isdisjoint(self._clusters())
                    case _Erased():
                        self.erased.update(fact.ids)
                    case _:
                        entries.append(fact)

        if is_foreign:
            log.info("%s was written under another key or --label, so its purges are not passed on", self._file.path)
        else:
            self._purges.learn(entries)

    def follow(self) -> None:
        """Save the log from now on."""
        self._purges.listeners.append(self._append)
        if self._purges.version:
            self._rewrite()

    def note_erased(self, ids: Collection[str]) -> None:
        """Record that the disk has no byte left that these tombstones cover."""
        self.erased.update(ids)
        self._append([_Erased(sorted(ids))])

    def follow_keys(self) -> None:
        """Write the file anew if the cluster's keys have changed."""
        if self._saved_clusters not in (None, self._clusters()):
            self._rewrite()

    async def flush(self, within_s: float) -> bool:
        """Wait for the writes, and repeat one that has failed. Returns whether the file has the whole log."""
        self.follow_keys()
        if self._file.has_failed:
            self._rewrite()
        if self._file.saving is not None:
            await asyncio.wait([self._file.saving], timeout=within_s)
        return self._file.saving is None and not (self._file.has_failed or self._file.is_lost)

    def _append(self, facts: Sequence[object]) -> None:
        self._appended += len(facts)
        if self._saved_clusters is None or self._file.has_failed or self._appended > APPENDED_MAX:
            self._rewrite()
        else:
            self._file.write(facts)

    def _rewrite(self) -> None:
        # The ids that the log lacks are kept too: after a change of the key, they may yet arrive from a peer.
        others = sorted(self.erased - self._purges.tombstones.keys())
        self.erased.difference_update(others[: -purge_log.KEPT_MAX])

        self._appended = 0
        self._saved_clusters = self._clusters()
        entries: Iterable[LogEntry] = (entry for _, entry in self._purges.since(0))
        self._file.write([_Store(self.id, self._saved_clusters), *entries, _Erased(sorted(self.erased))], replaces=True)


def is_lasting(folder: Path) -> bool:
    """False for a folder in memory, in a container's own layer, or in a Kubernetes ``emptyDir``."""
    mounts = {}
    for line in MOUNT_INFO.read_text(errors="replace").splitlines():
        fields = line.split()
        is_scratch = fields[fields.index("-") + 1] in ("tmpfs", "ramfs", "overlay") or "~empty-dir/" in fields[3]
        mounts[Path(fields[4].replace("\\040", " "))] = not is_scratch

    real = folder.resolve()
    return next((mounts[path] for path in (real, *real.parents) if path in mounts), False)
