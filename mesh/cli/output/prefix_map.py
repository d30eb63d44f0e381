"""The prefixes of ``kvmesh map``: those that save the most prefill time, and which nodes hold them in which tier.

A node's share is shown in four letters. The nodes are columns, as in the web UI, if they fit. Otherwise each row lists
its holders.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from kvmesh.base.wording import natural_order
from kvmesh.cli.output.printing import PIPE_COLUMNS, Column, console, human_age, human_count, print_table, print_wrapped
from kvmesh.cli.output.short_names import ELLIPSIS, cut_distinctly, without_qualifiers, without_shared_starts
from kvmesh.cli.output.table_layout import GAP
from kvmesh.protocol.responses.cache_map import MappedPrefix
from kvmesh.protocol.responses.locate import PrefixHolder

KEY_DIGITS: Final = 8
MATRIX_NODES_MAX: Final = 16
"""Most prefixes are on a few nodes, so a wider matrix is mostly empty."""
QUARTERS: Final = 4
EMPTY: Final = "."
NAME_CELLS_MAX: Final = 16
"""A longer name of a node is cut to the part that tells it from the others."""


def print_prefixes(prefixes: Sequence[MappedPrefix], nodes: Sequence[str]) -> None:
    """Print the prefixes on `nodes`, and the legend."""
    holders = [holder for prefix in prefixes for holder in prefix["holders"]]
    nodes = sorted({*nodes, *(holder["node"] for holder in holders)}, key=natural_order)
    has_models = len(set(map(_model, prefixes))) > 1
    facts: list[Column[MappedPrefix]] = [
        Column("prefix", _name, name=True),
        Column("model", lambda prefix: _model(prefix) if has_models else "", name=True, spare=True),
        Column("hits", lambda prefix: human_count(prefix["gets"]), number=True),
        Column("chunks", lambda prefix: human_count(prefix["chunks"]), number=True, spare=True),
        Column("saved", lambda prefix: human_age(prefix["saved_prefill_s"]), number=True, spare=True),
    ]

    titles = _titles(nodes, prefixes)
    if titles is None:
        names = _short_names(nodes) if console().width < PIPE_COLUMNS else {node: node for node in nodes}
        print_table([*facts, Column("held by", partial(_holders, names), listing=True)], prefixes)
    else:
        print_table([*facts, *(Column(titles[node], partial(_cell, node)) for node in nodes)], prefixes)

    letters = "".join(_letters(holder, prefix["chunks"]) for prefix in prefixes for holder in prefix["holders"])
    print_wrapped(_legend(letters))


def _legend(letters: str) -> str:
    legend = "each letter is a quarter of a prefix: M in memory, D on disk"
    if "G" in letters.upper():
        legend += ", G only on a GPU"
    if letters != letters.upper():
        legend += "; lower case: in part"
    return legend


def _titles(nodes: Sequence[str], prefixes: Sequence[MappedPrefix]) -> Mapping[str, str] | None:
    """The longest titles of the nodes' columns that fit beside a prefix's name and hits; None if none do."""
    if len(nodes) > MATRIX_NODES_MAX:
        return None

    hits_cells = max(len("hits"), *(len(human_count(prefix["gets"])) for prefix in prefixes))
    name_cells = min(max(len(_name(prefix)) for prefix in prefixes), 2 * KEY_DIGITS)
    free_cells = console().width - name_cells - GAP - hits_cells

    choices = [{node: node for node in nodes}, without_qualifiers(nodes)]
    bare = {node: name.lstrip(ELLIPSIS) for node, name in _short_names(nodes).items()}
    if len(set(bare.values())) == len(nodes):
        choices.append(bare)

    def cells(titles: Mapping[str, str]) -> int:
        return sum(GAP + max(len(title), QUARTERS) for title in titles.values())

    # A shorter title is better than a lost column of figures, if there is one.
    comfortable = (titles for titles in choices if cells(titles) + len("  chunks  saved") <= free_cells)
    return next(comfortable, choices[-1] if cells(choices[-1]) <= free_cells else None)


def _short_names(nodes: Sequence[str]) -> dict[str, str]:
    unqualified = without_qualifiers(nodes)
    shorter = without_shared_starts(unqualified.values())
    shortest = cut_distinctly(set(shorter.values()), NAME_CELLS_MAX)
    return {node: shortest[shorter[unqualified[node]]] for node in nodes}


def _name(prefix: MappedPrefix) -> str:
    return prefix["label"] or prefix["key"][:KEY_DIGITS]


def _model(prefix: MappedPrefix) -> str:
    return prefix["served_as"] or prefix["model"]


def _cell(node: str, prefix: MappedPrefix) -> str:
    holder = next((holder for holder in prefix["holders"] if holder["node"] == node), None)
    return EMPTY if holder is None else _letters(holder, prefix["chunks"])


def _letters(holder: PrefixHolder, chunks: int) -> str:
    """A letter for each quarter of a prefix of `chunks`, in lower case if the node holds only a part of it."""
    letters = []
    for quarter in range(QUARTERS):
        start = chunks * quarter / QUARTERS
        end = chunks * (quarter + 1) / QUARTERS
        if holder["run_chunks"] <= start:
            letters.append(EMPTY)
        elif holder["run_chunks"] < end:
            letters.append(_tier_letter(holder, holder["run_chunks"]).lower())
        else:
            letters.append(_tier_letter(holder, end))
    return "".join(letters)


def _tier_letter(holder: PrefixHolder, chunks: float) -> str:
    """The letter of the tier that so many of the node's chunks need."""
    if chunks > holder.get("shared_chunks", holder["run_chunks"]):
        return "G"
    if holder["tier"] == "disk" and chunks > holder.get("fast_chunks", 0):
        return "D"
    return "M"


def _holders(names: Mapping[str, str], prefix: MappedPrefix) -> str:
    """The holders, grouped by what they hold: ``MMMM on n1, n7, MM.. on n3``. Those with the most come first."""
    by_letters = defaultdict(list)
    for holder in sorted(prefix["holders"], key=lambda holder: natural_order(holder["node"])):
        by_letters[_letters(holder, prefix["chunks"])].append(names[holder["node"]])

    groups = []
    for letters in sorted(by_letters, key=lambda text: (text.count(EMPTY), text != text.upper(), text.count("D"))):
        nodes = by_letters[letters]
        if len(nodes) == len(names):
            groups.append(f"{letters} on all {len(nodes)}")
        elif len(nodes) > 2:
            groups.append(f"{letters} on {len(nodes)}: {', '.join(nodes)}")
        else:
            groups.append(f"{letters} on {', '.join(nodes)}")
    return ", ".join(groups)
