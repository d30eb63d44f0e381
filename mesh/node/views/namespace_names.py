"""Names for the namespaces in ``kvmesh map`` and the web UI, which tell any two of them apart.

A namespace's own `model` is only an architecture, such as ``llama 32x4096``, which its adapters share. Tenants appear
as their tags, and the cluster index has no salts. The descriptions come from peers. Pure functions.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvmesh.discovery.journal.map import NamespaceSummary
from kvmesh.keys.descriptions import TAIL_LAYOUT, description_fields, tag_of

ADAPTER_MARK: Final = " lora "
"""vLLM's connector appends this and the adapter's fingerprint to the revision."""
TAG_DIGITS: Final = 8
NAME_PART_MAX: Final = 120


def namespace_names(spaces: Sequence[NamespaceSummary], served: Mapping[tuple[str, str], str]) -> list[str]:
    """The name of each namespace, such as ``chat (tails, rank 1)``. `served` comes from `served_names`."""
    all_fields = [description_fields(space.description) for space in spaces]
    names = [_name(fields, served) for fields in all_fields]

    revisions = [f"#{tag_of(str(fields.get('revision')))[:4]}" for fields in all_fields]
    ids = [space.namespace_id.hex()[:TAG_DIGITS] for space in spaces]
    return _told_apart(_told_apart(names, revisions), ids)


def _name(fields: Mapping[str, Any], served: Mapping[tuple[str, str], str]) -> str:
    model = str(fields.get("model", ""))
    revision = str(fields.get("revision"))
    base_revision, _, adapter = revision.partition(ADAPTER_MARK)

    parts = []
    name = served.get((model, revision))
    if adapter and not name:  # no engine has it loaded
        name = served.get((model, base_revision))
        parts.append(f"adapter {adapter[:TAG_DIGITS]}")
    if str(fields.get("layout")).startswith(TAIL_LAYOUT):
        parts.append("tails")
    if tag := fields.get("tenant"):
        parts.append(f"tenant {str(tag)[:TAG_DIGITS]}")

    shard = fields.get("shard")
    if isinstance(shard, list) and len(shard) == 2 and shard[1] != 1:
        parts.append(f"rank {shard[0]}")

    name = (name or model or "unknown")[:NAME_PART_MAX]
    return f"{name} ({', '.join(parts)[:NAME_PART_MAX]})" if parts else name


def _told_apart(names: Sequence[str], suffixes: Sequence[str]) -> list[str]:
    """The names, with their suffixes where those tell equal ones apart."""
    by_name = defaultdict(set)
    for name, suffix in zip(names, suffixes, strict=True):
        by_name[name].add(suffix)

    return [
        f"{name} {suffix}" if len(by_name[name]) > 1 else name for name, suffix in zip(names, suffixes, strict=True)
    ]
