"""The parts of an agent that queries read. Controllers and routers have none. Runs on the loop."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from kvmesh.discovery import ClusterMap, Journal
from kvmesh.disk.tier import DiskTier
from kvmesh.fetch.fetcher import Fetcher
from kvmesh.keys import descriptions
from kvmesh.keys.recipes import recipe_of
from kvmesh.protocol.queries import PrefetchQuery
from kvmesh.queries.labels import Labels
from kvmesh.store.store import Store


class LocalNode(NamedTuple):
    """The agent in this process."""

    store: Store
    disk: DiskTier | None
    journal: Journal
    fetcher: Fetcher
    labels: Labels
    engine_urls: tuple[str, ...]
    prefetch: Callable[[PrefetchQuery], int]
    """Starts to fetch a chain. Returns how many chunks are on their way."""
    paths: Callable[[], list[dict[str, Any]]]
    """The measured bandwidth to peers and disks (`Rates.document`)."""

    def inspect(
        self, cluster: ClusterMap, chain: Sequence[bytes], label: str, prefill_tokens_per_s: float | None
    ) -> list[dict[str, Any]]:
        """A row for each chunk of `chain`, or of those with the label. `prefill_tokens_per_s`: how fast engines
        compute, for what reading a chunk has saved."""
        spaces = {
            space.namespace_id: descriptions.description_fields(space.description)
            for space in cluster.summary().namespaces
        }
        now, rows = time.time(), []
        keys = chain or self.labels.chain_of(label)
        for key, known in zip(keys, self.labels.of(keys), strict=True):
            in_memory, on_disk = self.store.get(key), None if self.disk is None else self.disk.get(key)
            chunk, tier = (in_memory, "ram") if in_memory is not None else (on_disk, "disk")
            keeps = [place.keep_of(key) for place in (self.store, self.disk) if place is not None]
            row: dict[str, Any] = {"key": key.hex(), "label": known, "tier": None}
            if chunk is not None:
                fields = spaces.get(chunk.space_id, {})
                tokens = fields.get("chunk_tokens") or 0
                row |= {
                    "tier": tier,
                    "bytes": chunk.size_bytes,
                    "age_s": round(now - chunk.made_s, 1) if chunk.made_s else None,
                    "maker": chunk.maker or None,
                    "recipe": recipe_of(str(fields.get("revision", ""))),
                    "reads": chunk.reads,
                    "saved_s": chunk.reads * tokens / prefill_tokens_per_s if prefill_tokens_per_s else None,
                    "pinned": chunk.pinned or (on_disk is not None and on_disk.pinned),
                    "kept": any(keeps),
                }
            rows.append(row)
        return rows
