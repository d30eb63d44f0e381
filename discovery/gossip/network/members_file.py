"""The file of the last known members: where they are reached, for a node that starts again after a crash.

A line each, ``HOST:PORT``, and comments. A comment ``# name NAME`` names the node in the next line. The file is
replaced as a whole, and only its owner can read it. What cannot be read in it is passed over: at worst the node has
only its seeds. A symlink, a file of another user, or anything else that is no plain file, is not read, and not written
through.

A node that leaves on purpose renames the file after its seeds. So it finds these members again if it restarts with the
same ``--join``, even if no seed answers. With other seeds, or none, it must not join the old mesh by itself.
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

from kvmesh.discovery.gossip.network.addresses import parse_endpoint
from kvmesh.discovery.gossip.private_file import replace_private
from kvmesh.discovery.gossip.swim.events import NamedEndpoint
from kvmesh.discovery.gossip.wire.messages import Endpoint, format_endpoint
from kvmesh.discovery.limits import MEMBERS_REMEMBERED_MAX
from kvmesh.transport.limits import KIB

_NAME: Final = "# name "
MEMBERS_FILE_BYTES_MAX: Final = 64 * KIB


def read_members_file(path: Path) -> list[Endpoint]:
    """The members in the file, each once; none when there is no file, or nothing of use in it."""
    try:
        # Not blocking: a pipe in the file's place would hold up the start of the node for ever.
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            found = os.fstat(descriptor)
            is_ours = stat.S_ISREG(found.st_mode) and found.st_uid == os.geteuid()
            text = os.read(descriptor, MEMBERS_FILE_BYTES_MAX).decode(errors="replace") if is_ours else ""
        finally:
            os.close(descriptor)
    except OSError:
        return []
    members: dict[Endpoint, None] = {}
    for before, line in itertools.pairwise(["", *text.splitlines()]):
        if (endpoint := _endpoint(line)) is not None:
            name = unquote(before.removeprefix(_NAME).strip()) if before.startswith(_NAME) else ""
            members[NamedEndpoint.of(endpoint, name) if name else endpoint] = None
    return list(members)[:MEMBERS_REMEMBERED_MAX]


def write_members_file(path: Path, members: Sequence[Endpoint]) -> None:
    """Replace the file. Its folder is made when it is missing, for the owner alone. Raises `OSError`."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    text = "# Where this kvmesh node last saw others. It joins them again after a crash.\n"
    for member in members[:MEMBERS_REMEMBERED_MAX]:
        text += f"{_NAME}{quote(member.name)}\n" if isinstance(member, NamedEndpoint) else ""
        text += f"{format_endpoint(member)}\n"
    replace_private(path, text.encode())


def retire_members_file(path: Path, seeds: Sequence[str]) -> None:
    """The node leaves: keep the members only for a start with these seeds."""
    with contextlib.suppress(OSError):
        if seeds:
            path.replace(_retired(path, seeds))
        else:
            path.unlink()


def known_members(path: Path, seeds: Sequence[str]) -> list[Endpoint]:
    """The members of the last run: after a crash, or after a leave with the same seeds."""
    return read_members_file(path) or read_members_file(_retired(path, seeds))


def _retired(path: Path, seeds: Sequence[str]) -> Path:
    digest = hashlib.blake2b(" ".join(sorted(seeds)).encode(errors="replace"), digest_size=4).hexdigest()
    return path.with_name(f"{path.name}-{digest}")


def _endpoint(line: str) -> Endpoint | None:
    try:
        return parse_endpoint(line.strip())
    except ValueError:
        return None
