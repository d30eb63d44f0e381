"""Whether a purge matches a chunk: yes, no, or None if this node cannot know. No I/O."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Final

from kvmesh.keys.descriptions import TAIL_LAYOUT, tag_of
from kvmesh.keys.prompts import SGLANG_LAYOUT
from kvmesh.keys.salt_marks import UNMARKED, salt_mark
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.queries import PurgeQuery
from kvmesh.provenance.facts import Origin, Provenance
from kvmesh.store.label_table import PENDING, mark_in
from kvmesh.store.retention import RetentionTable

Verdict = Callable[[bytes, bytes], bool | None]
"""Takes a chunk's namespace id and key."""

_SERVER_LAYOUTS: Final = ("vllm", f"{TAIL_LAYOUT}vllm", SGLANG_LAYOUT)
"""These engines may serve a model under any name."""


def verdict_of(query: PurgeQuery, facts: Provenance, retention: RetentionTable) -> Verdict:
    """The test for one step of a purge."""
    if_unknown = True if query.unattributed else None
    listed = set(unpack_keys(query.keys))
    if query.by == "label":
        if_listed = True if query.value else if_unknown  # the empty label lists chunks with unknown labels
        return lambda _, key: key in listed and if_listed

    @functools.cache
    def of_space(space_id: bytes) -> bool | None:
        is_match = _matches(facts.origins.get(space_id), query)
        return if_unknown if is_match is None else is_match

    if query.by != "salt":
        return lambda space_id, _: of_space(space_id)

    wanted = salt_mark(query.value)
    sets = retention.labels.sets
    if listed:
        return lambda _, key: key in listed and mark_in(sets.get(key, 0)) in (wanted, UNMARKED)

    def of_chunk(space_id: bytes, key: bytes) -> bool | None:
        labels = sets.get(key, 0)
        if mark := mark_in(labels):
            return mark == wanted
        if not has_salt_marks(facts, space_id):
            return of_space(space_id)

        # A page that is being fetched has no mark yet. Its holder lists it if it matches, or else fails the purge.
        is_arriving = labels & PENDING or not retention.holds(key)
        return False if is_arriving else if_unknown

    return of_chunk


def has_salt_marks(facts: Provenance, space_id: bytes) -> bool:
    """Whether a namespace holds the pages of all salts."""
    origin = facts.origins.get(space_id)
    return origin is not None and origin.layout.startswith(SGLANG_LAYOUT) and not origin.salt


def _matches(origin: Origin | None, query: PurgeQuery) -> bool | None:
    """Whether the purge matches the chunks of a namespace."""
    if query.by == "all" or origin is None:
        return query.by == "all" or None

    if query.by == "model":
        names = {name for name, model, revision in query.served if _is_of(origin, model, revision)}
        if query.value in (origin.model, *names):
            return True
        return False if names or not origin.layout.startswith(_SERVER_LAYOUTS) else None

    if (origin.tenant if query.by == "tenant" else origin.salt) == tag_of(query.value):
        return True
    return None if origin.salt is None else False


def _is_of(origin: Origin, model: str, revision: str) -> bool:
    """Whether the namespace `origin` belongs to this model and revision.

    LoRA adapters, updated weights and encoder outputs append words to their model's revision, so match by prefix."""
    is_model = origin.model in (model, f"{model} encoder", f"{model} encoder widths")
    return is_model and f"{origin.revision} ".startswith(f"{revision} ")
