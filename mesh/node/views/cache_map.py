"""The cluster index by model, and within each model by node and tenant, for ``kvmesh map``.

A model has a namespace for each shard, layer type and tenant, and another for each one's tails. This module
aggregates them. Counts that include replicas come from the index's running totals. Counting distinct chunks needs a
scan, which only samples a large index. Runs on the event loop, and yields often.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec

from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.journal.tally import Totals
from kvmesh.discovery.limits import JOURNAL_BUCKETS
from kvmesh.keys.descriptions import TAIL_LAYOUT, description_fields
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.protocol.responses.cache_map import Cached, ModelRow, ModelTotals

SAMPLE_CHUNKS: Final = 20_000
CHUNKS_PER_STEP: Final = 1000
MODELS_MAX: Final = 128
ROWS_MAX: Final = 1024
"""The limit on rows by node, and on rows by tenant, for all models together, so that the response fits in one frame."""


class _Described(msgspec.Struct, frozen=True):
    model: str = ""
    revision: str = ""
    tenant: str = ""
    dtype: str = ""
    layout: str = ""
    chunk_tokens: int = 0
    shard: tuple[int, int] = (0, 1)

    @property
    def same_tokens(self) -> tuple[object, ...]:
        """A key that is equal for the shards and layer types of one engine configuration, which hold the same
        tokens."""
        engine = self.layout.removeprefix(TAIL_LAYOUT).partition(" ")[0]
        return self.tenant, self.dtype, self.shard[1], engine, self.layout.startswith(TAIL_LAYOUT)


@dataclass
class _Row:
    sums: Counter[str] = field(default_factory=Counter)
    chunks: defaultdict[_Described, float] = field(default_factory=lambda: defaultdict(float))
    """The number of distinct chunks, by namespace."""

    def add(self, space: _Described, totals: Totals, distinct_share: float) -> None:
        self.chunks[space] += totals.chunks * distinct_share
        self.sums["bytes"] += totals.size_bytes
        self.sums["distinct_bytes"] += round(totals.size_bytes * distinct_share)
        for tier, name in (("ram", "memory_bytes"), ("disk", "disk_bytes")):
            self.sums[name] += totals.tiers.get(tier, (0, 0))[1]

    def document(self) -> Cached:
        tokens: Counter[object] = Counter()
        for space, chunks in self.chunks.items():
            tokens[space.same_tokens] = max(tokens[space.same_tokens], round(chunks) * space.chunk_tokens)

        return {
            "tokens": tokens.total(),
            "bytes": self.sums["bytes"],
            "distinct_bytes": self.sums["distinct_bytes"],
            "memory_bytes": self.sums["memory_bytes"],
            "disk_bytes": self.sums["disk_bytes"],
        }


@dataclass
class _Model(_Row):
    nodes: defaultdict[str, _Row] = field(default_factory=lambda: defaultdict(_Row))
    tenants: defaultdict[str, _Row] = field(default_factory=lambda: defaultdict(_Row))


def served_names(loads: Iterable[NodeLoad]) -> dict[tuple[str, str], str]:
    """Map each (model, revision) to its first served model name, which is the name that requests use."""
    served = {text: name for load in loads for name, text in reversed(load.serves.items())}
    spaces = ((_described(text.encode()), name) for text, name in served.items())
    return {(space.model, space.revision): name for space, name in spaces}


async def by_model(cluster: ClusterMap, names: Mapping[tuple[str, str], str]) -> ModelTotals:
    """The per-model fields of the `MapQuery` response, largest model first. `names` comes from `served_names`."""
    shares, is_sample = await _distinct_shares(cluster)
    spaces = {base: _described(text) for base, text in cluster.described().items()}

    models: defaultdict[tuple[str, str], _Model] = defaultdict(_Model)
    for node, held in cluster.totals_by_node():
        for base, totals in held.items():
            space = spaces.get(base, _Described())
            share = shares.get(base, 1.0)
            model = models[space.model, space.revision]
            model.add(space, totals, share)
            model.tenants[space.tenant].add(space, totals, share)
            model.nodes[node].add(space, totals, 1.0)
        await asyncio.sleep(0)

    listed = sorted(models, key=lambda key: -models[key].sums["bytes"])[:MODELS_MAX]

    def largest(rows: Mapping[str, _Row]) -> list[tuple[str, Cached]]:
        order = sorted(rows, key=lambda name: (-rows[name].sums["bytes"], name))
        return [(name, rows[name].document()) for name in order[: ROWS_MAX // len(listed)]]

    rows: list[ModelRow] = []
    for key in listed:
        model = models[key]
        rows.append(
            {
                "served_as": names.get(key),
                "model": key[0],
                "revision": key[1],
                **model.document(),
                "nodes": len(model.nodes),
                "by_node": [{"node": name, **cached} for name, cached in largest(model.nodes)],
                "tenants": len(model.tenants),
                "by_tenant": [{"tenant": name, **cached} for name, cached in largest(model.tenants)],
            }
        )
    return {"models": rows, "models_total": len(models), "sampled": is_sample}


def _described(text: bytes) -> _Described:
    with contextlib.suppress(msgspec.ValidationError):  # it comes from a peer
        return msgspec.convert(description_fields(text), _Described)
    return _Described()


async def _distinct_shares(cluster: ClusterMap) -> tuple[dict[bytes, float], bool]:
    """For each unsalted namespace, the ratio of distinct chunks to copies; and whether the ratios come from a sample.
    Keys are hashes, so each bucket of the index is an unbiased sample."""
    distinct: Counter[bytes] = Counter()
    copies: Counter[bytes] = Counter()
    bucket = 0
    scanned = 0

    while bucket < JOURNAL_BUCKETS and scanned < SAMPLE_CHUNKS:
        for base, holders in cluster.copies_in(bucket):
            distinct[base] += 1
            copies[base] += holders
            scanned += 1
            if scanned % CHUNKS_PER_STEP == 0:
                await asyncio.sleep(0)
        bucket += 1

    return {base: distinct[base] / copies[base] for base in copies}, bucket < JOURNAL_BUCKETS
