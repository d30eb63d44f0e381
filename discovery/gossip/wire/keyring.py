"""The keyring: the cluster keys that encrypt gossip.

The first key is the primary, which encrypts everything that this node sends. Incoming data may be encrypted with any of
the keys. So a cluster can rotate keys without downtime: install the new key everywhere, use it everywhere, then remove
the old one everywhere.

The key file has one base64 key per line, the primary first. Empty lines and lines that begin with ``#`` are ignored.
Only its owner may have access to it. A file owned by root may also be readable by its group, which is how Kubernetes
and systemd pass secrets to a service. `Keyring.save` replaces the file atomically.

This module does not depend on the gossip protocol. Use it from a single event loop; its file I/O is blocking.
"""

from __future__ import annotations

import base64
import binascii
import errno
import hashlib
import os
import secrets
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvmesh.base.errors import SettingsError
from kvmesh.base.private_file import replace_private
from kvmesh.base.text import decode_text
from kvmesh.base.units import KIB
from kvmesh.discovery.limits import KEYS_PER_RING_MAX
from kvmesh.transport.access import READER_PREFIX
from kvmesh.transport.redaction import redacted_value

KEY_FILE_BYTES_MAX: Final = 16 * KIB


KEY_SIZES: Final = (16, 24, 32)
"""AES-128, AES-192 and AES-256."""
FINGERPRINT_BYTES: Final = 8


class ReadOnlyKeyFileError(SettingsError):
    """The key file is not writable: it is managed externally, such as a Kubernetes Secret or a systemd credential."""


def generate_key() -> bytes:
    """Generate a random 32-byte key."""
    return secrets.token_bytes(max(KEY_SIZES))


def key_to_text(key: bytes) -> str:
    """Encode a key in base64, as key files and ``serf -encrypt`` expect it."""
    return base64.b64encode(key).decode()


def key_from_text(text: str) -> bytes:
    """Decode a base64 key. Raises `SettingsError` if it is invalid, without including the text in the message."""
    if text.strip().startswith(READER_PREFIX):
        raise SettingsError("this is a read-only key: give the cluster key")
    try:
        key = base64.b64decode(text.strip(), validate=True)
    except (binascii.Error, ValueError):
        raise SettingsError("a cluster key must be base64; `kvmesh keygen` makes one") from None
    _check_size(key)
    return key


def key_fingerprint(key: bytes) -> str:
    """A key's identifier that is safe to display: 16 hexadecimal digits, the same on all nodes."""
    return hashlib.blake2b(key, digest_size=FINGERPRINT_BYTES, person=b"kvmesh gossipkey").hexdigest()


def _check_size(key: bytes) -> None:
    if len(key) not in KEY_SIZES:
        raise SettingsError(f"a cluster key must have 16, 24 or 32 bytes, not {len(key)}; `kvmesh keygen` makes one")


