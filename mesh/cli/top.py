"""``kvmesh top``: hit rates, traffic and saved prefill time, by node, prefix or tenant."""

from __future__ import annotations

import enum
import functools
import textwrap
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.cli.disk_advice import idle_disk_advice
from kvmesh.cli.files import STDIN, read_text
from kvmesh.cli.isolation import warn_if_isolated
from kvmesh.cli.live import follow
from kvmesh.cli.options import ClusterFlags
from kvmesh.cli.output import (
    NOTHING,
    Column,
    Document,
    console,
    counted,
    human_age,
    human_bytes,
    human_count,
    print_json,
    print_line,
    print_note,
    print_table,
    printable,
    table,
)
from kvmesh.protocol.reasons import SOURCES

if TYPE_CHECKING:
    from rich.console import RenderableType

KEY_DIGITS = 12
"""How many hex digits of a prefix's chunk key a table shows. The JSON document has all 64."""
SUMMED = (
    "requests", "local_chunks", "fetched_chunks", "bytes_in", "bytes_out", "held_bytes", "memory_bytes",
    "saved_prefill_s",
)  # fmt: skip


class By(enum.StrEnum):
    """The views that ``kvmesh top --by`` accepts."""

    NODE = "node"
    SOURCE = "source"
    SAVED = "saved"
    DISK = "disk"
    KEPT = "kept"
    TENANT = "tenant"


def top(
    *,
    by: Annotated[
        By,
        typer.Option(
            help="The view: node (totals), source (prompt tokens by source), saved (prefixes by saved prefill "
            "time), disk (offloading), kept (retention by label), or tenant (usage and quotas)."
        ),
    ] = By.NODE,
    tenant: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Show this tenant or salt, with its tag. '-' reads it from stdin."),
    ] = None,
    once: Annotated[bool, typer.Option("--once", help="Print the table once and exit.")] = False,
    cluster: ClusterFlags,
) -> int:
    """Show live hit rates, traffic and saved prefill time.

    "hit rate" is the fraction of prompt tokens that came from the engine's own prefix cache, host memory, disk or a
    peer. "loaded" and "misses" count chunks. "in" and "out" are bytes transferred between nodes, per second in the live
    view. "saved" is the prefill time that loads saved. With --by disk, "pending" counts chunks not yet written, and
    "writes/day" is full drive writes per day (DWPD).

    With a router, an extra line shows the fraction of prompts that were routed by load only (blind), routed by chunk
    keys that differ from those that the engine computed (mispredicted), or for which the engine reported no keys
    (unreported).
    """
    from kvmesh.keys.descriptions import tag_of

    if tenant == "-":
        tenant = read_text(STDIN, "--tenant").rstrip("\r\n")
    tag = tag_of(tenant or "")
    if tag:
        by = By.TENANT
        print_note(f"its tag is {tag}")

    def read(*, warns: bool = False) -> Document:
        with cluster.open() as client:
            document = client.top()
            if warns:
                warn_if_isolated(client)
        if tag:
            return document | {"tenants": [row for row in document.get("tenants", ()) if row["tag"] == tag]}
        return document

    if not cluster.as_json and not once and console().is_terminal:
        return _follow(by, read)
    return _print_once(by, read(warns=True), is_one_tenant=bool(tag), as_json=cluster.as_json)


def _print_once(by: By, document: Document, *, is_one_tenant: bool, as_json: bool) -> int:
    columns, rows = _table(by, document)
    if as_json:
        print_json(document)
    elif rows:
        print_table(columns, rows)
        for line in _notes(by, document):
            print_line(line)
    elif not document["nodes"]:
        print_note("no agents found")
    elif is_one_tenant:
        print_note("that tenant is not among the largest ones, which are all that agents report")
    else:
        print_note(NO_ROWS[by])
    return 0 if rows else 1


def _follow(by: By, read: Callable[[], Document]) -> int:
    from rich.console import Group
    from rich.text import Text

    before: dict[str, Document] = {}
    read_at = time.monotonic()

    def draw(columns_wide: int) -> RenderableType:
        nonlocal before, read_at
        document = read()
        now = time.monotonic()
        columns, rows = _table(by, document, before, now - read_at)
        if by in (By.NODE, By.SOURCE) and len(rows) > 1:
            rows = [rows[-1], *rows[:-1]]  # the total comes first: the screen may be too short for all rows

        before = {node["name"]: node for node in document["nodes"]}
        read_at = now

        lines = [Text(line) for line in _notes(by, document) if line]
        return Group(*lines, table(columns, rows, columns_wide=columns_wide))

    return follow(draw, flag="top")


