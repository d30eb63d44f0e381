"""Finds the file system that a path is on."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, NamedTuple

MOUNTS: Final = Path("/proc/self/mounts")


class Mount(NamedTuple):
    """A mounted file system, as the kernel lists it."""

    kind: str
    options: tuple[str, ...]


def mount_of(path: Path, mounts: Path = MOUNTS) -> Mount:
    """The mount that has `path`. Its kind is empty if that is unknown."""
    try:
        lines = [line.split() for line in mounts.read_text(errors="replace").splitlines()]
    except OSError:
        lines = []

    by_point = {
        Path(point.replace("\\040", " ")): Mount(kind, tuple(options.split(",")))
        for _, point, kind, options, *_ in lines
    }
    real = Path(os.path.realpath(path))
    return next((by_point[folder] for folder in (real, *real.parents) if folder in by_point), Mount("", ()))
