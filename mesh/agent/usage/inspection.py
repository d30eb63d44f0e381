"""Describes an agent's chunks for ``kvmesh inspect``: those of a chain, or those of a label.

A label may have a million chunks, so it gets totals and a bounded number of rows. Runs on the event loop, and yields
often for a label.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Sequence
from itertools import islice
from typing import Final

from kvmesh.agent.tiers.catalog import NamespaceCatalog
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.base.turns import in_turns
from kvmesh.keys import descriptions
from kvmesh.keys.recipes import recipe_of
from kvmesh.protocol.queries.views import INSPECTED_MAX
from kvmesh.protocol.responses.explain import InspectedChunk, LabelTotals

COUNTED_AT_ONCE: Final = 2048
ROWS_AT_ONCE: Final = 512


def chunk_rows(
    held: HeldChunks, catalog: NamespaceCatalog, keys: Sequence[bytes], prefill_tokens_per_s: float | None
) -> list[InspectedChunk]:
    """One row for each key.

    `prefill_tokens_per_s`: the engines' prefill throughput, used to estimate the time saved by each chunk's hits.
    """
    fields_of = functools.cache(lambda space_id: descriptions.description_fields(catalog.description(space_id)))
    now = time.time()

    rows = []
    for key, display_name in zip(keys, held.provenance.shown.of(keys), strict=True):
        chunk = held.get(key)
        row: InspectedChunk = {"key": key.hex(), "label": display_name, "tier": None}
        if chunk is not None:
            fields = fields_of(chunk.space_id)
            tokens = fields.get("chunk_tokens") or 0
            row |= {
                "tier": "ram" if held.is_in_memory(key) else "disk",
                "tail": str(fields.get("layout")).startswith(descriptions.TAIL_LAYOUT),
                "bytes": chunk.size_bytes,
                "age_s": round(now - chunk.made_s, 1) if chunk.made_s else None,
                "maker": chunk.maker or None,
                "recipe": recipe_of(str(fields.get("revision", ""))),
                "reads": chunk.reads,
                "saved_s": chunk.reads * tokens / prefill_tokens_per_s if prefill_tokens_per_s else None,
                "pinned": key in held.retention.pinned,
                "own_pin": held.has_own_pin(key),
                "kept": held.is_kept(key),
                "unwritten": held.is_unwritten(key),
            }
        rows.append(row)
    return rows


async def label_rows(
    held: HeldChunks, catalog: NamespaceCatalog, label: str, prefill_tokens_per_s: float | None
) -> tuple[list[InspectedChunk], LabelTotals]:
    """The rows of at most `INSPECTED_MAX` chunks with `label`, tails last, and the totals of all of them."""
    keys = await held.labelled(label)
    totals, held_keys = await _count(held, keys)
    if len(keys) > INSPECTED_MAX:  # prefer the chunks that this node has
        keys = list(islice(dict.fromkeys(held_keys + keys[:INSPECTED_MAX]), INSPECTED_MAX))

    rows = []
    async for some in in_turns(keys, ROWS_AT_ONCE):
        rows += chunk_rows(held, catalog, some, prefill_tokens_per_s)
    rows.sort(key=lambda row: row.get("tail", False))
    return rows, totals


async def _count(held: HeldChunks, keys: Sequence[bytes]) -> tuple[LabelTotals, list[bytes]]:
    """The totals of these chunks, and the first `INSPECTED_MAX` of them that this node has."""
    totals = LabelTotals(chunks=len(keys), held=0, bytes=0, in_memory=0, pinned=0, kept=0)
    held_keys: list[bytes] = []

    async for some in in_turns(keys, COUNTED_AT_ONCE):
        stores = held.indexes()
        copies = [list(filter(None, map(store.get, some))) for store in stores]
        sizes = {chunk.key: chunk.size_bytes for chunks in copies for chunk in chunks}
        held_keys += islice(sizes, INSPECTED_MAX - len(held_keys))

        kept: set[bytes] = set()
        for store, chunks in zip(stores, copies, strict=True):
            kept.update(chunk.key for chunk in chunks if chunk in store.kept.chunks)

        totals["held"] += len(sizes)
        totals["bytes"] += sum(sizes.values())
        totals["in_memory"] += len(copies[0])
        totals["pinned"] += sum(key in held.retention.pinned for key in sizes)
        totals["kept"] += len(kept)
    return totals, held_keys
