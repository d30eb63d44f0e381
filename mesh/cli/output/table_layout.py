"""Fits a table into a terminal's width, with one line for each row.

These steps are taken in order, each only as far as the table needs it:

1. Names lose what they share (`short_names`).
2. The `Column.wide` columns are left out.
3. The `Column.spare` columns are left out, and lists lose their end.
4. Names lose their middle, as long as they stay different.
5. The columns that still do not fit continue in a second table.

Only prose wraps. rich measures, cuts and draws the cells, but does not choose the widths: it shrinks the widest columns
whatever their minimum, so names would become equal, or the table too wide. Pure functions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from kvmesh.cli.output.short_names import cut_end, cut_middle, without_qualifiers, without_shared_starts

GAP: Final = 2
"""Spaces between two columns of a table."""
NOTHING: Final = "-"
"""The text of a cell without a value."""
NAME_CELLS_MIN: Final = 12
"""The width, in terminal cells, below which a name or a list is not cut."""
NAME_CELLS_WANTED: Final = 48
LIST_CELLS_WANTED: Final = 24
"""Names and lists get up to this much before a spare column is shown."""


@dataclass(frozen=True)
class Column[RowT]:
    """One column of a table. Annotate it with the type of its rows to have `cell` type-checked."""

    title: str
    cell: Callable[[RowT], str] | None = None
    """Returns this column's cell text for a row. If None, each row is a list of strings, indexed by column."""
    number: bool = False
    """Whether the column is numeric, and therefore right-aligned."""
    name: bool = False
    """Whether the column holds names, which may be shortened."""
    listing: bool = False
    """Whether the column holds lists with the most important item first. They may lose their end."""
    repeats_cut: bool = False
    """Whether the first texts that lost their end are repeated in full below the table."""
    prose: bool = False
    """Whether the column holds sentences that must be read whole. They wrap."""
    wide: bool = False
    """Whether the column is shown only if all others fit without a cut."""
    spare: bool = False
    """Whether the column may be left out. The last ones go first."""


class FittedColumn(NamedTuple):
    """A column as it is printed."""

    column: Column[Any]
    width: int
    texts: Sequence[str]
    cut: Sequence[str] = ()
    """The whole texts of the cells that were cut."""


class _Sized:
    """A column with its texts, and the widths that it can have."""

    def __init__(self, column: Column[Any], texts: Sequence[str]) -> None:
        self.column = column
        self.versions = [texts]
        """The texts: whole, and with ever shorter names."""
        if column.name or column.listing:
            for shorten in (without_qualifiers, without_shared_starts):
                shorter = shorten(set(self.versions[-1]))
                self.versions.append([shorter[text] for text in self.versions[-1]])

        self.uncut = self.width_of(self.versions[-1])
        self.wanted = self.least = self.uncut
        if column.name:
            self.least = self._distinct_width()
            self.wanted = max(min(self.uncut, NAME_CELLS_WANTED), self.least)
        elif column.listing or column.prose:
            self.least = min(self.uncut, max(NAME_CELLS_MIN, len(column.title)))
            self.wanted = min(self.uncut, LIST_CELLS_WANTED)

    def width_of(self, texts: Iterable[str]) -> int:
        from rich.cells import cell_len

        return max(map(cell_len, {self.column.title, *texts}))

    def fitted(self, width: int) -> FittedColumn:
        """The column with the longest texts that fit."""
        texts = next((texts for texts in self.versions if self.width_of(texts) <= width), None)
        if texts is not None:
            return FittedColumn(self.column, self.width_of(texts), texts)
        if self.column.prose:
            return FittedColumn(self.column, width, self.versions[0])

        cut = cut_middle if self.column.name else cut_end
        shortest = self.versions[-1]
        texts = [cut(text, width) for text in shortest]
        cut_texts = [
            whole for whole, short, text in zip(self.versions[0], shortest, texts, strict=True) if text != short
        ]
        return FittedColumn(self.column, width, texts, cut_texts)

    def _distinct_width(self) -> int:
        names = set(self.versions[-1])
        widths = range(max(NAME_CELLS_MIN, len(self.column.title)), self.uncut)
        distinct = (width for width in widths if len({cut_middle(name, width) for name in names}) == len(names))
        return next(distinct, self.uncut)


def lay_out(columns: Sequence[Column[Any]], rows: Sequence[Sequence[str]], cells: int) -> list[list[FittedColumn]]:
    """The tables to print on a terminal that is `cells` wide. There is one, unless the terminal is very narrow."""
    measured = [_Sized(column, [row[index] for row in rows]) for index, column in enumerate(columns)]
    # A column without any value would only take room from the others.
    filled = [sized for sized in measured if not rows or set(sized.versions[0]) - {"", NOTHING}]
    return [_fitted(section, cells) for section in _sections(_shown(filled, cells), cells)]


def _shown(columns: Sequence[_Sized], cells: int) -> list[_Sized]:
    shown = {sized for sized in columns if not sized.column.wide and not sized.column.spare}
    for sized in columns:
        if sized.column.spare and _total(other.wanted for other in (*shown, sized)) <= cells:
            shown.add(sized)

    has_all_spare = all(sized in shown for sized in columns if sized.column.spare)
    for sized in columns:
        if sized.column.wide and has_all_spare and _total(other.uncut for other in (*shown, sized)) <= cells:
            shown.add(sized)
    return [sized for sized in columns if sized in shown]


def _sections(columns: Sequence[_Sized], cells: int) -> list[list[_Sized]]:
    """Split the columns into tables that fit. Each begins with the first column, which identifies the rows."""
    sections = [list(columns[:2])]
    for sized in columns[2:]:
        if _total(other.least for other in (*sections[-1], sized)) > cells:
            sections.append([columns[0]])
        sections[-1].append(sized)
    return sections


def _fitted(columns: Sequence[_Sized], cells: int) -> list[FittedColumn]:
    """Cut the widest columns until all fit, and give what is left over to longer versions of the names."""
    widths = {sized: sized.uncut for sized in columns}
    while _total(widths.values()) > cells:
        shrinkable = [sized for sized in columns if widths[sized] > sized.least]
        if not shrinkable:
            break
        widest = max(shrinkable, key=lambda sized: (widths[sized] > sized.wanted, not sized.column.name, widths[sized]))
        widths[widest] -= 1

    fitted = []
    for sized in columns:
        fitted.append(sized.fitted(widths[sized] + max(cells - _total(widths.values()), 0)))
        widths[sized] = fitted[-1].width
    return fitted


def _total(widths: Iterable[int]) -> int:
    return sum(width + GAP for width in widths) - GAP
