"""Salt marks: whose ``cache_salt`` one of SGLang's pages has, for ``kvmesh purge --salt``.

Other engines have a namespace for each salt. SGLang hashes the salt into its page names, so each page carries a short
hash of it instead. Among 100,000 salts, one purge in 20,000 thus also deletes the pages of another salt.
"""

from __future__ import annotations

import hashlib
from typing import Final

MARK_BITS: Final = 31
UNMARKED: Final = 0
"""The page may have any salt."""
UNSALTED: Final = 1


def salt_mark(salt: str) -> int:
    """The mark of the pages of requests with this salt, which may be empty."""
    if not salt:
        return UNSALTED

    digest = hashlib.blake2b(salt.encode(errors="replace"), digest_size=8, person=b"kvmesh-salt-mark").digest()
    return 2 + int.from_bytes(digest, "little") % ((1 << MARK_BITS) - 2)
