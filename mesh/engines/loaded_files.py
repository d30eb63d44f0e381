"""Tells whether files still hold what an engine has loaded from them.

Weights are hashed after the load, and for a large model that ends minutes later. If a file was replaced in between, the
engine would save the KV cache of the old weights under the digest of the new ones. So each file's version is recorded
before the load, and compared after the hashing.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import psutil  # type: ignore[import-untyped]
import xxhash

from kvmesh.base.file_status import exists, is_folder
from kvmesh.base.units import KIB

SAMPLES: Final = 4
SAMPLE_BYTES: Final = 16 * KIB


class FilesChangedError(OSError):
    """The files may hold other weights than the engine has."""


class ModelFiles(NamedTuple):
    """The files that identify a model or an adapter."""

    name: str
    """Its path, or its name on a hub."""
    find: Callable[[], Iterable[Path]]
    """Lists them. Raises `OSError`, for example before their download."""


class _Version(NamedTuple):
    """It has no ctime, which ``chmod`` and Kubernetes' ``fsGroup`` change too."""

    links: tuple[tuple[int, int], ...]
    """The inode and mtime of each symbolic link on the way: one may have moved, and moved back."""
    inode: int
    size: int
    mtime_ns: int
    samples: bytes
    """For a file that was overwritten with the same size and mtime, as from a reproducible build."""


class FilesBeforeLoad:
    """The versions of `sources`, which an engine is about to load."""

    def __init__(self, sources: Iterable[ModelFiles]) -> None:
        self._versions: list[tuple[ModelFiles, dict[Path, _Version]]] = []
        for source in sources:
            versions = {}
            with contextlib.suppress(OSError, ValueError):  # `check` decides whether they may have been downloaded
                versions = _versions(source)
            self._versions.append((source, versions))

    def check(self) -> None:
        """Call this after hashing the files. Raises `FilesChangedError` if they differ now, or another `OSError`."""
        for source, before in self._versions:
            now = _versions(source)
            for file in sorted(before.keys() | now.keys()):
                is_download = file not in before and not _is_local(file, source)
                if before.get(file) != now.get(file) and not is_download:
                    raise FilesChangedError(f"{file} has changed since the engine began to load it")


def check_since_process_start(sources: Iterable[ModelFiles]) -> None:
    """Like `FilesBeforeLoad.check`, for an engine in which kvmesh did not run before the load.

    Only a ctime shows then that a file may have changed. So this also refuses one whose mode or owner has.
    """
    started_s = psutil.Process().create_time()
    for source in sources:
        local = [file for file in source.find() if _is_local(file, source)]
        for path in {*local, *(file.parent for file in local)}:
            if path.stat().st_ctime > started_s or any(_was_moved(part, started_s) for part in _way_to(path)):
                raise FilesChangedError(f"{path} has changed since the engine's start")


def _was_moved(path: Path, since_s: float) -> bool:
    status = path.lstat()
    has_new_entry = stat.S_ISDIR(status.st_mode) and status.st_ctime_ns == status.st_mtime_ns
    return status.st_ctime > since_s and not has_new_entry


def _is_local(file: Path, source: ModelFiles) -> bool:
    """Whether the user has put this file there. Others are in a hub's cache, which the engine fills itself."""
    path = Path(source.name)
    return exists(path) and file.is_relative_to(path if is_folder(path) else path.parent)


def _versions(source: ModelFiles) -> dict[Path, _Version]:
    return {file: _version(file) for file in source.find()}


def _version(path: Path) -> _Version:
    samples = xxhash.xxh3_64()
    with path.open("rb", buffering=0) as file:
        status = os.fstat(file.fileno())
        for index in range(SAMPLES):
            samples.update(os.pread(file.fileno(), SAMPLE_BYTES, status.st_size * index // SAMPLES))

    way = (part.lstat() for part in _way_to(path))
    links = tuple((link.st_ino, link.st_mtime_ns) for link in way if stat.S_ISLNK(link.st_mode))
    return _Version(links, status.st_ino, status.st_size, status.st_mtime_ns, samples.digest())


def _way_to(path: Path) -> Iterator[Path]:
    """An existing path, its folders, and the same for the target of each symbolic link among them."""
    path = path.absolute()
    for part in (path, *path.parents):
        yield part
        if part.is_symlink():
            yield from _way_to(part.parent.resolve() / part.readlink())
