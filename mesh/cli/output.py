"""Prints results: as JSON for programs, as tables with readable sizes and times for people.

A table is as wide as its content. If the terminal is narrower, less important columns are left out (`Column.wide`,
`Column.spare`), and long names wrap after a dot or a dash. No other column is ever left out: those that do not fit
continue in a second table. A pipe gets plain text, one line a row.
"""

from __future__ import annotations

import json
import os
import re
import sys
import textwrap
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, NamedTuple

import typer

from kvmesh.wording import counted as counted
from kvmesh.wording import size_text

if TYPE_CHECKING:
    from rich.console import Console, JustifyMethod, RenderableType
    from typing_extensions import TypeVar

    RowT = TypeVar("RowT", default=Any)  # `typing` has defaults from Python 3.13 on
else:
    from typing import TypeVar

    RowT = TypeVar("RowT")

ERROR = 2
"""The exit code of an error."""
GAP = 2
"""Spaces between two columns of a table."""
NAME_CELLS_MIN = 12
"""The minimum width, in terminal cells, to which a name column is wrapped. Narrower ones are hard to read."""
NAME_PART_CELLS_MAX = 32
"""Names wrap at separators (see `_parts`). On a narrow terminal, a part longer than this may also be split mid-word."""
NAME_LINES_MAX = 2
"""A name column stays wide enough for each name to fit in this many lines, up to `NAME_PART_CELLS_MAX`."""
PIPE_COLUMNS = 4096
"""The console width when stdout is a pipe: large enough that nothing wraps."""

Document = Mapping[str, Any]
"""A decoded JSON response about the cluster."""


def print_line(sentence: str) -> None:
    """Print a sentence of the result on stdout."""
    typer.echo("\n".join(map(printable, sentence.split("\n"))))


def print_note(sentence: str) -> None:
    """Print a sentence on stderr, where it is not part of the result."""
    typer.echo(f"kvmesh: {printable(sentence)}", err=True)


def wrapped(sentence: str) -> list[str]:
    """The lines of a sentence on the terminal, with a hanging indent. A pipe gets one line."""
    return textwrap.wrap(
        printable(sentence), console().width, subsequent_indent="  ", break_on_hyphens=False, break_long_words=False
    )


def print_json(document: Any, *, one_line: bool = False) -> None:
    """Print the result as JSON, and flush it: a reader may wait for this line."""
    is_ascii = "utf" not in (getattr(sys.stdout, "encoding", None) or "utf").lower()  # as in the POSIX locale
    indent = None if one_line else 2
    text = json.dumps(document, ensure_ascii=is_ascii, indent=indent)

    # Escape DEL and the C1 control characters: `json` does not, and terminals interpret them.
    typer.echo(re.sub("[\x7f-\x9f]", lambda match: f"\\u{ord(match[0]):04x}", text))
    sys.stdout.flush()


@dataclass(frozen=True)
class Column(Generic[RowT]):
    """One column of a table. Annotate it with the type of its rows to have `cell` type-checked."""

    title: str
    cell: Callable[[RowT], str] | None = None
    """Returns this column's cell text for a row. If None, each row is a list of strings, indexed by column."""
    number: bool = False
    """Whether the column is numeric, and therefore right-aligned."""
    name: bool = False
    """Whether the column holds names, which may wrap on a narrow terminal. Other columns never wrap."""
    wide: bool = False
    """Whether the column is only for wide terminals: it is dropped first if the unwrapped table does not fit."""
    spare: bool = False
    """Whether the column is dropped next, if the table does not fit even with names wrapped and the `wide` columns
    dropped."""


def console() -> Console:
    """A `rich` console for stdout: with colours and the terminal's width, or plain text for a pipe."""
    from rich.console import Console

    is_unlimited = not sys.stdout.isatty() and not os.environ.get("COLUMNS")
    width = PIPE_COLUMNS if is_unlimited else None
    return Console(width=width, highlight=False, emoji=False, markup=False)


def print_table(columns: Sequence[Column], rows: Sequence[Any]) -> None:
    """Print a table on stdout."""
    screen = console()
    with screen.capture() as captured:
        screen.print(table(columns, rows, columns_wide=screen.width))

    text = captured.get()
    if not screen.is_terminal:
        text = "".join(f"{line.rstrip()}\n" for line in text.splitlines())
    sys.stdout.write(text)


def table(columns: Sequence[Column], rows: Sequence[Any], *, columns_wide: int) -> RenderableType:
    """The table for a console of this width."""
    from rich.console import Group

    cells = [[_cell(column, i, row) for i, column in enumerate(columns)] for row in rows]
    sizes = [_size(column, {row[i] for row in cells}) for i, column in enumerate(columns)]
    shown = _shown(columns, cells, sizes, columns_wide)

    parts: list[RenderableType] = []
    for section in _sections(shown, sizes, columns_wide):
        parts += ["", _rendered(columns, cells, _widths(section, sizes, columns_wide))]
    return Group(*parts[1:])


def _rendered(columns: Sequence[Column], cells: Sequence[Sequence[str]], widths: Mapping[int, int]) -> RenderableType:
    """The table of the columns that `widths` names by their indexes."""
    from rich.table import Table
    from rich.text import Text

    shown = list(widths)
    built = Table(box=None, padding=(0, GAP, 0, 0), pad_edge=False, header_style="bold")
    for index in shown:
        column = columns[index]
        justify: JustifyMethod = "right" if column.number else "left"
        built.add_column(column.title, justify=justify, no_wrap=not column.name, overflow="fold")

    for row in cells:
        texts = {i: printable(row[i]) for i in shown}
        texts |= {i: _in_lines(texts[i], widths[i]) for i in shown if columns[i].name}
        built.add_row(*(Text(texts[i], style=STYLES.get(row[i], "")) for i in shown))
    return built


