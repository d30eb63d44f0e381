"""The file of a node's provenance: a head, then one JSON line for each fact. docs/disk-format.md describes it.

Facts are appended, and the file is replaced when it has grown or a label is forgotten. A torn last line is ignored.
Runs on the agent's loop; a thread does the I/O.
"""

from __future__ import annotations

import asyncio
import logging
import os
from concurrent.futures import Executor
from pathlib import Path
from typing import Final

from kvmesh.discovery.gossip.private_file import replace_private

HEAD: Final = b'{"format": "kvmesh provenance", "version": 1}\n'

log = logging.getLogger(__name__)


class FactLog:
    """One file. `threads`: those of its disk; by default the loop's."""

    def __init__(self, path: Path, threads: Executor | None = None) -> None:
        self.path = path
        self.has_failed = False
        """It may lack facts, or have some that were to be forgotten."""
        self._threads = threads
        self._lines: list[bytes] = []
        self._replaces = False
        self.saving: asyncio.Task[None] | None = None

    async def read(self) -> list[bytes] | None:
        """Its lines; None if there is no such file, or it cannot be read."""
        try:
            text = await asyncio.get_running_loop().run_in_executor(self._threads, self._read)
        except OSError as error:
            if not isinstance(error, FileNotFoundError):
                log.warning("cannot read %s (%s): its labels are lost", self.path, error.strerror)
            return None
        return text.splitlines()[1:] if text.startswith(HEAD) else None

    def write(self, lines: list[bytes], *, replaces: bool = False) -> None:
        """Add lines soon, or put them in place of all others."""
        if replaces:
            self._lines = []
        self._lines += lines
        self._replaces |= replaces
        self.saving = self.saving or asyncio.create_task(self._save())

    async def _save(self) -> None:
        try:
            while self._lines or self._replaces:
                text, replaces = b"".join(line + b"\n" for line in self._lines), self._replaces
                self._lines, self._replaces = [], False
                await asyncio.get_running_loop().run_in_executor(self._threads, self._write, text, replaces)
                self.has_failed &= not replaces
        except OSError as error:
            if not self.has_failed:
                log.warning("cannot write %s (%s): a purge after a restart may miss chunks", self.path, error.strerror)
            self.has_failed = True
        finally:
            self.saving = None

    def _read(self) -> bytes:
        with open(os.open(self.path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            return file.read()

    def _write(self, text: bytes, replaces: bool) -> None:
        if replaces or not self.path.exists():
            self.path.parent.mkdir(0o700, parents=self._threads is None, exist_ok=True)
            replace_private(self.path, HEAD + text)
            return
        with open(os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK), "wb") as file:
            file.write(text)
