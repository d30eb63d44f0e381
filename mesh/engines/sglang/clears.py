"""Persists how many times SGLang's storage was cleared on this node, per model. The count is part of the namespace, so
a restarted engine does not find the cleared pages.

The file ``sglang-clears/DIGEST.json`` in kvmesh's state folder has ``{"version": 1, "clears": N}``. DIGEST is a hash of
the model's name, its revision and the tenant. All ranks of an engine get each clear, so a process raises the stored
count to its own count, and never increments it.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from kvmesh.config.settings import state_dir_default


class _Stored(msgspec.Struct):
    version: Literal[1]
    clears: Annotated[int, msgspec.Meta(ge=0)]


def path_of(name: str, revision: str, tenant: str) -> Path:
    """The path of the file that holds the clear count for this model name, revision and tenant."""
    digest = hashlib.blake2b(json.dumps([name, revision, tenant]).encode(), digest_size=16).hexdigest()
    return state_dir_default() / "sglang-clears" / f"{digest}.json"


def read(path: Path) -> int:
    """The stored clear count; 0 if there is no file. Raises `OSError`, or `ValueError` if the file is corrupt."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=_Stored).clears
    except (FileNotFoundError, NotADirectoryError):
        return 0
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None


def raise_to(path: Path, clears: int) -> None:
    """Atomically raise the stored count to `clears`, if it is lower. Raises the same errors as `read`."""
    for directory in (path.parent.parent, path.parent):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    folder = os.open(path.parent, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        if read(path) < clears:
            new = path.with_suffix(".new")
            with new.open("wb") as file:
                file.write(msgspec.json.encode(_Stored(1, clears)))
                file.flush()
                os.fsync(file.fileno())
            new.replace(path)
            os.fsync(folder)
    finally:
        os.close(folder)
