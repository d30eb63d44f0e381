"""The file ``NAME.peers`` in the state directory: a node's peers and its roster, for its next start.

A node without ``--join`` never dials the members of its previous run. But it must know that there were some: see
`kvmesh.discovery.view`. docs/disk-format.md describes the file.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from pathlib import Path
from typing import Final

import msgspec

from kvmesh.discovery import Discovery
from kvmesh.discovery.gossip.private_file import replace_private
from kvmesh.protocol.queries import KnownAgent
from kvmesh.purge.roster import Roster, SavedRoster
from kvmesh.transport.limits import MIB

SAVE_INTERVAL_S: Final = 1.0
FILE_BYTES_MAX: Final = 64 * MIB

log = logging.getLogger(__name__)


class _Contents(msgspec.Struct):
    peers: list[str]
    roster: SavedRoster | None = None


class FormerPeersFile:
    """Reads and updates the file at `path`, which keeps a node's peers and roster across restarts."""

    def __init__(self, path: Path) -> None:
        self._saved = _read(path)
        """The contents as last read from or written to the file."""
        self._path = path
        self._has_warned = False

    @property
    def names(self) -> list[str]:
        """The saved names of the peers."""
        return self._saved.peers

    @property
    def roster(self) -> SavedRoster:
        """The saved roster. An older release has saved only names, any of which may be an agent's."""
        if self._saved.roster is not None:
            return self._saved.roster
        return SavedRoster(awaited=[KnownAgent(name, epoch=0, has_disks=False) for name in self.names])

    async def keep_saved(self, discovery: Discovery, roster: Roster) -> None:
        """Save each change, so that it survives a crash. Never returns."""
        while True:
            await asyncio.sleep(SAVE_INTERVAL_S)
            await self.save(discovery, roster)

    async def save(self, discovery: Discovery, roster: Roster, *, has_left: bool = False) -> None:
        """Write the peers and the roster, if they have changed. `has_left`: the node has left the cluster in order."""
        contents = _Contents(discovery.peers_to_expect(), roster.to_save(has_left=has_left))
        if contents == self._saved:
            return

        try:
            await asyncio.to_thread(self._write, contents)
        except OSError as error:
            if not self._has_warned:
                warning = "cannot write %s (%s): a purge after a restart may miss peers; check --state-dir"
                log.warning(warning, self._path, error.strerror)
            self._has_warned = True
        else:
            self._saved = contents

    def _write(self, contents: _Contents) -> None:
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_private(self._path, msgspec.json.encode(contents) + b"\n")


def _read(path: Path) -> _Contents:
    """The contents of the file; empty if it is missing or unreadable."""
    with contextlib.suppress(OSError, ValueError):
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK  # a pipe in the file's place must not block the start
        with open(os.open(path, flags), "rb") as file:
            return msgspec.json.decode(file.read(FILE_BYTES_MAX) or b"", type=_Contents)
    return _Contents([], SavedRoster())
