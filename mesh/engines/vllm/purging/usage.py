"""Who has used a block or an encoder output, and which of them a purge covers. Pure: any thread may call this.

Any number of labels may use one prefix, and any number of salts one image. So they are kept as Bloom filters, like an
agent's labels: an entry that hundreds of them have used matches the purges of others too.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

from kvmesh.engines.hints import Hint, hint_in
from kvmesh.engines.purges import covers
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.label_sets import UNREADABLE_LABEL, label_set
from kvmesh.keys.namespace import Namespace
from kvmesh.protocol.queries.purge_log import Tombstone

log = logging.getLogger("vllm.kvmesh")


class Usage(NamedTuple):
    """The requests that have used something."""

    adapters: frozenset[str]
    """The names of their LoRA adapters; the empty one for the base model."""
    salts: int
    labels: int

    @classmethod
    def of(cls, request: Any) -> Usage:
        """That of one of vLLM's requests."""
        adapter = request.lora_request.lora_name if request.lora_request else ""
        salt = (request.cache_salt or "").encode(errors="replace").decode()  # JSON can carry half an emoji
        hint = hint_in(getattr(request, "kv_transfer_params", None), "kv_transfer_params", log) or Hint()
        return cls(frozenset([adapter]), _filter_of(tag_of(salt)), _filter_of(tag_of(hint.label)))

    def joined(self, other: Usage | None) -> Usage:
        """The requests of both."""
        if other is None or other == self:
            return self
        return Usage(self.adapters | other.adapters, self.salts | other.salts, self.labels | other.labels)


class Scope(NamedTuple):
    """What a connector serves, for purges by model and tenant."""

    names: Collection[str]
    """The served names of the base model."""
    space_of: Callable[[str], Namespace]
    """The namespace of requests without a salt, by the name of their adapter."""


def named_space(model: str, revision: str, tenant: str) -> Namespace:
    """A namespace with only the fields that a purge compares."""
    return Namespace(
        model=model, revision=revision or "unknown", tenant=tenant, dtype="uint8", layers=1, kv_heads=1, head_dim=1
    )


class Selection:
    """What some purges cover in an engine."""

    def __init__(self, tombstones: Sequence[Tombstone], scopes: Iterable[Scope]) -> None:
        self._scopes = list(scopes)
        self._salts = {_filter_of(tombstone.value) for tombstone in tombstones if tombstone.by == "salt"}
        self._labels = {_filter_of(tombstone.value) for tombstone in tombstones if tombstone.by == "label"}
        if any(tombstone.by == "label" and tombstone.unattributed for tombstone in tombstones):
            self._labels.add(_filter_of(tag_of(UNREADABLE_LABEL)))

        self._others = [tombstone for tombstone in tombstones if tombstone.by not in ("salt", "label")]
        self._by_adapter: dict[str, bool] = {}
        self._by_usage: dict[Usage, bool] = {}

    def __contains__(self, usage: Usage) -> bool:
        is_covered = self._by_usage.get(usage)
        if is_covered is None:
            is_covered = self._by_usage[usage] = (
                _has_any(usage.salts, self._salts)
                or _has_any(usage.labels, self._labels)
                or any(map(self._covers_adapter, usage.adapters))
            )
        return is_covered

    def _covers_adapter(self, adapter: str) -> bool:
        if self._others and adapter not in self._by_adapter:
            served = [(scope.space_of(adapter), {*scope.names, adapter} - {""}) for scope in self._scopes]
            self._by_adapter[adapter] = any(
                covers(tombstone, space, names, "", "") for tombstone in self._others for space, names in served
            )
        return self._by_adapter.get(adapter, False)


def _filter_of(tag: str) -> int:
    return label_set(tag) if tag else 0


def _has_any(bits: int, filters: Iterable[int]) -> bool:
    return bool(bits) and any(wanted and bits & wanted == wanted for wanted in filters)
