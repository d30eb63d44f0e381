"""One node's part of a purge. `kvmesh.client.purge` leads it through the steps of `PurgeQuery`.

Runs on the agent's loop.
"""

from __future__ import annotations

import functools
import itertools
from typing import Final

from kvmesh.keys.descriptions import tag_of
from kvmesh.protocol.blobs import pack_keys, unpack_keys
from kvmesh.protocol.queries import PurgeAnswer, PurgeQuery
from kvmesh.tiers.held_chunks import HeldChunks
from kvmesh.tiers.provenance import UNKNOWN, Origin, Provenance
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

DELETED_AT_ONCE: Final = 4096
"""So that the loop goes on serving engines."""
SAVE_S: Final = 2.0
"""How long an answer waits for the files of the provenance, after it has waited for the disks."""


async def answer(held: HeldChunks, query: PurgeQuery) -> PurgeAnswer:
    """Take one step, and wait until the disks have recorded it."""
    facts = held.provenance
    away = [*facts.opening, *held.disks_away()]  # this step does not see their chunks, even if they are back at its end
    found = _step(held, query)
    if query.step not in ("find", "count"):
        away += await held.confirm(syncs=query.step != "delete" and not held.is_erasing)
        found.is_busy |= query.step != "delete" and held.is_erasing
    if query.step == "forget":
        away += await facts.flush(SAVE_S)
    found.away = away
    return found


def _step(held: HeldChunks, query: PurgeQuery) -> PurgeAnswer:
    facts = held.provenance
    if query.step == "find" and query.by == "label":
        keys = itertools.islice(facts.labels.get(query.value, ()), query.offset, query.offset + CHAIN_CHUNKS_MAX)
        return PurgeAnswer(keys=pack_keys(list(keys)))
    if query.step == "find":
        served = [(one.name, one.model, one.revision) for one in facts.served]
        return PurgeAnswer(served=served, models=list({one.model for one in facts.origins.values()}))
    if query.step == "erase":
        held.erase_free()
    if query.step == "forget":
        facts.forget(facts.labels if query.by == "all" else [query.value, *[UNKNOWN] * query.unattributed])
    if query.step not in ("count", "delete"):
        return PurgeAnswer()
    matches, unknown = _select(held, query)
    if query.unattributed:
        matches, unknown = matches | unknown, {}
    chosen = matches if query.step == "count" else dict(itertools.islice(matches.items(), DELETED_AT_ONCE))
    if query.step == "delete":
        held.delete(chosen)
    return PurgeAnswer(len(chosen), sum(chosen.values()), len(unknown), is_busy=len(chosen) < len(matches))


def _select(held: HeldChunks, query: PurgeQuery) -> tuple[dict[bytes, int], dict[bytes, int]]:
    """The sizes by key of the chunks that match, and of those that cannot be attributed."""
    found: dict[bool | None, dict[bytes, int]] = {True: {}, False: {}, None: {}}
    listed = set(unpack_keys(query.keys))
    of_space = functools.cache(lambda space_id: _matches(held.provenance, space_id, query))
    for chunk in held.copies():
        key = chunk.whole or chunk.key
        verdict = key in listed if query.by == "label" else of_space(chunk.space_id)
        if verdict is not False and chunk.space_id:  # scratch space has no namespace
            found[None if query.value == UNKNOWN and query.by == "label" else verdict][key] = chunk.size_bytes
    return found[True], found[None]


def _matches(facts: Provenance, space_id: bytes, query: PurgeQuery) -> bool | None:
    """Whether the chunks of a namespace are meant; None if this node cannot know."""
    origin = facts.origins.get(space_id)
    if query.by == "all" or origin is None:
        return query.by == "all" or None
    if query.by == "model":
        names = {name for name, model, revision in query.served if _is_of(origin, model, revision)}
        if query.value in (origin.model, *names):
            return True
        return False if names or not origin.layout.startswith("vllm") else None  # it may be served under any name
    if (origin.tenant if query.by == "tenant" else origin.salt) == tag_of(query.value):
        return True
    return None if origin.salt is None else False


def _is_of(origin: Origin, model: str, revision: str) -> bool:
    """Adapters, updated weights and encoder outputs add words to the revision of their model."""
    is_model = origin.model in (model, f"{model} encoder", f"{model} encoder widths")
    return is_model and f"{origin.revision} ".startswith(f"{revision} ")
