"""The key of nodes without ``--key-file``, which keeps a host's other users from their loopback ports.

It is an ordinary cluster key file in the user's default state folder, whatever a node's ``--state-dir`` is. So all
nodes and commands of one user find it without a flag. Its file I/O is blocking.
"""

from __future__ import annotations

import os
import secrets
from contextlib import suppress
from pathlib import Path

from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import is_loopback, state_dir_default
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key


def user_key_path() -> Path:
    """Where this user's key is, once a node has needed it. With ``sudo -E``, two users have one state folder."""
    return state_dir_default() / f"user-{os.geteuid()}.key"


def load_user_key() -> Keyring:
    """This user's key. Raises `SettingsError` if it is missing, or if another user may know it."""
    return Keyring.load(user_key_path(), must_be_own=True)


def user_key_for(host: str) -> Keyring | None:
    """The key that this user's node at `host` has by default; None if it cannot be such a node."""
    if not is_loopback(host):
        return None
    try:
        return load_user_key()
    except SettingsError:
        return None


def ensure_user_key() -> Keyring:
    """This user's key, made if there is none. Raises `SettingsError`."""
    path = user_key_path()
    if not os.path.lexists(path):
        try:
            _create(path)
        except OSError as error:
            raise SettingsError(f"cannot write {path}: {error.strerror}") from None
    return load_user_key()


def _create(path: Path) -> None:
    """Of several processes that make a key at once, the first wins: a link, unlike a rename, replaces nothing."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    draft = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    Keyring([generate_key()]).save(draft)
    try:
        with suppress(FileExistsError):
            os.link(draft, path)
    finally:
        draft.unlink()
