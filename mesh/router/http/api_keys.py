"""Which clients the engines have accepted, and for which models.

The router has no keys of its own. It remembers the hashes of the keys that an engine has accepted. Only some responses
show that: vLLM answers ``/tokenize``, ``/invocations`` and ``OPTIONS`` to anyone
(``vllm/entrypoints/serve/middleware/authenticate.py``). `admission` decides what a client then gets. No I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b
from math import inf
from typing import Final

from kvmesh.base.bounded import BoundedDict
from kvmesh.prompts.body import PATHS
from kvmesh.prompts.generate import GENERATE

KEY_HEADERS: Final = ("authorization", "x-api-key")
REFUSED: Final = (401, 403)
KEYS_MAX: Final = 100_000
"""The most recently used keys are remembered. Another one is tried at an engine again."""
GUARDED_PATHS: Final = frozenset(
    (*PATHS, "/v1/models", "/v1/embeddings", "/v1/audio/transcriptions", "/v1/audio/translations", "/v1/rerank",
     "/v1/score", "/v1/classify", "/v2/embed", "/v2/rerank", "/inference/v1/generate")
)  # fmt: skip
"""An engine with a key checks it on these paths. A prefix would not do: a proxy may resolve ``/v1/../tokenize``."""
KEYLESS_DOUBT_S: Final = 600.0
"""After an engine has refused a gateway's client without a key, no such client counts as accepted for this long. They
cannot be told apart, so each accepted request would otherwise give a stranger another guess."""

type ApiKey = Mapping[str, str]
"""The headers that carry a client's key."""


def key_in(headers: Mapping[str, str]) -> ApiKey:
    """A client's key; empty if it has sent none."""
    return {name: value for name, value in headers.items() if name.lower() in KEY_HEADERS}


@dataclass(frozen=True, repr=False)
class Client:
    """The sender of a request."""

    key: ApiKey
    method: str = "GET"
    path: str = "/v1/models"
    """As the engine gets it, without the query."""
    is_behind_gateway: bool = False
    """The gateway may add or replace the key after the endpoint picker has seen it."""
    subset: Collection[str] | None = None
    """The addresses of the engines to which the gateway confines the request. None: any."""

    @cached_property
    def digest(self) -> bytes:
        """Names the client. What engines accept from a gateway says nothing about the same key at the proxy, nor,
        without a key, about other paths."""
        headers = sorted((name.lower(), value) for name, value in self.key.items())
        identity = self.is_behind_gateway, headers or self.path
        return blake2b(ascii(identity).encode(), digest_size=16).digest()

    def is_accepted_by(self, status: int) -> bool:
        """Whether a response with this status, from an engine that wants a key, shows that it has got the right one."""
        is_checked = self.path in GUARDED_PATHS or self.path == GENERATE  # only SGLang has it, and checks all paths
        return 200 <= status < 300 and is_checked and self.method != "OPTIONS"


class AcceptedKeys:
    """The keys of one router's clients."""

    def __init__(self) -> None:
        self.are_required = False
        """Some engine refuses clients without a key. This lasts while the engines are down or gone."""
        self._models: BoundedDict[bytes, frozenset[str]] = BoundedDict(KEYS_MAX)
        self._keyless_doubted_until = -inf

    def models_of(self, client: Client) -> frozenset[str]:
        """The base models whose engines have accepted `client`."""
        return self._models.get(client.digest) or frozenset()

    def knows(self, client: Client) -> bool:
        """Whether no engine wants a key, or one has accepted this client's."""
        return not self.are_required or bool(client.key and self.models_of(client))

    def accept(self, client: Client, models: Collection[str], now: float) -> None:
        """Record that an engine of these base models has accepted `client`."""
        if client.key or (client.is_behind_gateway and now >= self._keyless_doubted_until):
            self._models.put(client.digest, self.models_of(client).union(models))

    def refuse(self, client: Client, now: float) -> None:
        """Record that an engine has refused `client`."""
        self._models.pop(client.digest, None)
        if client.is_behind_gateway and not client.key:
            self._keyless_doubted_until = now + KEYLESS_DOUBT_S
