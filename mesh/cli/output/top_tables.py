"""The tables of ``kvmesh top``, one for each value of ``--by``."""

from __future__ import annotations

import enum
import functools
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

from kvmesh.cli.output.printing import NOTHING, Column, human_age, human_bytes, human_count
from kvmesh.protocol.reasons import SOURCES
from kvmesh.protocol.responses.agent_stats import DiskTierStats, TenantRow
from kvmesh.protocol.responses.top import ModelUsageRow, PrefixRow, TopResponse, UsageRow

KEY_DIGITS = 12
"""How many hex digits of a prefix's chunk key a table shows. The JSON document has all 64."""
SUMMED: Final = ("local_chunks", "fetched_chunks", "bytes_in", "bytes_out", "held_bytes", "memory_bytes")


class By(enum.StrEnum):
    """The views that ``kvmesh top --by`` accepts."""

    NODE = "node"
    SOURCE = "source"
    MODEL = "model"
    SAVED = "saved"
    DISK = "disk"
    KEPT = "kept"
    TENANT = "tenant"


class _NodeDisks(NamedTuple):
    name: str
    tier: DiskTierStats


NODE_COLUMNS: tuple[Column[Any], ...] = (
    Column("node", name=True),
    Column("hit rate", number=True),
    Column("loaded", number=True),
    Column("misses", listing=True),
    Column("in", number=True, spare=True),
    Column("out", number=True, spare=True),
    Column("memory", number=True),
    Column("saved", number=True),
)
NO_ROWS = {
    By.NODE: "no agents found",
    By.SOURCE: "no engine has reported a request yet",
    By.MODEL: "no engine has reported a request yet",
    By.SAVED: "no cache hits yet",
    By.DISK: "no agent has a disk: kvmesh agent --disk",
    By.KEPT: "no chunks are under retention: kvmesh pin --keep",
    By.TENANT: "no agent holds a chunk yet",
}


def _tokens(source: str, row: UsageRow | ModelUsageRow) -> str:
    return human_count(row["prompt_tokens"].get(source, 0))


SOURCE_COLUMNS: tuple[Column[UsageRow], ...] = (
    Column("node", lambda node: node["name"], name=True),
    Column("requests", lambda node: human_count(node["requests"]), number=True),
    Column("hit rate", lambda node: _hit_rate(node), number=True),
    *(Column(source, functools.partial(_tokens, source), number=True) for source in SOURCES),
)
MODEL_COLUMNS: tuple[Column[ModelUsageRow], ...] = (
    Column("model", lambda model: model["model"], name=True),
    Column("nodes", lambda model: human_count(model["nodes"]), number=True, spare=True),
    Column("hit rate", lambda model: _hit_rate(model), number=True),
    *(Column(source, functools.partial(_tokens, source), number=True) for source in SOURCES),
)
DISK_COLUMNS: tuple[Column[_NodeDisks], ...] = (
    Column("node", lambda node: node.name, name=True),
    Column("state", lambda node: _disk_states(node), listing=True),
    Column("used", lambda node: _share(node.tier["chunk_bytes"], node.tier["size_bytes"]), number=True),
    Column("pinned", lambda node: human_bytes(node.tier["pinned_bytes"]), number=True),
    Column("written", lambda node: human_count(node.tier["written"]), number=True),
    Column("read", lambda node: human_count(node.tier["read"]), number=True),
    Column("pending", lambda node: human_count(node.tier["unwritten_chunks"]), number=True),
    Column("writes/day", lambda node: f"{_writes_a_day(node):.2g}x", number=True),
)
KEPT_COLUMNS: tuple[Column[tuple[UsageRow, str, int]], ...] = (
    Column("node", lambda kept: kept[0]["name"], name=True),
    Column("label", lambda kept: kept[1] or NOTHING, name=True),
    Column("bytes", lambda kept: human_bytes(kept[2]), number=True),
    Column("of cache", lambda kept: f"{100 * kept[2] / kept[0]['memory_bytes']:.0f}%", number=True),
)
TENANT_COLUMNS: tuple[Column[TenantRow], ...] = (
    Column("tenant", lambda tenant: tenant["name"] or tenant["tag"], name=True),
    Column("quota", lambda tenant: NOTHING if tenant["quota"] is None else f"{100 * tenant['quota']:g}%", number=True),
    Column("memory", lambda tenant: human_bytes(tenant["held_bytes"]), number=True),
    Column("disk", lambda tenant: human_bytes(tenant["disk_bytes"]), number=True),
    Column("evicted", lambda tenant: human_count(tenant["evicted_chunks"]), number=True),
    Column("tokens", lambda tenant: human_count(sum(tenant["prompt_tokens"].values())), number=True),
    Column("hit rate", lambda tenant: _hit_rate(tenant), number=True),
)
PREFIX_COLUMNS: tuple[Column[PrefixRow], ...] = (
    Column("prefix", lambda prefix: prefix["label"] or prefix["key"][:KEY_DIGITS], name=True),
    Column("model", lambda prefix: prefix["served_as"] or prefix["model"], name=True),
    Column("chunks", lambda prefix: human_count(prefix["chunks"]), number=True),
    Column("gets", lambda prefix: human_count(prefix["gets"]), number=True),
    Column("saved", lambda prefix: human_age(prefix["saved_prefill_s"]), number=True),
)


