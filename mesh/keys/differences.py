"""Names the fields because of which two engines of one model share no KV cache. Pure functions."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from kvmesh.base.wording import short_hashes
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.keys.prompts import SGLANG_LAYOUT

MODEL_FIELDS: Final = ("model", "dtype", "lookahead_tokens")
FORMAT_FIELDS: Final = ("layout", "chunk_tokens", "layers", "head_dim")
"""With `MODEL_FIELDS` and the revision, what engines must agree on. The other fields follow from the TP size."""


def differences(ours: Namespace, our_set: NamespaceSet, theirs: Namespace, their_set: NamespaceSet) -> list[str]:
    """The fields in which our engine differs. The revision hashes most others, so it is named only if it alone does.

    Each engine is given by the namespace that it reports, and by the set of all its namespaces.
    """
    # A hybrid model's block size, and the shapes of its states, depend on the TP size.
    has_own_format = ours.shard != theirs.shard and (len(our_set.groups) > 1 or " states " in ours.layout)
    found = _fields(ours, theirs, MODEL_FIELDS if has_own_format else MODEL_FIELDS + FORMAT_FIELDS)
    if found:
        return found
    if ours.revision != theirs.revision:
        return [_revision_difference(ours.revision, theirs.revision)]

    # The GPU's type may show only in the layout of an indexer.
    kinds = list(zip(our_set.kinds(), their_set.kinds(), strict=False))
    if has_own_format and any(" states " in our_kind.layout for our_kind, _ in kinds):
        return []
    return next(filter(None, (_fields(*kind, ["layout"]) for kind in kinds)), [])


def shard_differences(our_set: NamespaceSet, their_set: NamespaceSet, *, reshards: bool = True) -> list[str]:
    """The tensor-parallel size, if our engine loads no chunks of theirs because of it.

    `reshards`: see `LoadTerms`. SGLang's pages are opaque, so it never takes its heads from those of another size.
    """
    is_sglang = our_set.kinds()[0].layout.startswith(SGLANG_LAYOUT)
    if our_set.shards == their_set.shards or (reshards and not is_sglang):
        return []
    return [f"the tensor-parallel size is {our_set.shards}, not {their_set.shards}"]


def _fields(ours: Namespace, theirs: Namespace, fields: Iterable[str]) -> list[str]:
    values = {field: (getattr(ours, field), getattr(theirs, field)) for field in fields}
    return [f"{field} is {our!r}, not {their!r}" for field, (our, their) in values.items() if our != their]


def _revision_difference(ours: str, theirs: str) -> str:
    """A connector's revision is ``WEIGHTS-CONFIGURATION``, followed by any weight updates."""
    difference = short_hashes(f"revision is {ours!r}, not {theirs!r}")
    our_parts, their_parts = (re.fullmatch(r"(.+)-[0-9a-f]{8,}( .*)?", revision) for revision in (ours, theirs))
    if our_parts is None or their_parts is None:
        return difference
    if our_parts.groups() == their_parts.groups():
        return f"{difference} (the same weights with another configuration, such as quantization)"
    return f"{difference} (other weights)"
