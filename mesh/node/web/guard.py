"""Decides which HTTP requests are allowed.

A client sends a token as ``Authorization: Bearer TOKEN``. There are two: one reads, as Prometheus does, and the write
token may also change workers and reservations. Each is HKDF-SHA256 of the cluster key with a dedicated label, so
neither the key nor the other token can be recovered from it. The tokens of all keys in the keyring are valid, since
Prometheus still has the old token during a key rotation.

On loopback the node's own user and root need no token, since they can read its key, and anyone may scrape the metrics.
But no browser may act on behalf of a web site. Such a request has the site in ``Origin``. If the site's name was
pointed at 127.0.0.1 (DNS rebinding), ``Host`` has that name.

No I/O, and no import of an HTTP library.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from hmac import compare_digest
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from kvmesh.config.settings import is_loopback
from kvmesh.transport.access import KEYS_DERIVED_MAX, expand

OPEN_PATH = "/healthz"
"""The liveness path needs no token, because the supervisor that restarts a failed process has none."""
READY_PATH = "/readyz"
"""Without a token, the readiness path returns only its status code: Kubernetes probes have no token."""
METRICS_PATH = "/metrics"
_SCRIPTS: Final = ("api", "charts", "chunks", "figures", "find", "map", "names", "nodes", "page", "parts")
PAGE_PATHS: Final = {"/": "index.html", "/page.css": "page.css"} | {f"/{name}.js": f"{name}.js" for name in _SCRIPTS}
"""The web UI's static files need no token. They contain no cluster data, and prompt the user for the token."""
READING_METHODS: Final = ("GET", "HEAD")
QUERIES_PREFIX: Final = "/api/v1/"
"""A POST below this only asks about a prompt. Any other request that is no GET counts as a change."""


class Refusal(NamedTuple):
    """Why a request is refused, with the status of the response."""

    error: str
    status: int
    headers: Mapping[str, str] | None = None


@lru_cache(KEYS_DERIVED_MAX)
def token(cluster_key: bytes) -> str:
    """The token that reads at the HTTP ports of a cluster: 64 hexadecimal digits."""
    return expand(cluster_key, "kvmesh http port 1 token").hex()


@lru_cache(KEYS_DERIVED_MAX)
def write_token(cluster_key: bytes) -> str:
    """The token that also allows changes."""
    return expand(cluster_key, "kvmesh http port 1 write token").hex()


class Guard:
    """Checks the headers of each request. `keys` returns the cluster's keys, which may change. None: no cluster key."""

    def __init__(self, keys: Callable[[], Sequence[bytes]] | None, *, on_loopback: bool) -> None:
        self._keys = keys
        self._on_loopback = on_loopback

    def refusal(
        self, method: str, path: str, headers: Mapping[str, str], is_owner: Callable[[], bool] = lambda: False
    ) -> Refusal | None:
        """Why a request is refused; None if it is allowed. `is_owner`: whether the node's user or root has sent it."""
        if self._keys is None or self._on_loopback:
            refusal = self._check_site(headers)
            if refusal is not None or self._keys is None:
                return refusal

        is_change = method not in READING_METHODS and not path.startswith(QUERIES_PREFIX)
        given = headers.get("Authorization", "")
        if path == OPEN_PATH or path in PAGE_PATHS or self._has_token(given, write_token):
            return None
        if self._has_token(given, token):
            return Refusal(f"this token changes nothing; {_how_to_get('--write-token')}", 403) if is_change else None
        if self._on_loopback and (path == METRICS_PATH or is_owner()):
            return None

        how = _how_to_get("--write-token" if is_change else "--token")
        return Refusal(
            f"this needs the header 'Authorization: Bearer TOKEN'; {how}", 401, {"WWW-Authenticate": "Bearer"}
        )

    def _check_site(self, headers: Mapping[str, str]) -> Refusal | None:
        host = headers.get("Host")
        origin = headers.get("Origin")
        if self._on_loopback and host is not None and not is_loopback(host_of(f"//{host}")):
            return Refusal(f"this port is for local processes: use localhost, not {host!r}", 403)
        if origin is not None and origin != f"http://{host}":
            return Refusal(f"cross-origin requests from {origin!r} are not allowed", 403)
        return None

    def _has_token(self, authorization: str, derive: Callable[[bytes], str]) -> bool:
        assert self._keys is not None
        scheme, _, secret = authorization.partition(" ")
        presented = secret.strip().encode(errors="surrogateescape")
        return scheme.lower() == "bearer" and any(
            compare_digest(presented, derive(key).encode()) for key in self._keys()
        )


def _how_to_get(flag: str) -> str:
    return f"`kvmesh keygen {flag} cluster.key` prints the one that this call needs"


def host_of(url: str) -> str:
    """The host of a URL, which may begin with ``//``. Empty if there is none."""
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""