def _cell(column: Column, index: int, row: Any) -> str:
    return row[index] if column.cell is None else column.cell(row)


class _Size(NamedTuple):
    """The width of a column in terminal cells: unwrapped, and wrapped as far as it stays readable."""

    full: int
    least: int


def _size(column: Column, texts: Collection[str]) -> _Size:
    from rich.cells import cell_len

    full = max(map(cell_len, (column.title, *texts)))
    if not column.name:
        return _Size(full, full)

    names = {name for text in texts for name in text.split()}
    least = max(map(_readable_width, names), default=NAME_CELLS_MIN)
    return _Size(full, min(least, full))


def _readable_width(name: str) -> int:
    """The least width at which a name wraps only at separators, and into at most `NAME_LINES_MAX` lines."""
    for width in range(max(NAME_CELLS_MIN, *map(len, _parts(name))), NAME_PART_CELLS_MAX):
        if _in_lines(name, width).count("\n") < NAME_LINES_MAX:
            return width
    return NAME_PART_CELLS_MAX


def _shown(
    columns: Sequence[Column], rows: Sequence[Sequence[str]], sizes: Sequence[_Size], columns_wide: int
) -> list[int]:
    """The indexes of the columns to show. Of the wide and the spare ones, the last are left out first."""
    # A column without any value would only take room from the others.
    shown = [index for index in range(len(columns)) if not rows or any(row[index] not in ("", NOTHING) for row in rows)]

    for index in shown[::-1]:
        if columns[index].wide and _total(sizes[i].full for i in shown) > columns_wide:
            shown.remove(index)

    for index in shown[::-1]:
        if columns[index].spare and _total(sizes[i].least for i in shown) > columns_wide:
            shown.remove(index)
    return shown


def _sections(shown: Sequence[int], sizes: Sequence[_Size], columns_wide: int) -> list[list[int]]:
    """Split the columns into tables that fit. Each begins with the first column, which identifies the rows."""
    sections = [list(shown[:2])]
    for index in shown[2:]:
        if _total(sizes[i].least for i in (*sections[-1], index)) > columns_wide:
            sections.append([shown[0]])
        sections[-1].append(index)
    return sections


def _widths(shown: Sequence[int], sizes: Sequence[_Size], columns_wide: int) -> dict[int, int]:
    """The widths of a table's columns. Name columns shrink to fit, the one with the most slack first."""
    widths = {i: sizes[i].full for i in shown}
    while _total(widths.values()) > columns_wide:
        widest = max(shown, key=lambda i: widths[i] - sizes[i].least)
        if widths[widest] == sizes[widest].least:
            break
        widths[widest] -= 1
    return widths


def _total(widths: Iterable[int]) -> int:
    return sum(width + GAP for width in widths) - GAP


def _parts(name: str) -> list[str]:
    """Split a name at the places where it may wrap: after a dash, dot, underscore, slash or space."""
    return re.findall(r"[^-._/ ]*[-._/ ]+|[^-._/ ]+", name)


def _in_lines(name: str, width: int) -> str:
    """Wrap a name to `width`, breaking lines only after separators (see `_parts`)."""
    lines = [""]
    for part in _parts(name):
        if lines[-1] and len(lines[-1] + part.rstrip()) > width:
            lines.append("")
        lines[-1] += part
    return "\n".join(line.rstrip() for line in lines)


NOTHING = "-"
"""The text of a cell without a value."""
STYLES = {
    "alive": "green", "suspect": "yellow", "failed": "red", "left": "dim",
    "ok": "green", "note": "cyan", "warning": "yellow", "problem": "bold red",
}  # fmt: skip


def printable(text: str) -> str:
    """The text without control characters. Names come from peers, and could have escape sequences for the terminal."""
    return "".join(letter if letter.isprintable() else "\N{REPLACEMENT CHARACTER}" for letter in text)


def human_bytes(count: int | None) -> str:
    """Format a size in binary units, such as ``4.0 GiB``."""
    return NOTHING if count is None else size_text(count)


def human_count(count: int | None) -> str:
    """Format a count with thousands separators, such as ``12,345``."""
    return NOTHING if count is None else f"{count:,}"


def human_age(seconds: float | None) -> str:
    """A time in its largest unit: ``0.4s``, ``12s``, ``3m``, ``2h``, ``5d``."""
    if seconds is None or seconds < 0:
        return NOTHING
    if seconds < 10:
        return f"{seconds:.1f}s"

    for limit, unit_s, unit in ((120, 1, "s"), (7200, 60, "m"), (172800, 3600, "h")):
        if seconds < limit:
            return f"{seconds / unit_s:.0f}{unit}"
    return f"{seconds / 86400:.0f}d"


def human_duration(seconds: float | None) -> str:
    """A short time: ``0.31 ms``, ``12 ms``, ``1.20 s``."""
    if seconds is None:
        return NOTHING

    milliseconds = seconds * 1000
    if milliseconds < 10:
        return f"{milliseconds:.2f} ms"
    if milliseconds < 1000:
        return f"{milliseconds:.0f} ms"
    return f"{seconds:.2f} s"