class Keyring:
    """One to `KEYS_PER_RING_MAX` keys, the primary first. Invalid keys and operations raise `SettingsError`."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            _check_size(key)
        unique = tuple(dict.fromkeys(keys))
        if not 0 < len(unique) <= KEYS_PER_RING_MAX:
            raise SettingsError(f"a keyring must have 1 to {KEYS_PER_RING_MAX} keys, not {len(unique)}")
        self._set(unique)

    def _set(self, keys: tuple[bytes, ...]) -> None:
        self._keys = keys
        self._ciphers = tuple(AESGCM(key) for key in keys)

    def __repr__(self) -> str:
        return f"Keyring({', '.join(map(key_fingerprint, self._keys))})"

    @property
    def keys(self) -> tuple[bytes, ...]:
        """All keys, the primary first."""
        return self._keys

    @property
    def primary(self) -> bytes:
        """The key that encrypts outgoing data."""
        return self._keys[0]

    @property
    def ciphers(self) -> tuple[AESGCM, ...]:
        """The cipher of each key, in the order of `keys`."""
        return self._ciphers

    def install(self, key: bytes) -> None:
        """Add `key` for decryption. Does nothing if it is already installed."""
        _check_size(key)
        if key in self._keys:
            return
        if len(self._keys) == KEYS_PER_RING_MAX:
            raise SettingsError(f"the keyring has {KEYS_PER_RING_MAX} keys: remove one that is no longer used")
        self._set((*self._keys, key))

    def use(self, key: bytes) -> None:
        """Make an installed key the primary. Peers must have it before this node encrypts with it."""
        if key not in self._keys:
            raise SettingsError(
                f"the key {key_fingerprint(key)} is not installed: install it on all nodes, then use it"
            )
        self._set((key, *(other for other in self._keys if other != key)))

    def remove(self, key: bytes) -> None:
        """Remove a key other than the primary. Does nothing if it is not installed."""
        if key == self.primary:
            raise SettingsError(f"the key {key_fingerprint(key)} is the primary: use another one first, then remove it")
        self._set(tuple(other for other in self._keys if other != key))

    @classmethod
    def load(cls, path: str | os.PathLike[str], *, must_be_own: bool = False) -> Keyring:
        """Load a key file. Raises `SettingsError` if others can read it, or if it contains anything but keys.

        `must_be_own`: nobody has named the file, so another user may have put it there.
        """
        text = read_private(Path(path), must_be_own=must_be_own)
        keys = []
        for number, line in enumerate(text.splitlines(), 1):
            if not line.strip() or line.lstrip().startswith("#"):
                continue
            try:
                keys.append(key_from_text(line))
            except SettingsError as error:
                raise SettingsError(f"{path}, line {number}: {error}") from None

        if not keys:
            raise SettingsError(f"{path} contains no cluster key; `kvmesh keygen` makes one")
        return cls(keys)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Replace the key file with one that only its owner can read. Comments in it are lost."""
        lines = ["# gossip keys of kvmesh, the primary first\n", *(f"{key_to_text(key)}\n" for key in self._keys)]
        try:
            replace_private(Path(path), "".join(lines).encode())
        except OSError as error:
            is_managed = error.errno in (errno.EROFS, errno.EACCES, errno.EPERM, errno.EBUSY)
            error_type = ReadOnlyKeyFileError if is_managed else SettingsError
            raise error_type(f"cannot write the cluster key file: {error}") from None


def read_private(path: Path, *, must_be_own: bool = False) -> str:
    """Read a file that others must not be able to read. Checks the open file, not the path, to avoid a race."""
    own_flags = os.O_NOFOLLOW | os.O_NONBLOCK if must_be_own else 0
    try:
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | own_flags)) as file:
            status = os.fstat(file.fileno())
            if not stat.S_ISREG(status.st_mode):
                raise SettingsError(f"{path} is not a file")
            if must_be_own and status.st_uid != os.geteuid():
                raise SettingsError(f"{path} belongs to another user")

            is_provided_by_root = status.st_uid == 0 and os.geteuid() != 0
            forbidden_mode = 0o037 if is_provided_by_root else 0o077
            if status.st_mode & forbidden_mode:
                raise SettingsError(f"{path} can be read by others: chmod 600 {path}")
            data = file.read(KEY_FILE_BYTES_MAX + 1)
    except OSError as error:
        reason = error.strerror or error
        if redacted_value(str(path)) != str(path):
            raise SettingsError("--key-file takes the name of a file, not the secret itself") from None
        raise SettingsError(f"--key-file {path}: {reason}; `kvmesh keygen {path}` makes one") from None

    if len(data) > KEY_FILE_BYTES_MAX:
        raise SettingsError(f"{path} has more than {KEY_FILE_BYTES_MAX} bytes: it is not a cluster key file")
    try:
        return decode_text(data)
    except ValueError as error:
        raise SettingsError(f"{path} is not a cluster key file: {error}") from None
