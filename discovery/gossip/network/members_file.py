"""The members file: the addresses of the last known members, for rejoining after a crash.

Each line is ``HOST:PORT`` or a comment. The comment ``# name NAME`` names the node on the next line. The file is
replaced atomically, and only its owner can read it. Invalid lines are skipped: at worst the node has only its seeds. A
symlink, another user's file, or anything but a regular file is neither read nor written through.

On a graceful leave, the node appends a hash of its seeds to the file's name. So it finds these members again if it
restarts with the same ``--join``, even if no seed responds. With other seeds, or none, it must not rejoin the old
cluster.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from kvmesh.base.private_file import replace_private
from kvmesh.base.units import KIB
from kvmesh.discovery.gossip.network.addresses import parse_endpoint
from kvmesh.discovery.gossip.swim.events import NamedEndpoint
from kvmesh.discovery.gossip.wire.messages import Endpoint, format_endpoint
from kvmesh.discovery.limits import MEMBERS_REMEMBERED_MAX

_NAME_PREFIX: Final = "# name "
MEMBERS_FILE_BYTES_MAX: Final = 64 * KIB


def read_members_file(path: Path) -> list[Endpoint]:
    """The distinct members in the file; empty if the file is missing or unusable."""
    try:
        # Non-blocking, because a FIFO at this path would hang the node's startup forever.
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            status = os.fstat(descriptor)
            is_ours = stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid()
            text = os.read(descriptor, MEMBERS_FILE_BYTES_MAX).decode(errors="replace") if is_ours else ""
        finally:
            os.close(descriptor)
    except OSError:
        return []

    members: dict[Endpoint, None] = {}
    for previous_line, line in itertools.pairwise(["", *text.splitlines()]):
        endpoint = _parse_line(line)
        if endpoint is None:
            continue

        if previous_line.startswith(_NAME_PREFIX):
            name = unquote(previous_line.removeprefix(_NAME_PREFIX).strip())
            if name:
                endpoint = NamedEndpoint.of(endpoint, name)
        members[endpoint] = None
    return list(members)[:MEMBERS_REMEMBERED_MAX]


def write_members_file(path: Path, members: Sequence[Endpoint]) -> None:
    """Replace the file, and create its directory with mode 0700 if it is missing. Raises `OSError`."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    text = "# Where this kvmesh node last saw others. It joins them again after a crash.\n"
    for member in members[:MEMBERS_REMEMBERED_MAX]:
        if isinstance(member, NamedEndpoint):
            text += f"{_NAME_PREFIX}{quote(member.name)}\n"
        text += f"{format_endpoint(member)}\n"
    replace_private(path, text.encode())


def retire_members_file(path: Path, seeds: Sequence[str]) -> None:
    """On a graceful leave, rename the file so that only a restart with the same seeds finds it. If there are no seeds,
    delete it."""
    with contextlib.suppress(OSError):
        if seeds:
            path.replace(_retired_path(path, seeds))
        else:
            path.unlink()


def known_members(path: Path, seeds: Sequence[str]) -> list[Endpoint]:
    """The member addresses that the previous process saved. If that process left gracefully rather than crashing, they
    are returned only if it had the same `seeds`."""
    return read_members_file(path) or read_members_file(_retired_path(path, seeds))


def _retired_path(path: Path, seeds: Sequence[str]) -> Path:
    digest = hashlib.blake2b(" ".join(sorted(seeds)).encode(errors="replace"), digest_size=4).hexdigest()
    return path.with_name(f"{path.name}-{digest}")


def _parse_line(line: str) -> Endpoint | None:
    try:
        return parse_endpoint(line.strip())
    except ValueError:
        return None
