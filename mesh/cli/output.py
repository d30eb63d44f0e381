"""Prints results: as JSON for programs, as tables with readable sizes and times for people.

A table is as wide as its content. If the terminal is narrower, less important columns are left out (`Column.wide`,
`Column.spare`), and long names wrap after a dot or a dash. A pipe gets plain text, one line a row.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import typer

if TYPE_CHECKING:
    from rich.console import Console, JustifyMethod, RenderableType

ERROR = 2
"""The exit code of an error."""
GAP = 2
"""Spaces between two columns of a table."""
NAME_CELLS_MIN = 12
"""The minimum width, in terminal cells, to which a name column is wrapped. Narrower ones are hard to read."""
NAME_PART_CELLS_MAX = 32
"""Names wrap at separators (see `_parts`). On a narrow terminal, a part longer than this may also be split mid-word."""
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


def print_json(document: Any, *, one_line: bool = False) -> None:
    """Print the result as JSON, and flush it: a reader may wait for this line."""
    is_ascii = "utf" not in (getattr(sys.stdout, "encoding", None) or "utf").lower()  # as in the POSIX locale
    indent = None if one_line else 2
    text = json.dumps(document, ensure_ascii=is_ascii, indent=indent)

    # Escape DEL and the C1 control characters: `json` does not, and terminals interpret them.
    typer.echo(re.sub("[\x7f-\x9f]", lambda match: f"\\u{ord(match[0]):04x}", text))
    sys.stdout.flush()


@dataclass(frozen=True)
class Column:
    """One column of a table."""

    title: str
    cell: Callable[[Any], str] | None = None
    """Returns this column's cell text for a row. If None, each row is a list of strings, indexed by column."""
    number: bool = False
    """Whether the column is numeric, and therefore right-aligned."""
    name: bool = False
    """Whether the column holds names, which may wrap on a narrow terminal. Other columns never wrap."""
    wide: bool = False
    """Whether the column is only for wide terminals: it is dropped first if the unwrapped table does not fit."""
    spare: bool = False
    """Whether the column is dropped next, if the table does not fit even with names wrapped and the `wide` columns
    dropped. If that is still not enough, ordinary columns are dropped too."""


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
    from rich.table import Table
    from rich.text import Text

    cells = [[_cell(column, i, row) for i, column in enumerate(columns)] for row in rows]
    shown = _shown(columns, cells, columns_wide)
    widths = _widths(columns, cells, shown, columns_wide)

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


def _shown(columns: Sequence[Column], rows: Sequence[Sequence[str]], columns_wide: int) -> list[int]:
    """The indexes of the columns that fit. The last ones are left out first."""
    from rich.cells import cell_len

    # A column without any value would only take room from the others.
    shown = [index for index in range(len(columns)) if not rows or any(row[index] not in ("", NOTHING) for row in rows)]
    widths = [max(map(cell_len, (column.title, *(row[i] for row in rows)))) for i, column in enumerate(columns)]
    least = [_least(column, widths[i], [row[i] for row in rows]) for i, column in enumerate(columns)]

    for index in _drop_order(columns, shown):
        needed = widths if columns[index].wide else least
        if sum(needed[i] + GAP for i in shown) - GAP > columns_wide:
            shown.remove(index)
    return shown


def _drop_order(columns: Sequence[Column], shown: Sequence[int]) -> list[int]:
    """The order in which columns are left out: wide ones, spare ones, then the others except the first."""
    wide = [index for index in reversed(shown) if columns[index].wide]
    spare = [index for index in reversed(shown) if columns[index].spare and not columns[index].wide]
    others = [index for index in reversed(shown) if not (columns[index].wide or columns[index].spare)]
    return wide + spare + others[:-1]


def _least(column: Column, width: int, texts: Sequence[str]) -> int:
    """The minimum width of a column. A name column needs room for its longest part, up to `NAME_PART_CELLS_MAX`."""
    if not column.name:
        return width

    parts = [min(len(part), NAME_PART_CELLS_MAX) for text in texts for part in _parts(text)]
    if not parts:
        return width
    return min(width, max(NAME_CELLS_MIN, *parts))


def _widths(
    columns: Sequence[Column], rows: Sequence[Sequence[str]], shown: Sequence[int], columns_wide: int
) -> dict[int, int]:
    """The widths of the columns that are shown. Name columns shrink to fit, the one with the most slack first."""
    from rich.cells import cell_len

    widths = {i: max(map(cell_len, (columns[i].title, *(row[i] for row in rows)))) for i in shown}
    least = {i: _least(columns[i], widths[i], [row[i] for row in rows]) for i in shown}

    while sum(widths.values()) + GAP * (len(shown) - 1) > columns_wide:
        widest = max(shown, key=lambda i: widths[i] - least[i])
        if widths[widest] == least[widest]:
            break
        widths[widest] -= 1
    return widths


def _parts(name: str) -> list[str]:
    """Split a name at the places where it may wrap: after a dash, dot, underscore, slash or space."""
    return re.findall(r"[^-._/ ]*[-._/ ]+|[^-._/ ]+", name)


def _in_lines(name: str, width: int) -> str:
    """Wrap a name to `width`, breaking lines only after separators (see `_parts`)."""
    lines = [""]
    for part in _parts(name):
        if lines[-1] and len(lines[-1] + part) > width:
            lines.append("")
        lines[-1] += part
    return "\n".join(lines)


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
    if count is None:
        return NOTHING

    size = float(count)
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if abs(size) < 1024 or unit == "TiB":
            return f"{size:.0f} B" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    raise AssertionError("unreachable: the last unit takes every size")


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


def counted(count: int, noun: str) -> str:
    """Format a count with its noun in the singular or plural: ``1 chunk``, ``12 chunks``."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"
