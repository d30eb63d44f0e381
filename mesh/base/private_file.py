"""Atomically replaces a file that only its owner may read."""

from __future__ import annotations

import os
import secrets
from pathlib import Path


def replace_private(path: Path, data: bytes) -> None:
    """Replace the file atomically: after a crash it has the old or the new content. Raises `OSError`.

    A symlink at `path` is itself replaced, not its target.
    """
    # The temporary name is random, because two processes may write the same key file concurrently.
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(descriptor)
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise

    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