def view_table(
    by: By, document: TopResponse, before: Mapping[str, UsageRow] | None = None, seconds: float = 0.0
) -> tuple[tuple[Column[Any], ...], Sequence[Any]]:
    """The columns and rows of the view `by`.

    `before` holds each node's counters from `seconds` ago. If it is given, traffic is shown as a rate, not as a total.
    """
    if by is By.MODEL:
        return MODEL_COLUMNS, document["models"]
    if by is By.SAVED:
        return PREFIX_COLUMNS, document["prefixes"]
    if by is By.TENANT:
        return TENANT_COLUMNS, document["tenants"]
    if by is By.SOURCE:
        nodes = [node for node in document["nodes"] if node.get("requests")]
        if len(nodes) > 1:
            nodes.append(_total(nodes))
        return SOURCE_COLUMNS, nodes
    if by is By.DISK:
        return DISK_COLUMNS, [
            _NodeDisks(node["name"], tier) for node in document["nodes"] if (tier := node.get("disk"))
        ]
    if by is By.KEPT:
        return KEPT_COLUMNS, [
            (node, label, kept)
            for node in document["nodes"]
            for label, kept in sorted(node.get("kept_for", {}).items(), key=lambda item: -item[1])
        ]
    return NODE_COLUMNS, _node_rows(document["nodes"], before, seconds)


def _node_rows(nodes: Sequence[UsageRow], before: Mapping[str, UsageRow] | None, seconds: float) -> list[list[str]]:
    """A row for each node, those that do not respond first, and one with their total if there are several."""
    rows = [_node_row(node, before, seconds) for node in sorted(nodes, key=lambda node: node["answers"])]
    responding = [node for node in nodes if node["answers"]]
    if len(rows) < 2 or not responding:
        return rows

    total = _total(responding)
    if before:
        # A node that did not respond to the previous poll is its own baseline, so it adds 0 to the total rate.
        responded = {name: node for name, node in before.items() if node["answers"]}
        before = {total["name"]: _total([responded.get(node["name"], node) for node in responding])}
    return [*rows, _node_row(total, before, seconds)]


def _total(nodes: Sequence[UsageRow]) -> UsageRow:
    """The sums of the counters of `nodes`, all of which have responded."""
    total: UsageRow = {
        "name": "total",
        "answers": True,
        "cache_node": False,
        "requests": sum(node.get("requests", 0) for node in nodes),
        "saved_prefill_s": sum(node["saved_prefill_s"] for node in nodes),
        "missed_chunks": sum((Counter(node["missed_chunks"]) for node in nodes), Counter()),
        "prompt_tokens": sum((Counter(node.get("prompt_tokens")) for node in nodes), Counter()),
    }
    for name in SUMMED:
        total[name] = sum(node[name] for node in nodes)
    return total


def _node_row(node: UsageRow, before: Mapping[str, UsageRow] | None, seconds: float) -> list[str]:
    if not node["answers"]:
        return [node["name"], NOTHING, NOTHING, "not responding", *[NOTHING] * 4]

    missed = sorted(node["missed_chunks"].items(), key=lambda item: -item[1])
    misses = ", ".join(f"{reason}:{human_count(chunks)}" for reason, chunks in missed if chunks)

    def moved(name: Literal["bytes_in", "bytes_out"]) -> str:
        if before is None:
            return human_bytes(node[name])
        earlier = before[node["name"]].get(name) if node["name"] in before else None
        if earlier is None:
            return NOTHING
        return f"{human_bytes(max(0, round((node[name] - earlier) / seconds)))}/s"

    is_cache_node = node["cache_node"]
    return [
        f"{node['name']} (cache)" if is_cache_node else node["name"],
        _hit_rate(node),
        human_count(node["local_chunks"] + node["fetched_chunks"]),
        NOTHING if is_cache_node else misses or "0",
        moved("bytes_in"),
        moved("bytes_out"),
        _share(node["held_bytes"], node["memory_bytes"]),
        human_age(node["saved_prefill_s"]),
    ]


def _disk_states(node: _NodeDisks) -> str:
    return ", ".join(sorted({"ok" if disk["state"] == "used" else disk["state"] for disk in node.tier["disks"]}))


def _writes_a_day(node: _NodeDisks) -> float:
    return max(float(disk["writes_a_day"]) for disk in node.tier["disks"])


def _hit_rate(node: UsageRow | TenantRow | ModelUsageRow) -> str:
    tokens = node.get("prompt_tokens") or {}
    total = sum(tokens.values())
    if not total:
        return NOTHING
    return f"{100 * (1 - tokens.get('computed', 0) / total):.1f}%"


def _share(used_bytes: int, size_bytes: int) -> str:
    return f"{100 * used_bytes / size_bytes:.0f}% of {human_bytes(size_bytes)}"