def _notes(by: By, document: Document) -> list[str]:
    """The lines that accompany a table."""
    return [*_routing_lines(by, document), *_disk_lines(by, document)]


def _disk_lines(by: By, document: Document) -> list[str]:
    """A warning about the node that misses the most chunks beside an idle disk, preceded by a blank line."""
    idle = {node["name"]: node["disk"]["idle"] for node in document["nodes"] if (node.get("disk") or {}).get("idle")}
    if by not in (By.NODE, By.DISK) or not idle:
        return []

    name = max(idle, key=lambda name: idle[name]["missed_chunks"])
    others = f" (also on {counted(len(idle) - 1, 'other node')})" if len(idle) > 1 else ""
    evidence, remedy = idle_disk_advice(idle[name])
    warning = f"warning: {printable(name)}: {evidence}{others}. {remedy}"
    return ["", *textwrap.wrap(warning, 80, subsequent_indent="  ", break_on_hyphens=False)]


def _routing_lines(by: By, document: Document) -> list[str]:
    """The lines about routing quality (see the help of `top`) and the routers' warnings, preceded by a blank line."""
    routing = document.get("routing")
    if by is not By.NODE or not routing:
        return []

    shares = ", ".join(f"{routing[f'{name}_share']:.0%} {name}" for name in ("blind", "mispredicted", "unreported"))
    lines = ["", f"routing of the last {counted(routing['requests'], 'prompt')}: {shares}"]
    for warning in routing["warnings"]:
        lines += textwrap.wrap(f"warning: {printable(warning)}", 80, subsequent_indent="  ")
    return lines


NODE_COLUMNS = (
    Column("node", name=True),
    Column("hit rate", number=True),
    Column("loaded", number=True),
    Column("misses", name=True),
    Column("in", number=True, spare=True),
    Column("out", number=True, spare=True),
    Column("memory", number=True),
    Column("saved", number=True),
)
NO_ROWS = {
    By.NODE: "no agents found",
    By.SOURCE: "no engine has reported a request yet",
    By.SAVED: "no cache hits yet",
    By.DISK: "no agent has a disk: kvmesh agent --disk",
    By.KEPT: "no chunks are under retention: kvmesh pin --keep",
    By.TENANT: "no agent holds a chunk yet",
}


def _tokens(source: str, node: Document) -> str:
    return human_count(node["prompt_tokens"].get(source, 0))


SOURCE_COLUMNS = (
    Column("node", lambda node: node["name"], name=True),
    Column("requests", lambda node: human_count(node["requests"]), number=True),
    Column("hit rate", lambda node: _hit_rate(node), number=True),
    *(Column(source, functools.partial(_tokens, source), number=True) for source in SOURCES),
)
DISK_COLUMNS = (
    Column("node", lambda node: node["name"], name=True),
    Column("state", lambda node: _disk_states(node), name=True),
    Column("used", lambda node: _share(node["disk"]["chunk_bytes"], node["disk"]["size_bytes"]), number=True),
    Column("pinned", lambda node: human_bytes(node["disk"].get("pinned_bytes")), number=True),
    Column("written", lambda node: human_count(node["disk"]["written"]), number=True),
    Column("read", lambda node: human_count(node["disk"]["read"]), number=True),
    Column("pending", lambda node: human_count(node["disk"]["unwritten_chunks"]), number=True),
    Column("writes/day", lambda node: f"{_writes_a_day(node):.2g}x", number=True),
)
KEPT_COLUMNS = (
    Column("node", lambda kept: kept[0]["name"], name=True),
    Column("label", lambda kept: kept[1] or NOTHING, name=True),
    Column("bytes", lambda kept: human_bytes(kept[2]), number=True),
    Column("of cache", lambda kept: f"{100 * kept[2] / kept[0]['memory_bytes']:.0f}%", number=True),
)
TENANT_COLUMNS = (
    Column("tenant", lambda tenant: tenant["name"] or tenant["tag"], name=True),
    Column("quota", lambda tenant: NOTHING if tenant["quota"] is None else f"{100 * tenant['quota']:g}%", number=True),
    Column("memory", lambda tenant: human_bytes(tenant["held_bytes"]), number=True),
    Column("disk", lambda tenant: human_bytes(tenant["disk_bytes"]), number=True),
    Column("evicted", lambda tenant: human_count(tenant["evicted_chunks"]), number=True),
    Column("tokens", lambda tenant: human_count(sum(tenant["prompt_tokens"].values())), number=True),
    Column("hit rate", lambda tenant: _hit_rate(tenant), number=True),
)
PREFIX_COLUMNS = (
    Column("prefix", lambda prefix: prefix.get("label") or prefix["key"][:KEY_DIGITS], name=True),
    Column("model", lambda prefix: prefix["model"], name=True),
    Column("chunks", lambda prefix: human_count(prefix["chunks"]), number=True),
    Column("gets", lambda prefix: human_count(prefix["gets"]), number=True),
    Column("saved", lambda prefix: human_age(prefix["saved_prefill_s"]), number=True),
)


