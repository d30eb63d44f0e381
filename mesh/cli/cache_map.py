"""``kvmesh map``: what the cluster has cached, and where."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Annotated

import typer

from kvmesh.cli.isolation import warn_if_isolated
from kvmesh.cli.options import ClusterFlags
from kvmesh.cli.output import (
    NOTHING,
    Column,
    Document,
    counted,
    human_bytes,
    human_count,
    print_json,
    print_line,
    print_table,
)

ROWS_SHOWN = 6
"""In each table of the overview, so that it fits one screen."""
NAMESPACE_DIGITS = 12
"""The digits of a namespace's id in a table. The JSON document has all 32."""


class By(enum.StrEnum):
    """The views of *map*."""

    MODEL = "model"
    NODE = "node"
    TENANT = "tenant"
    NAMESPACE = "namespace"


def map_(
    *,
    by: Annotated[
        By | None,
        typer.Option(help="Show one view with all its rows.", show_default="the largest rows of the first three"),
    ] = None,
    cluster: ClusterFlags,
) -> int:
    """Show which models are cached, how much, and on which nodes.

    "tokens" and "distinct" count a chunk once, however many nodes hold it; "copies" is how many do on average. "memory"
    and "disk" count every copy. Shards, layer kinds, tails and salts are part of their model's row.
    """
    from kvmesh.keys.descriptions import tag_of

    with cluster.open() as client:
        document = client.map()
        is_isolated = warn_if_isolated(client)
        served = client.cluster_models() if document.get("models") and not cluster.as_json else []
    if cluster.as_json:
        print_json(document)
        return 0
    state = "complete" if document["complete"] else "not complete yet"
    if is_isolated:
        state = "not the whole cluster's"
    if missing := document.get("missing"):  # an agent of an earlier release has neither this field nor "models"
        state = f"full and lacks about {missing:,} more: query a controller, or raise --map-entries"
    nodes = counted(len(document["nodes"]), "node")
    print_line(f"{counted(document['entries'], 'chunk')} on {nodes}; the index is {state}")
    if by is By.NAMESPACE or not document.get("models"):
        _print_namespaces(document)
    else:
        _print_models(document, by, {tag_of(model.space.tenant): model.space.tenant for model in served})
    return 0


def _print_models(document: Document, by: By | None, tenant_names: Mapping[str, str]) -> None:
    from kvmesh.keys.descriptions import tag_of

    names = [model["served_as"] or model["model"] or "unknown" for model in document["models"]]
    models = [
        {**model, "name": name if names.count(name) == 1 else f"{name} #{tag_of(model['revision'])[:4]}"}
        for name, model in zip(names, document["models"], strict=True)
    ]
    name, nodes = (
        Column("model", lambda row: row["name"], name=True),
        Column("nodes", lambda row: str(row["nodes"]), number=True),
    )
    tenant = Column("tenant", lambda row: tenant_names.get(row["tenant"], row["tenant"]) or "none", name=True)
    columns = {
        By.MODEL: (name, *CACHED_COLUMNS, nodes),
        By.NODE: (Column("node", lambda row: row["node"], name=True), name, *CACHED_COLUMNS[:2], *CACHED_COLUMNS[3:]),
        By.TENANT: (tenant, name, *CACHED_COLUMNS),
    }
    has_tenants = any(row["tenant"] for model in models for row in model["by_tenant"])
    for view in [by] if by else [By.MODEL, By.NODE, *[By.TENANT] * has_tenants]:
        rows, total = models, document["models_total"]
        if view is not By.MODEL:
            rows = [{**row, "name": model["name"]} for model in models for row in model[f"by_{view}"]]
            total = sum(model[f"{view}s"] for model in models)
        rows = sorted(rows, key=lambda row: -row["bytes"])[: None if by else ROWS_SHOWN - 2 * has_tenants]
        print_line("")
        print_table(columns[view], rows)
        if total > len(rows):
            print_line(f"and {total - len(rows):,} more" + ("" if by else f": kvmesh map --by {view}"))
    if document["sampled"] and by is not By.NODE:
        print_line("tokens, distinct and copies are estimated from a sample of the index")


CACHED_COLUMNS = (
    Column("tokens", lambda row: human_count(row["tokens"]), number=True),
    Column("distinct", lambda row: human_bytes(row["distinct_bytes"]), number=True),
    Column("copies", lambda row: f"{row['bytes'] / max(row['distinct_bytes'], 1):.1f}", number=True),
    Column("memory", lambda row: human_bytes(row["memory_bytes"]), number=True),
    Column("disk", lambda row: human_bytes(row["disk_bytes"] or None), number=True),
)


def _print_namespaces(document: Document) -> None:
    nodes, spaces = document["nodes"], document["namespaces"]
    if spaces:
        print_line("")
        print_table(SPACE_COLUMNS, spaces)
    if (rest := document.get("unlisted")) and rest["namespaces"]:
        print_line(f"and {counted(rest['namespaces'], 'smaller namespace')} with {human_bytes(rest['bytes'])}")
    if nodes:
        tiers = sorted({tier for node in nodes for tier in node["tiers"]})
        name = Column("node", lambda node: node["name"], name=True)
        print_line("")
        print_table((name, *SIZE_COLUMNS, *map(_tier_column, tiers)), nodes)
    if labels := document.get("labels"):
        print_line("")
        print_table(LABEL_COLUMNS, labels)


SIZE_COLUMNS = (
    Column("chunks", lambda one: human_count(one["chunks"]), number=True),
    Column("bytes", lambda one: human_bytes(one["bytes"]), number=True),
)
SPACE_COLUMNS = (
    Column("namespace", lambda space: space["id"][:NAMESPACE_DIGITS]),
    Column("model", lambda space: space.get("model") or NOTHING, name=True),
    Column("dtype", lambda space: str(space.get("dtype") or NOTHING), wide=True),
    Column("layout", lambda space: str(space.get("layout") or NOTHING), wide=True),
    Column("shard", lambda space: "/".join(map(str, space.get("shard") or ())) or NOTHING, wide=True),
    *SIZE_COLUMNS,
)


LABEL_COLUMNS = (
    Column("label", lambda one: one["label"], name=True),
    Column("chunks", lambda one: human_count(one["chunks"]), number=True),
    Column("in local memory", lambda one: human_count(one["held"]), number=True),
)


def _tier_column(tier: str) -> Column:
    """The size of the chunks in a tier, or their count if the document has only that."""

    def cell(node: Document) -> str:
        held = node["tiers"].get(tier)
        return human_bytes(held["bytes"]) if isinstance(held, Mapping) else human_count(held)

    return Column(tier, cell, number=True)
