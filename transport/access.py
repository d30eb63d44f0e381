"""Who may connect to a mesh port: key pairs that are derived from the keys of the cluster.

Every member has the cluster keys and derives the same key pairs from them, so no key is exchanged:

    server    identifies a mesh port
    member    identifies a node, which may make all calls and read chunks
    reader    is a read-only key, which may only list peers and look up where chunks are

Each secret is HKDF-SHA256 of a cluster key, with a label for its use. A port accepts the pairs of all keys in the
keyring, and a caller uses those of the first key. So a cluster can rotate its key while it serves requests. The file of
a read-only key holds the server's public key and the reader's secret, from which the cluster key cannot be computed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, Protocol

from kvmesh.base.errors import SettingsError

KEY_BYTES: Final = 32
KEYS_DERIVED_MAX: Final = 64
"""The size of the LRU cache of derived key pairs, in cluster keys. A keyring has at most 16 keys."""
READER_PREFIX: Final = "kvmesh-reader-1:"


@dataclass(frozen=True, slots=True, repr=False)
class KeyPair:
    """A Curve25519 key pair."""

    public: bytes
    secret: bytes


@dataclass(frozen=True, slots=True, repr=False)
class DerivedKeys:
    """The key pairs of one key of the cluster."""

    server: KeyPair
    member: KeyPair
    reader: KeyPair


@dataclass(frozen=True, slots=True, repr=False)
class Credentials:
    """What a caller needs for a handshake: the server's public key, and its own pair."""

    server_public: bytes
    own: KeyPair


class Access(Protocol):
    """The key, or keys, with which a node connects to mesh ports."""

    clear_bulk: bool
    """Whether chunks are sent unencrypted once both nodes have authenticated. Both ends must have the same setting."""

    def credentials(self) -> Credentials:
        """The credentials of the key that is currently in use."""


class ClusterKeys(Access):
    """The credentials of a full cluster member.

    `ring` returns the cluster's keyring, with the active key first. The keys may change at any time.
    """

    def __init__(self, ring: Callable[[], Sequence[bytes]], *, clear_bulk: bool = False) -> None:
        self.clear_bulk = clear_bulk
        self._ring = ring

    def identities(self) -> list[DerivedKeys]:
        """The key pairs derived from every key in the keyring. The mesh port accepts any of them."""
        return [derive(key) for key in self._ring()]

    def credentials(self) -> Credentials:
        identity = derive(self._ring()[0])
        return Credentials(identity.server.public, identity.member)


class ReadOnlyKey(Access):
    """The credentials of a read-only client, which may only list peers and look up where chunks are."""

    clear_bulk = False

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    def credentials(self) -> Credentials:
        return self._credentials

    @classmethod
    def of(cls, cluster_key: bytes) -> ReadOnlyKey:
        """Derive a cluster's read-only key from its cluster key."""
        identity = derive(cluster_key)
        return cls(Credentials(identity.server.public, identity.reader))

    def to_text(self) -> str:
        """Serialize the key for `from_text`. The result is a secret."""
        return READER_PREFIX + (self._credentials.server_public + self._credentials.own.secret).hex()

    @classmethod
    def from_text(cls, text: str) -> ReadOnlyKey:
        """Parse a read-only key. Raises `SettingsError` if `text` is not one; the message does not reveal `text`."""
        try:
            data = bytes.fromhex(text.strip().removeprefix(READER_PREFIX))
        except ValueError:
            data = b""

        if not text.strip().startswith(READER_PREFIX) or len(data) != 2 * KEY_BYTES:
            raise SettingsError("not a read-only key; `kvmesh keygen --reader CLUSTER.key READER.key` creates one")
        return cls(Credentials(data[:KEY_BYTES], _pair(data[KEY_BYTES:])))


def is_loopback(host: str) -> bool:
    """Whether `host` is reachable only from this machine: 127.0.0.0/8, ``::1`` or ``localhost``."""
    from ipaddress import ip_address  # lazy: `kvmesh --help` does not need it

    try:
        address = ip_address(host)
    except ValueError:
        return host == "localhost"
    return address.is_loopback and (address.version == 4 or str(address) == "::1")


@lru_cache(KEYS_DERIVED_MAX)
def derive(cluster_key: bytes) -> DerivedKeys:
    """The key pairs of one key of the cluster."""
    return DerivedKeys(
        *(_pair(expand(cluster_key, f"kvmesh mesh port 1 {use}")) for use in ("server", "member", "reader"))
    )


def expand(secret: bytes, label: str) -> bytes:
    """Derive 32 bytes from `secret` for the use that `label` names (HKDF, RFC 5869)."""
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    return HKDF(SHA256(), KEY_BYTES, salt=None, info=label.encode()).derive(secret)


def _pair(secret: bytes) -> KeyPair:
    from nacl.bindings import crypto_scalarmult_base

    return KeyPair(crypto_scalarmult_base(secret), secret)