def _table(
    by: By, document: Document, before: Mapping[str, Document] | None = None, seconds: float = 0.0
) -> tuple[tuple[Column, ...], Sequence[Any]]:
    """The columns and rows of the view `by`.

    `before` holds each node's counters from `seconds` ago. If it is given, traffic is shown as a rate, not as a total.
    """
    if by is By.SAVED:
        return PREFIX_COLUMNS, document["prefixes"]
    if by is By.TENANT:
        return TENANT_COLUMNS, document.get("tenants", [])
    if by is By.SOURCE:
        nodes = [node for node in document["nodes"] if node.get("requests")]
        if len(nodes) > 1:
            nodes.append(_total(nodes))
        return SOURCE_COLUMNS, nodes
    if by is By.DISK:
        return DISK_COLUMNS, [node for node in document["nodes"] if node.get("disk")]
    if by is By.KEPT:
        return KEPT_COLUMNS, [
            (node, label, kept)
            for node in document["nodes"]
            for label, kept in sorted(node.get("kept_for", {}).items(), key=lambda item: -item[1])
        ]
    return NODE_COLUMNS, _node_rows(document["nodes"], before, seconds)


def _node_rows(nodes: Sequence[Document], before: Mapping[str, Document] | None, seconds: float) -> list[list[str]]:
    """A row for each node, and one with their total if there are several."""
    rows = [_node_row(node, before, seconds) for node in nodes]
    responding = [node for node in nodes if node["answers"]]
    if len(rows) < 2 or not responding:
        return rows

    total = _total(responding)
    if before:
        # A node that did not respond to the previous poll is its own baseline, so it adds 0 to the total rate.
        responded = {name: node for name, node in before.items() if node.get("answers")}
        before = {total["name"]: _total([responded.get(node["name"], node) for node in responding])}
    return [*rows, _node_row(total, before, seconds)]


def _total(nodes: Sequence[Document]) -> Document:
    """The sums of the counters of `nodes`, all of which have responded."""
    total: dict[str, Any] = {name: sum(node.get(name, 0) for node in nodes) for name in SUMMED}
    for name in ("missed_chunks", "prompt_tokens"):
        total[name] = sum((Counter(node.get(name) or {}) for node in nodes), Counter())
    return total | {"name": "total", "answers": True}


def _node_row(node: Document, before: Mapping[str, Document] | None, seconds: float) -> list[str]:
    if not node["answers"]:
        return [node["name"], NOTHING, NOTHING, "not responding", *[NOTHING] * 4]

    missed = sorted(node["missed_chunks"].items(), key=lambda item: -item[1])
    misses = ", ".join(f"{reason}:{human_count(chunks)}" for reason, chunks in missed if chunks)

    def moved(name: str) -> str:
        if before is None:
            return human_bytes(node[name])
        earlier = before.get(node["name"], {}).get(name)
        if earlier is None:
            return NOTHING
        return f"{human_bytes(max(0, round((node[name] - earlier) / seconds)))}/s"

    is_cache_node = node.get("cache_node")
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


def _disk_states(node: Document) -> str:
    return ", ".join(sorted({"ok" if disk["state"] == "used" else disk["state"] for disk in node["disk"]["disks"]}))


def _writes_a_day(node: Document) -> float:
    return max(float(disk["writes_a_day"]) for disk in node["disk"]["disks"])


def _hit_rate(node: Document) -> str:
    tokens = node.get("prompt_tokens") or {}
    total = sum(tokens.values())
    if not total:
        return NOTHING
    return f"{100 * (1 - tokens.get('computed', 0) / total):.1f}%"


def _share(used_bytes: int, size_bytes: int) -> str:
    return f"{100 * used_bytes / size_bytes:.0f}% of {human_bytes(size_bytes)}"
