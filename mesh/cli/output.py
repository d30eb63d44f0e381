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
"""The least width of a name, if there is room for it. Names that are wrapped to less are hard to read."""
NAME_PART_CELLS_MAX = 32
"""A longer part of a name is broken inside if the terminal is narrow."""
PIPE_COLUMNS = 4096
"""The width for a pipe: nothing is wrapped."""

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

    # json leaves DEL and the C1 control characters as they are, and terminals obey them.
    typer.echo(re.sub("[\x7f-\x9f]", lambda match: f"\\u{ord(match[0]):04x}", text))
    sys.stdout.flush()


@dataclass(frozen=True)
class Column:
    """One column of a table."""

    title: str
    cell: Callable[[Any], str] | None = None
    """The text for a row. None: the row is a list of texts."""
    number: bool = False
    """Aligned to the right."""
    name: bool = False
    """May be wrapped if the terminal is narrow. Other columns are not."""
    wide: bool = False
    """Left out if the table would be wider than the terminal."""
    spare: bool = False
    """Left out if names would have less than `NAME_CELLS_MIN` even without all wide columns. All others follow, if that
    is not enough."""


def console() -> Console:
    """A console of rich for stdout: with colours and the terminal's width, or plain text for a pipe."""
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
    """The least width of a column. For names it is that of their longest part, up to `NAME_PART_CELLS_MAX`."""
    if not column.name:
        return width

    parts = [min(len(part), NAME_PART_CELLS_MAX) for text in texts for part in _parts(text)]
    if not parts:
        return width
    return min(width, max(NAME_CELLS_MIN, *parts))


def _widths(
    columns: Sequence[Column], rows: Sequence[Sequence[str]], shown: Sequence[int], columns_wide: int
) -> dict[int, int]:
    """The widths of the columns that are shown. Columns of names shrink, the longest first."""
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
    """The parts of a name, each with the dot or the dash behind it."""
    return re.findall(r"[^-._/ ]*[-._/ ]+|[^-._/ ]+", name)


def _in_lines(name: str, width: int) -> str:
    """The name in lines of this width, if possible without a break inside a part."""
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
    """``4.0 GiB``."""
    if count is None:
        return NOTHING

    size = float(count)
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if abs(size) < 1024 or unit == "TiB":
            return f"{size:.0f} B" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    raise AssertionError("the last unit takes every size")


def human_count(count: int | None) -> str:
    """``12,345``."""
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
    """``1 chunk``, ``12 chunks``."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"
