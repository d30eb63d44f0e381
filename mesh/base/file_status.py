"""Looks for files without taking a failure for their absence.

From Python 3.14 on, `Path.exists`, `is_file` and `is_dir` return False after any error, such as ``EIO`` or ``ESTALE``,
and from 3.12 on `Path.glob` skips what it cannot list. A key would then leave out a file that the engine has loaded, or
a log be started anew. These functions raise `OSError` instead. They keep no state, and may be called on any thread.
"""

from __future__ import annotations

import stat
from pathlib import Path


def exists(path: Path) -> bool:
    """Whether there is anything at `path`. Follows symbolic links."""
    return bool(_mode(path))


def is_file(path: Path) -> bool:
    """Whether `path` is a regular file. Follows symbolic links."""
    return stat.S_ISREG(_mode(path))


def is_folder(path: Path) -> bool:
    """Whether `path` is a folder. Follows symbolic links."""
    return stat.S_ISDIR(_mode(path))


def matching(folder: Path, pattern: str) -> list[Path]:
    """The entries of `folder` whose names match a pattern such as ``*.json``; none if it is not a folder."""
    if not is_folder(folder):
        return []
    return [path for path in folder.iterdir() if path.match(pattern)]


def matching_below(folder: Path, pattern: str) -> list[Path]:
    """Like `matching`, for the files at any depth. Does not enter folders through symbolic links."""
    if not is_folder(folder):
        return []

    paths = (parent / name for parent, _, names in folder.walk(on_error=_raise) for name in names)
    return [path for path in paths if path.match(pattern)]


def _mode(path: Path) -> int:
    try:
        return path.stat().st_mode
    except (FileNotFoundError, NotADirectoryError):
        return 0


def _raise(error: OSError) -> None:
    raise error
