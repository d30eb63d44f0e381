"""The prefixes of ``kvmesh map``: those that save the most prefill time, and which nodes hold them in which tier.

Agents know a prefix by the last chunk of each of its quarters (`PrefixRow.marks`), so a node's share is shown in four
letters. The nodes are columns, as in the web UI, if they fit. Otherwise each row lists its holders.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from kvmesh.cli.output import Column, console, human_age, human_count, print_table, print_wrapped
from kvmesh.cli.short_names import ELLIPSIS, without_qualifiers, without_shared_starts
from kvmesh.cli.table_layout import GAP
from kvmesh.protocol.responses.top import PrefixRow
from kvmesh.wording import natural_order

if TYPE_CHECKING:
    from kvmesh.client.cluster import ClusterClient

KEY_DIGITS: Final = 8
MATRIX_NODES_MAX: Final = 16
"""Most prefixes are on a few nodes, so a wider matrix is mostly empty."""
LETTERS: Final = {"ram": "M", "disk": "D", "gpu": "G", None: "."}
EMPTY: Final = "."
LEGEND: Final = "each letter is a quarter of a prefix: M in memory, D on disk"


class MappedPrefix(PrefixRow):
    """A prefix, with the fastest tier of each quarter on each node that has any; None where it lacks one."""

    holders: dict[str, list[str | None]]


def read_prefixes(client: ClusterClient, count: int | None) -> list[MappedPrefix]:
    """Up to `count` prefixes that are still cached, the one that has saved most first."""
    mapped: list[MappedPrefix] = []
    for prefix in client.top()["prefixes"]:
        if len(mapped) == count:
            break

        marks = prefix["marks"]
        holders: dict[str, list[str | None]] = {}
        for quarter, mark in enumerate(marks):
            for holder in client.locate([bytes.fromhex(mark)])["holders"]:
                holders.setdefault(holder["node"], [None] * len(marks))[quarter] = holder["tier"]

        if holders:
            mapped.append({**prefix, "holders": holders})
    return mapped


def print_prefixes(prefixes: Sequence[MappedPrefix], nodes: Sequence[str]) -> None:
    """Print the prefixes on `nodes`, and the legend."""
    nodes = sorted({*nodes, *(node for prefix in prefixes for node in prefix["holders"])}, key=natural_order)
    has_models = len({prefix["model"] for prefix in prefixes}) > 1
    facts: list[Column[MappedPrefix]] = [
        Column("prefix", _name, name=True),
        Column("model", lambda prefix: _model(prefix) if has_models else "", name=True, spare=True),
        Column("hits", lambda prefix: human_count(prefix["gets"]), number=True),
        Column("chunks", lambda prefix: human_count(prefix["chunks"]), number=True, spare=True),
        Column("saved", lambda prefix: human_age(prefix["saved_prefill_s"]), number=True, spare=True),
    ]

    titles = _titles(nodes, prefixes)
    if titles is None:
        holders = Column[MappedPrefix]("held by", partial(_holders, len(nodes)), listing=True)
        print_table([*facts, holders], prefixes)
    else:
        print_table([*facts, *(Column(titles[node], partial(_cell, node)) for node in nodes)], prefixes)

    has_gpus = any("gpu" in tiers for prefix in prefixes for tiers in prefix["holders"].values())
    print_wrapped(f"{LEGEND}, G only on a GPU" if has_gpus else LEGEND)


def _titles(nodes: Sequence[str], prefixes: Sequence[MappedPrefix]) -> Mapping[str, str] | None:
    """The longest titles of the nodes' columns that fit beside a prefix's name and hits; None if none do."""
    if len(nodes) > MATRIX_NODES_MAX:
        return None

    hits_cells = max(len("hits"), *(len(human_count(prefix["gets"])) for prefix in prefixes))
    name_cells = min(max(len(_name(prefix)) for prefix in prefixes), 2 * KEY_DIGITS)
    free_cells = console().width - name_cells - GAP - hits_cells

    unqualified = without_qualifiers(nodes)
    shortest = without_shared_starts(unqualified.values())
    choices = (
        {node: node for node in nodes},
        unqualified,
        {node: shortest[unqualified[node]].lstrip(ELLIPSIS) for node in nodes},
    )

    def cells(titles: Mapping[str, str]) -> int:
        return sum(GAP + max(len(title), len(prefixes[0]["marks"])) for title in titles.values())

    # A shorter title is better than a lost column of figures, if there is one.
    comfortable = (titles for titles in choices if cells(titles) + len("  chunks  saved") <= free_cells)
    return next(comfortable, choices[-1] if cells(choices[-1]) <= free_cells else None)


def _name(prefix: MappedPrefix) -> str:
    return prefix["label"] or prefix["key"][:KEY_DIGITS]


def _model(prefix: MappedPrefix) -> str:
    return prefix["served_as"] or prefix["model"]


def _cell(node: str, prefix: MappedPrefix) -> str:
    tiers = prefix["holders"].get(node)
    return EMPTY if tiers is None else "".join(LETTERS.get(tier, "?") for tier in tiers)


def _holders(nodes: int, prefix: MappedPrefix) -> str:
    """The holders, grouped by what they hold: ``MMMM on n1, n7, MM.. on n3``. Those with the most come first."""
    by_letters = defaultdict(list)
    for node in sorted(prefix["holders"], key=natural_order):
        by_letters[_cell(node, prefix)].append(node)

    groups = []
    for letters in sorted(by_letters, key=lambda letters: (letters.count(LETTERS[None]), letters.count("D"))):
        names = by_letters[letters]
        if len(names) == nodes:
            groups.append(f"{letters} on all {nodes}")
        elif len(names) > 2:
            groups.append(f"{letters} on {len(names)}: {', '.join(names)}")
        else:
            groups.append(f"{letters} on {', '.join(names)}")
    return ", ".join(groups)
