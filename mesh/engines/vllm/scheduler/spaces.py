"""The namespaces of one vLLM engine's workers, by tenant and LoRA adapter.

vLLM's ``cache_salt`` is our tenant. It keys every hash, so only clients that know the salt can hit a chunk. A LoRA
adapter changes the weights, so the content of its files is part of the revision.

Nothing is loaded or saved until the weights have been fingerprinted. Any thread may call this module.
"""

from __future__ import annotations

import contextlib
import logging
import uuid
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvmesh.discovery.limits import SPACES_MAX
from kvmesh.engines.notices import Notices
from kvmesh.engines.vllm.messages import CacheId, WorkerCacheSpec
from kvmesh.engines.vllm.scheduler.prefix_lookup import FindSpaces
from kvmesh.engines.vllm.sharding import space_of
from kvmesh.engines.weights import RevisionReader, adapter_fingerprint, files_version, local_model_path
from kvmesh.keys.namespace import Namespace, salted
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.protocol.messages import SERVED_MODELS_MAX
from kvmesh.transport.bounded import BoundedDict
from kvmesh.transport.errors import KVMeshError, UnsupportedModelError
from kvmesh.transport.file_status import exists

ADAPTERS_TOLD_MAX: Final = 32
"""At most this many of the most recently used LoRA adapters are reported to routers."""
ADAPTERS_MAX: Final = 65_536
"""Beyond this many names, the oldest are forgotten. An unknown name may then be that of a replaced adapter."""

log = logging.getLogger("vllm.kvmesh")


class _Adapter(NamedTuple):
    version: Any
    """A cheap change detector: it differs whenever the adapter's path or files have changed."""
    fingerprint: str
    name: str
    """The adapter's name in the revision."""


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
        self._adapters = BoundedDict[str, _Adapter](ADAPTERS_MAX)
        """The LoRA adapters that were read, by the name that vLLM's own cache knows them by."""
        self._seen: deque[Any] = deque(maxlen=ADAPTERS_TOLD_MAX)

    def of(self, salt: str | None, adapter: Any, change: str | None = None) -> FindSpaces:
        """Return a function that resolves a request's namespaces.

        `adapter`: the request's `LoRARequest`, or None.
        `change`: the revision suffix for updated weights. Defaults to the one set by `change_revision`.
        """
        tenant = salted(self._tenant, salt or "")
        if adapter is not None:
            with contextlib.suppress(ValueError):
                self._seen.remove(adapter)  # vLLM's `LoRARequest`s are equal if their names are
            self._seen.append(adapter)

        if change is None:
            change = self._change
        return _RequestSpaces(self, tenant, adapter, change)

    def find(self, tenant: str, adapter: Any, change: str) -> dict[CacheId, Namespace]:
        """The namespace of each cache, for this tenant, LoRA adapter and weight update. See `of`."""
        if self._revision.value is None:
            raise UnsupportedModelError("the weights are still being read")

        revision = f"{self._revision.value} {change}" if change else self._revision.value
        if adapter is not None:
            revision += f" lora {self._adapter(adapter)}"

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
        models = [(name, None) for name in names[: SERVED_MODELS_MAX - ADAPTERS_TOLD_MAX]]
        adapters = [(adapter.lora_name, adapter) for adapter in list(self._seen)]

        by_name = {}
        for name, adapter in [*models, *adapters]:
            # The weights are being read, or the adapter is gone or being written.
            with contextlib.suppress(KVMeshError, OSError, ValueError):
                by_name[name] = self.of(None, adapter)()[min(self._caches)]
        return by_name

    def namespace_set(self) -> NamespaceSet:
        """The namespaces of all workers, for routers."""
        return NamespaceSet.of(
            (space_of(cache, self._model, "", "", self._chunk_tokens, self._lookahead_tokens), cache.window)
            for _, cache in sorted(self._caches.items())
        )

    def change_revision(self, change: str) -> None:
        """Record a weight update: the namespaces of later requests get `change` as a revision suffix."""
        self._change = change

    def _adapter(self, adapter: Any) -> str:
        """The name of a LoRA adapter in the revision: the fingerprint of its files.

        If the files were replaced, it is unknown when the engine reloads them, and vLLM's prefix cache may keep blocks
        of the old adapter even after that. So the name then gets a random suffix, which no other engine shares.
        """
        path = Path(adapter.lora_path)
        files = files_version(path) if exists(path) else ()  # files of the Hub do not change
        version = adapter.lora_path, files
        known = self._adapters.get(adapter.lora_name)
        if known is not None and known.version == version and not adapter.load_inplace:
            return known.name

        fingerprint = adapter_fingerprint(local_model_path(adapter.lora_path))
        if known is None and len(self._adapters) < ADAPTERS_MAX:
            name = fingerprint
        elif known is None:
            name = f"{fingerprint} replaced {uuid.uuid4().hex}"
            self._notices.warn(
                f"after {ADAPTERS_MAX:,} LoRA adapters, no other engine shares the KV cache of new ones",
                "restart the engine",
            )
        elif known.fingerprint == fingerprint:
            name = known.name
        else:
            name = f"{fingerprint} replaced {uuid.uuid4().hex}"
            self._notices.warn(
                f"the LoRA adapter {adapter.lora_name!r:.80} was replaced, so no other engine shares its KV cache",
                "load each version of an adapter under a new name",
                topic="replaced adapter",
            )

        self._adapters.put(adapter.lora_name, _Adapter(version, fingerprint, name))
        return name
