"""A file of provenance or of purges: a header, then one JSON line for each fact (docs/internals/formats.md).

Facts are appended, and the file is replaced when it has grown or a label is forgotten. A torn last line is ignored.
Each write is synced. On a disk, a namespace is thus saved before the records of its chunks, which use the same thread.

Runs on the agent's event loop; a thread does the encoding and the I/O.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
import logging
import os
from collections.abc import Iterable, Mapping
from concurrent.futures import Executor
from pathlib import Path
from typing import Final, Protocol

import msgspec

from kvmesh.base.file_status import exists
from kvmesh.base.private_file import replace_private

HEADS: Final = {version: b'{"format": "kvmesh provenance", "version": %d}\n' % version for version in (1, 2)}

log = logging.getLogger(__name__)


class Claim(Protocol):
    """An agent's claim to the disk that has the file."""

    @property
    def taken_by(self) -> object | None:
        """An agent that has opened the disk since."""

    def guard(self) -> None:
        """Raises `OSError` if another agent has opened the disk."""


class FactLog:
    """One such file. Its I/O runs on `threads` (its disk's thread pool), or else on the default executor.

    `claim`: that of its disk. Nothing is written once another agent has opened the disk.
    `heads`: the headers of the format, by version. The last one is written.
    """

    def __init__(
        self,
        path: Path,
        threads: Executor | None = None,
        claim: Claim | None = None,
        *,
        heads: Mapping[int, bytes] = HEADS,
    ) -> None:
        self.path = path
        self.has_failed = False
        """A write failed, so the file may lack records, or still contain some that should have been removed."""
        self._threads = threads
        self._claim = claim
        self._heads = heads
        self._facts: list[Iterable[object]] = []
        self._replaces = False
        self.saving: asyncio.Task[None] | None = None

    @property
    def is_lost(self) -> bool:
        """Whether another agent is known to have opened the disk."""
        return self._claim is not None and self._claim.taken_by is not None

    async def read(self) -> tuple[int, Iterable[bytes]]:
        """The file's format version and lines. The version is 0 if the file is missing or unreadable."""
        try:
            text = await asyncio.get_running_loop().run_in_executor(self._threads, self._read)
        except OSError as error:
            if not isinstance(error, FileNotFoundError):
                log.warning("cannot read %s (%s): purges may miss what it has", self.path, error.strerror)
            return 0, []

        version = next((version for version, head in self._heads.items() if text.startswith(head)), 0)
        if not version:
            return 0, []
        return version, itertools.islice(io.BytesIO(text), 1, None)

    def write(self, facts: Iterable[object], *, replaces: bool = False) -> None:
        """Append `facts` in the background, or replace the file with them. Do not mutate them afterwards."""
        if replaces:
            self._facts = []
        self._facts.append(facts)
        self._replaces |= replaces
        if self.saving is None:
            self.saving = asyncio.create_task(self._save())

    async def _save(self) -> None:
        try:
            while self._facts or self._replaces:
                facts = itertools.chain(*self._facts)
                replaces = self._replaces
                self._facts = []
                self._replaces = False

                await asyncio.get_running_loop().run_in_executor(self._threads, self._write, facts, replaces)
                if replaces:
                    self.has_failed = False
        except Exception as error:  # noqa: BLE001 - the facts are lost, whatever the cause
            if not self.has_failed:
                why = getattr(error, "strerror", None) or repr(error)
                log.warning("cannot write %s (%s): a purge after a restart may miss chunks", self.path, why)
            self.has_failed = True
        finally:
            self.saving = None

    def _read(self) -> bytes:
        if self._claim is not None and not self._is_taken():  # so no other process is replacing the file
            self._remove_temporary_files()

        with open(self.path, "rb", opener=_open_plain) as file:
            return file.read()

    def _remove_temporary_files(self) -> None:
        """Remove the copies that a crash in `replace_private` has left, or they would keep purged labels."""
        with contextlib.suppress(OSError):
            for path in self.path.parent.glob(f".{self.path.name}.*"):
                path.unlink()

    def _is_taken(self) -> bool:
        try:
            if self._claim is not None:
                self._claim.guard()
        except OSError:  # the disk reports that
            return True
        return False

    def _write(self, facts: Iterable[object], replaces: bool) -> None:
        text = b"".join(msgspec.json.encode(fact) + b"\n" for fact in facts)
        if self._is_taken():
            return

        if replaces or not exists(self.path):
            self.path.parent.mkdir(0o700, parents=self._threads is None, exist_ok=True)
            replace_private(self.path, self._heads[max(self._heads)] + text)
            return

        with open(self.path, "ab", opener=_open_plain) as file:
            file.write(text)
            file.flush()
            os.fdatasync(file.fileno())


def _open_plain(path: str, flags: int) -> int:
    """An opener that creates no file, follows no link, and does not wait for a pipe."""
    return os.open(path, flags & ~os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK)
