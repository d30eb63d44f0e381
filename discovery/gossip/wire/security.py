"""AES-GCM encryption of packets and streams, with the keys of a keyring.

    version u8 (0 or 1) | nonce 12 | ciphertext | tag 16

Version 0 pads the plaintext to whole blocks (PKCS7); version 1 does not. kvmesh sends version 1, and accepts both. The
key's length, 16, 24 or 32 bytes, selects the AES variant. The caller supplies the associated data: a packet's label, or
a stream's first five bytes and its label.

The version byte is not authenticated, which is a weakness of the protocol. If it is flipped, decryption still succeeds,
but the padding is missing or left over. The padding check and the parser reject that, except for a user message whose
own bytes look like padding.

Nonces are random. With 96 bits, one key is safe for 2^32 messages (NIST SP 800-38D, 8.3) across all nodes, so rotate it
before then. With 100 nodes that each send 20 packets per second, that takes 24 days.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from cryptography.exceptions import InvalidTag

from kvmesh.discovery.gossip.wire.errors import Cause, WireError

if TYPE_CHECKING:
    from kvmesh.discovery.gossip.wire.keyring import Keyring

VERSION: Final = 1
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16
BLOCK_BYTES: Final = 16
OVERHEAD_BYTES: Final = 1 + NONCE_BYTES + TAG_BYTES
"""The bytes that version 1 adds to the plaintext."""
_HEADER_BYTES: Final = 1 + NONCE_BYTES


def seal(keyring: Keyring, plain: bytes, authenticated: bytes) -> bytes:
    """Encrypt `plain` with the primary key. `authenticated` is the associated data."""
    nonce = os.urandom(NONCE_BYTES)
    return bytes([VERSION]) + nonce + keyring.ciphers[0].encrypt(nonce, plain, authenticated)


def open_sealed(keyring: Keyring, sealed: bytes, authenticated: bytes) -> bytes:
    """Decrypt with any key of the keyring, trying the primary first. Raises `WireError`."""
    if len(sealed) < OVERHEAD_BYTES or sealed[0] > VERSION:
        raise WireError(Cause.UNDECRYPTABLE, "the ciphertext is too short, or has an unknown encryption version")

    nonce = sealed[1:_HEADER_BYTES]
    ciphertext = sealed[_HEADER_BYTES:]
    for cipher in keyring.ciphers:
        try:
            plain = cipher.decrypt(nonce, ciphertext, authenticated)
        except InvalidTag:
            continue
        return plain if sealed[0] == VERSION else _strip_padding(plain)
    raise WireError(Cause.UNDECRYPTABLE, "it is encrypted with an unknown cluster key")


def _strip_padding(plain: bytes) -> bytes:
    padding = plain[-1] if plain and len(plain) % BLOCK_BYTES == 0 else 0
    if not 0 < padding <= BLOCK_BYTES or not plain.endswith(bytes([padding]) * padding):
        raise WireError(Cause.UNDECRYPTABLE, "the decrypted data has invalid padding")
    return plain[:-padding]
