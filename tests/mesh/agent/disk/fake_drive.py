"""A simulated drive for the disk tier's `Volume`, which loses any subset of its unsynced writes in a power cut.

The real files act as the page cache. The durable content is kept in memory.

| rule | source |
|---|---|
| A write may be lost until its own file is synced. | write(2), NOTES; fsync(2), DESCRIPTION |
| An ``O_DIRECT`` write may be lost too. | open(2): it "does not give the guarantees of the O_SYNC flag" |
| A change of the file's size may be lost too. | fsync(2), on `fdatasync` and `st_size` |
| Unsynced writes persist in any order, and in part. | sqlite.org/atomiccommit.html, "Hardware Assumptions" |
| A later sync does not persist the writes of a failed sync. | PostgreSQL's manual, `data_sync_retry` |
| Reads see such lost writes until they leave the page cache. | posix_fadvise(2), `POSIX_FADV_DONTNEED` |

Writes can be torn at page boundaries in the data file, and at record boundaries in the metadata file. The latter is
stricter than a real drive, which writes a sector of several records atomically.
"""

from __future__ import annotations

import errno
import functools
import os
from pathlib import Path
from typing import Any, NamedTuple

from kvmesh.agent.disk.record import HEAD, RECORD_BYTES

PAGE = 4096
UNIT_BYTES = {"data": PAGE, "records": RECORD_BYTES}


class Write(NamedTuple):
    file: str
    offset: int
    content: bytes | None
    """The bytes written, or None for a truncation or extension of the file to `offset` bytes."""


class Image(NamedTuple):
    """A disk image: the bytes of the chunk data file and of the metadata records file."""

    data: bytes = b""
    records: bytes = b""

    def after(self, write: Write) -> Image:
        old = getattr(self, write.file)
        new = old[: write.offset].ljust(write.offset, b"\0")
        if write.content is not None:
            new += write.content + old[write.offset + len(write.content) :]
        return self._replace(**{write.file: new})


class FakeDrive:
    """Replaces the `os` module in `kvmesh.agent.disk.volume`, to track unsynced writes and inject I/O errors."""

    O_DIRECT = 0

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.failing: set[str] = set()
        """The operations that fail with ``EIO``, each as "<read|write|sync> <file name>"."""
        self.calls: list[str] = []
        self.boot(Image())

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def boot(self, image: Image) -> None:
        """Simulate a reboot: reset the files to the disk image `image`, with no unsynced writes."""
        self.synced = image
        self._unsynced: list[Write] = []
        self._steps: list[tuple[Image, list[Write]]] = []

        (self.folder / "kvmesh").mkdir(exist_ok=True)
        for name, content in {"head": HEAD, **image._asdict()}.items():
            (self.folder / "kvmesh" / name).unlink(missing_ok=True)
            (self.folder / "kvmesh" / name).write_bytes(content)

    def power_cuts(self) -> list[Image]:
        """Every disk image that a power cut could have left, at any moment since this method was last called."""
        images: set[Image] = set()
        for synced, unsynced in [*self._steps, (self.synced, self._unsynced)]:
            subsets = {synced}
            for write in unsynced:
                subsets |= {image.after(write) for image in subsets}
                assert len(subsets) < 5000, "too many writes are unsynced"
            images |= subsets

        self._steps = []
        return sorted(images)

    def preadv(self, file: int, buffers: list[memoryview], offset: int) -> int:
        self._call("read", file)
        return os.preadv(file, buffers, offset)

    def pwrite(self, file: int, content: memoryview, offset: int) -> int:
        name = self._call("write", file)
        unit = UNIT_BYTES[name]
        for start in range(0, len(content), unit):
            self._unsynced.append(Write(name, offset + start, bytes(content[start : start + unit])))
        return os.pwrite(file, content, offset)

    def ftruncate(self, file: int, size_bytes: int) -> None:
        self._unsynced.append(Write(_name(file), size_bytes, None))
        os.ftruncate(file, size_bytes)

    def posix_fallocate(self, file: int, offset: int, size_bytes: int) -> None:
        if _name(file) == "data":
            self.ftruncate(file, offset + size_bytes)
        else:
            os.posix_fallocate(file, offset, size_bytes)

    def posix_fadvise(self, file: int, *_: int) -> None:
        image = functools.reduce(Image.after, self._unsynced, self.synced)
        os.pwrite(file, image.data, 0)

    def fdatasync(self, file: int) -> None:
        name = _name(file)
        writes = [write for write in self._unsynced if write.file == name]
        self._steps.append((self.synced, self._unsynced))  # save the pre-sync state, for `power_cuts`
        self._unsynced = [write for write in self._unsynced if write.file != name]

        self._call("sync", file)
        for write in writes:
            self.synced = self.synced.after(write)

    def _call(self, verb: str, file: int) -> str:
        name = _name(file)
        self.calls.append(f"{verb} {name}")
        if f"{verb} {name}" in self.failing:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return name


def _name(file: int) -> str:
    return Path(f"/proc/self/fd/{file}").readlink().name
