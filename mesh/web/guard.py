"""Decides which HTTP requests are allowed.

On a non-loopback address, a client needs a token derived from the cluster key, as ``Authorization: Bearer TOKEN``. The
token is HKDF-SHA256 of the key with a dedicated label, so the key cannot be recovered from it. The tokens of all keys
in the keyring are valid, since Prometheus still has the old token during a key rotation.

On loopback every process of the host is allowed, but not a browser on behalf of a web site. Such a request has the site
in ``Origin``. If the site's name was pointed at 127.0.0.1 (DNS rebinding), ``Host`` has that name.

No I/O, and no import of an HTTP library.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from hmac import compare_digest
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from kvmesh.settings import is_loopback
from kvmesh.transport.access import KEYS_DERIVED_MAX, expand

OPEN_PATH = "/healthz"
"""The liveness path needs no token, because the supervisor that restarts a failed process has none."""
READY_PATH = "/readyz"
"""Without a token, the readiness path returns only its status code: Kubernetes probes have no token."""
PAGE_PATHS: Final = {"/": "index.html"} | {
    f"/{name}": name for name in ("page.css", "page.js", "parts.js", "charts.js", "nodes.js")
}
"""The web UI's static files need no token. They contain no cluster data, and prompt the user for the token."""


class Refusal(NamedTuple):
    """Why a request is refused, with the status of the response."""

    error: str
    status: int
    headers: Mapping[str, str] | None = None


@lru_cache(KEYS_DERIVED_MAX)
def token(cluster_key: bytes) -> str:
    """The token for the HTTP ports of a cluster: 64 hexadecimal digits."""
    return expand(cluster_key, "kvmesh http port 1 token").hex()


class Guard:
    """Checks the headers of each request. `keys` returns the cluster's keys, which may change. None: no cluster key."""

    def __init__(self, keys: Callable[[], Sequence[bytes]] | None, *, on_loopback: bool) -> None:
        self._keys = keys
        self._on_loopback = on_loopback

    def refusal(self, path: str, headers: Mapping[str, str]) -> Refusal | None:
        """Why a request is refused; None if it is allowed."""
        if self._keys is not None and not self._on_loopback:
            if path == OPEN_PATH or path in PAGE_PATHS:
                return None
            return self._check_token(headers.get("Authorization", ""))

        host = headers.get("Host")
        origin = headers.get("Origin")
        if self._on_loopback and host is not None and not is_loopback(host_of(f"//{host}")):
            return Refusal(f"this port is for local processes: use localhost, not {host!r}", 403)
        if origin is not None and origin != f"http://{host}":
            return Refusal(f"cross-origin requests from {origin!r} are not allowed", 403)
        return None

    def _check_token(self, given: str) -> Refusal | None:
        assert self._keys is not None
        scheme, _, secret = given.partition(" ")
        presented = secret.strip().encode(errors="surrogateescape")
        if scheme.lower() == "bearer" and any(compare_digest(presented, token(key).encode()) for key in self._keys()):
            return None

        return Refusal(
            "this needs the header 'Authorization: Bearer TOKEN'; `kvmesh keygen --token cluster.key` prints the token",
            401,
            {"WWW-Authenticate": "Bearer"},
        )


def host_of(url: str) -> str:
    """The host of a URL, which may begin with ``//``. Empty if there is none."""
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""
