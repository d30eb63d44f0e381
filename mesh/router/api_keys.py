"""Which clients may learn about the cache and the nodes, if the engines require an API key.

The router has no keys of its own, and reads each request before an engine has checked it. So it remembers the hashes of
the keys that an engine has accepted. Only some responses show that: vLLM answers ``/tokenize``, ``/score`` and
``OPTIONS`` to anyone (``vllm/entrypoints/serve/middleware/authenticate.py``). No I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

from kvmesh.prompts.body import PATHS
from kvmesh.prompts.generate import GENERATE
from kvmesh.transport.bounded import BoundedDict

KEY_HEADERS: Final = ("authorization", "x-api-key")
REFUSED: Final = (401, 403)
KEYS_MAX: Final = 100_000
"""The most recently used keys are remembered. Another one counts again from its next accepted request on."""
GUARDED_PATHS: Final = frozenset(
    (*PATHS, GENERATE, "/v1/models", "/v1/embeddings", "/v1/audio/transcriptions", "/v1/audio/translations",
     "/v1/rerank", "/v1/score", "/v1/classify", "/v2/embed", "/v2/rerank", "/inference/v1/generate")
)  # fmt: skip
"""An engine with a key checks it on these paths. A prefix would not do: a proxy may resolve ``/v1/../tokenize``."""

ApiKey = Mapping[str, str]
"""The headers that carry a client's key."""


def key_in(headers: Mapping[str, str]) -> ApiKey:
    """A client's key; empty if it has sent none."""
    return {name: value for name, value in headers.items() if name.lower() in KEY_HEADERS}


class AcceptedKeys:
    """The keys of one router's clients."""

    def __init__(self) -> None:
        self.are_required = False
        """Some engine refuses clients without a key. This lasts while the engines are down or gone."""
        self._digests: BoundedDict[bytes, None] = BoundedDict(KEYS_MAX)

    def allow(self, key: ApiKey) -> bool:
        """Whether a client with this key may learn about the cache and the nodes."""
        return not self.are_required or _digest(key) in self._digests

    def note(self, key: ApiKey, method: str, path: str, status: int, *, wants_key: bool) -> bool:
        """Learn from an engine's response. Returns whether its client may see how the request was routed.

        `path`: as the engine got it. `wants_key`: whether that engine refuses clients without a key.
        """
        if status in REFUSED:
            if status == REFUSED[0]:  # a 403 may be about this path only
                self._digests.pop(_digest(key), None)
            return False
        if not wants_key:
            return True

        is_accepted = 200 <= status < 300 and path in GUARDED_PATHS and method != "OPTIONS"
        if is_accepted and key:  # otherwise the engine has checked another header
            self._digests.put(_digest(key), None)
        return is_accepted or self.allow(key)


def _digest(key: ApiKey) -> bytes:
    headers = sorted((name.lower(), value) for name, value in key.items())
    return blake2b(ascii(headers).encode(), digest_size=16).digest()
