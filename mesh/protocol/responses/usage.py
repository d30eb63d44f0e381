"""What an agent reports of its cache's use, by node, prefix and tenant. Any node sums these up for *top*."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Final

import msgspec

from kvmesh.protocol.responses.agent_stats import RecentTokens
from kvmesh.transport.limits import KEY_BYTES

NO_TENANT: Final = "none"
UNKNOWN_TENANT: Final = "unknown"
OTHERS: Final = "other"
ROWS_MAX: Final = 50


class TenantUsage(msgspec.Struct):
    """One tenant's usage. The counters start when the agent does."""

    tag: Annotated[str, msgspec.Meta(max_length=16)]
    name: str = ""
    quota: float | None = None
    """The tenant's share of each tier."""
    held_bytes: int = 0
    """The total size of the tenant's chunks in memory."""
    disk_bytes: int = 0
    evicted_chunks: int = 0
    """How many of the tenant's chunks have been evicted from memory."""
    prompt_tokens: dict[str, int] = {}
    """The prompt tokens of the tenant's requests, by source."""

    def add(self, other: TenantUsage, times: int = 1) -> None:
        """Add the counters of `other` to this row; with `times=-1`, subtract them."""
        self.held_bytes += times * other.held_bytes
        self.disk_bytes += times * other.disk_bytes
        self.evicted_chunks += times * other.evicted_chunks
        tokens = dict(self.prompt_tokens)
        for source, count in other.prompt_tokens.items():
            tokens[source] = tokens.get(source, 0) + times * count
        self.prompt_tokens = {source: count for source, count in tokens.items() if count}


def largest(rows: Iterable[TenantUsage]) -> list[TenantUsage]:
    """The `ROWS_MAX` largest tenants, each once, and then the rest in one row. `rows` may come from several nodes."""
    merged: dict[str, TenantUsage] = {}
    for row in rows:
        known = merged.setdefault(row.tag, TenantUsage(row.tag))
        known.add(row)
        known.name = known.name or row.name
        if known.quota is None:
            known.quota = row.quota

    ranked = sorted(merged.values(), key=tenant_size, reverse=True)
    tags = [row.tag for row in ranked if row.tag != OTHERS]
    return folded_tenants(ranked, set(tags[:ROWS_MAX]))


def folded_tenants(rows: Iterable[TenantUsage], kept: set[str]) -> list[TenantUsage]:
    """The rows of the tenants in `kept`, and one row for all others."""
    folded = []
    others = TenantUsage(OTHERS)
    for row in rows:
        if row.tag in kept and row.tag != OTHERS:
            folded.append(row)
        else:
            others.add(row)

    if others != TenantUsage(OTHERS):
        folded.append(others)
    return folded


def tenant_size(row: TenantUsage) -> tuple[int, int]:
    """A sort key."""
    return row.held_bytes + row.disk_bytes, sum(row.prompt_tokens.values())


PREFIX_MARKS: Final = 4
type Key = Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]


class Prefix(msgspec.Struct):
    """A shared prompt prefix, up to the last chunk that gets found in the cache, with its hit statistics."""

    marks: Annotated[list[Key], msgspec.Meta(min_length=PREFIX_MARKS, max_length=PREFIX_MARKS)]
    """The key of the last chunk in each quarter of the prefix."""
    model: str
    namespace_id: str
    """Without the salt, as in the cluster index."""
    chunks: int
    gets: int = 0
    saved_prefill_s: float = 0.0
    label: str = ""
    """The display name of the prefix."""
    served_as: str = ""
    """The model's name in requests."""

    @property
    def key(self) -> bytes:
        """The key of its last chunk."""
        return self.marks[-1]


class PrefixKeys(msgspec.Struct):
    """The response to a `PrefixKeysQuery`: the keys, concatenated. Empty if the node has forgotten the prefix."""

    keys: bytes


class NodeUsage(msgspec.Struct):
    """What one node reports for `kvmesh top`: cumulative counters since it started, and its current memory usage."""

    gets: int
    local_chunks: int
    fetched_chunks: int
    missed_chunks: dict[str, int]
    """Missed chunks, by reason."""
    saved_prefill_s: float
    bytes_in: int
    bytes_out: int
    """Bytes of chunks, received from and sent to other nodes, without bandwidth probes."""
    received: dict[str, int]
    """Bytes of chunks, by the node that sent them."""
    held_bytes: int
    memory_bytes: int
    prefixes: list[Prefix]
    disk: Mapping[str, Any] | None = None
    """The offloading backlog and the state of each disk, as in *stats*."""
    kept_for: dict[str, int] = {}
    """Bytes that retention hints protect, by label."""
    requests: int = 0
    prompt_tokens: dict[str, int] = {}
    """The prompt tokens of these requests, by source. Empty: the node does not count them."""
    tenants: Annotated[list[TenantUsage], msgspec.Meta(max_length=ROWS_MAX + 1)] = []
    spilled_chunks: int = 0
    """How many chunks this node has spilled to cache nodes."""
    unspilled_chunks: int = 0
    """How many chunks with no other copy were evicted before they could be spilled to a cache node."""
    recent: RecentTokens | None = None
    prompt_tokens_by_model: dict[str, dict[str, int]] = {}
