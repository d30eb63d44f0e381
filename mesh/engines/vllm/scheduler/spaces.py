"""The namespaces of one vLLM engine's workers, by tenant and LoRA adapter.

vLLM's ``cache_salt`` is our tenant. It keys every hash, so only clients that know the salt can hit a chunk. A LoRA
adapter changes the weights, so its fingerprint is part of the revision (`adapters`).

Nothing is loaded or saved until the weights have been fingerprinted. Any thread may call this module.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.errors import UnsupportedModelError
from kvmesh.discovery.limits import SPACES_MAX
from kvmesh.engines.notices import Notices
from kvmesh.engines.vllm.messages import CacheId, WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.adapters import LoadedAdapters
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import FindSpaces
from kvmesh.engines.vllm.sharding import space_of
from kvmesh.engines.weights import RevisionReader
from kvmesh.keys.namespace import Namespace, salted
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.protocol.messages import SERVED_MODELS_MAX

ADAPTERS_TOLD_MAX: Final = 32
"""At most this many of the most recently used LoRA adapters are reported to routers."""

log = logging.getLogger("vllm.kvmesh")


@dataclass(frozen=True, slots=True)
class _RequestSpaces:
    """The `FindSpaces` of a request. Equal instances find equal namespaces."""

    spaces: CacheSpaces
    tenant: str
    adapter: Any
    change: str

    def __call__(self) -> dict[CacheId, Namespace]:
        return self.spaces.find(self.tenant, self.adapter, self.change)


class CacheSpaces:
    """Builds and caches the namespaces of all workers' KV caches (`caches`)."""

    def __init__(
        self,
        caches: dict[CacheId, WorkerCacheSpec],
        *,
        model: str,
        revision: str | Callable[[], str],
        tenant: str,
        chunk_tokens: int,
        lookahead_tokens: int = 0,
        notices: Notices | None = None,
        adapters: LoadedAdapters | None = None,
    ) -> None:
        """`revision`: the weights' revision, or a function that computes it and may raise `OSError`."""
        self._caches = caches
        self._model = model
        self._tenant = tenant
        self._chunk_tokens = chunk_tokens
        self._lookahead_tokens = lookahead_tokens
        self._notices = notices or Notices(log)
        self._revision = RevisionReader(revision, str, self._notices, "kv_connector_extra_config")
        self._change = ""
        self._known: dict[tuple[str, str], dict[CacheId, Namespace]] = {}
        self._adapters = adapters or LoadedAdapters(self._notices)
        self._seen = BoundedDict[str, Any](ADAPTERS_TOLD_MAX)
        """The `LoRARequest` of the latest request with each adapter name."""

    def of(self, salt: str | None, adapter: Any, change: str | None = None) -> FindSpaces:
        """Return a function that resolves a request's namespaces.

        `adapter`: the request's `LoRARequest`, or None.
        `change`: the revision suffix for updated weights. Defaults to the one set by `change_revision`.
        """
        tenant = salted(self._tenant, salt or "")
        if adapter is not None:
            self._seen.put(adapter.lora_name, adapter)

        if change is None:
            change = self._change
        return _RequestSpaces(self, tenant, adapter, change)

    def find(self, tenant: str, adapter: Any, change: str) -> dict[CacheId, Namespace]:
        """The namespace of each cache, for this tenant, LoRA adapter and weight update. See `of`."""
        if self._revision.value is None:
            raise UnsupportedModelError("the weights are still being read")
        return self._spaces(tenant, "" if adapter is None else self._adapters.fingerprint(adapter), change)

    def _spaces(self, tenant: str, adapter_fingerprint: str, change: str) -> dict[CacheId, Namespace]:
        revision = f"{self._revision.value} {change}" if change else f"{self._revision.value}"
        if adapter_fingerprint:
            revision += f" lora {adapter_fingerprint}"

        spaces = self._known.get((tenant, revision))
        if spaces is None:
            spaces = {
                cache_id: space_of(cache, self._model, revision, tenant, self._chunk_tokens, self._lookahead_tokens)
                for cache_id, cache in self._caches.items()
            }
            if len(self._known) >= SPACES_MAX:
                self._known = {}  # bounded, as there may be a tenant per user; namespaces are rebuilt on demand
            self._known[tenant, revision] = spaces
        return spaces

    def served(self, names: list[str]) -> dict[str, Namespace]:
        """The namespaces in which the first worker stores requests without a salt, for routers.

        By served model name, and by name of each recently used LoRA adapter. Empty while the weights are read.
        """
        if self._revision.value is None:
            return {}

        fingerprints = dict.fromkeys(names[: SERVED_MODELS_MAX - ADAPTERS_TOLD_MAX], "")
        for name, adapter in list(self._seen.items()):
            if fingerprint := self._adapters.loaded_fingerprint(adapter):
                fingerprints[name] = fingerprint

        tenant = salted(self._tenant, "")
        first = min(self._caches)
        return {name: self._spaces(tenant, adapter, self._change)[first] for name, adapter in fingerprints.items()}

    def unsalted(self, adapter_name: str) -> Namespace | None:
        """As `served`, for one adapter; the base model's if that is unknown. None while the weights are read."""
        served = self.served([""])
        return served.get(adapter_name) or served.get("")

    def namespace_set(self) -> NamespaceSet:
        """The namespaces of all workers, for routers."""
        return NamespaceSet.of(
            (space_of(cache, self._model, "", "", self._chunk_tokens, self._lookahead_tokens), cache.window)
            for _, cache in sorted(self._caches.items())
        )

    def change_revision(self, change: str) -> None:
        """Record a weight update: the namespaces of later requests get `change` as a revision suffix."""
        self._change = change
