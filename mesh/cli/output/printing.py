"""Prints results: as JSON for programs, as tables with readable sizes and times for people.

A table is as wide as its content, and `table_layout` fits it into a narrower terminal. A pipe gets plain text with
whole names, one line a row.
"""

from __future__ import annotations

import json
import os
import re
import sys
import textwrap
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import typer

from kvmesh.base.wording import counted as counted
from kvmesh.base.wording import size_text
from kvmesh.cli.output.table_layout import GAP, FittedColumn, lay_out
from kvmesh.cli.output.table_layout import NOTHING as NOTHING
from kvmesh.cli.output.table_layout import Column as Column
from kvmesh.transport.redaction import redacted

if TYPE_CHECKING:
    from rich.console import Console, JustifyMethod, RenderableType

ERROR = 2
"""The exit code of an error."""
FOOTNOTES_MAX = 3
PIPE_COLUMNS = 1 << 16
"""The console width when stdout is a pipe: large enough that nothing wraps."""

type Document = Mapping[str, Any]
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


def print_wrapped(sentence: str) -> None:
    """Print a sentence of the result on stdout, in the lines of `wrapped`."""
    print_line("\n".join(wrapped(sentence)))


def print_json(document: Any, *, one_line: bool = False) -> None:
    """Print the result as JSON, and flush it: a reader may wait for this line."""
    is_ascii = "utf" not in (getattr(sys.stdout, "encoding", None) or "utf").lower()  # as in the POSIX locale
    indent = None if one_line else 2
    text = json.dumps(document, ensure_ascii=is_ascii, indent=indent)

    # Escape DEL and the C1 control characters: `json` does not, and terminals interpret them.
    typer.echo(re.sub("[\x7f-\x9f]", lambda match: f"\\u{ord(match[0]):04x}", text))
    sys.stdout.flush()


def print_json_error(sentence: str) -> None:
    """Print the document of a command that has failed. It has one line, like that of a node that is ready."""
    print_json({"error": " ".join(redacted(sentence).split())}, one_line=True)


def console() -> Console:
    """A `rich` console for stdout: with colours and the terminal's width, or plain text for a pipe."""
    from rich.console import Console

    is_unlimited = not sys.stdout.isatty() and not os.environ.get("COLUMNS")
    width = PIPE_COLUMNS if is_unlimited else None
    return Console(width=width, highlight=False, emoji=False, markup=False)


def print_table(columns: Sequence[Column[Any]], rows: Sequence[Any]) -> None:
    """Print a table on stdout."""
    screen = console()
    with screen.capture() as captured:
        screen.print(table(columns, rows, columns_wide=screen.width))

    text = captured.get()
    if not screen.is_terminal:
        text = "".join(f"{line.rstrip()}\n" for line in text.splitlines())
    sys.stdout.write(text)


def table(columns: Sequence[Column[Any]], rows: Sequence[Any], *, columns_wide: int) -> RenderableType:
    """The table for a console of this width."""
    from rich.console import Group

    cells = [[printable(_cell(column, index, row)) for index, column in enumerate(columns)] for row in rows]

    parts: list[RenderableType] = []
    for section in lay_out(columns, cells, columns_wide):
        parts += ["", _rendered(section), *_footnotes(section)]
    return Group(*parts[1:])


def _rendered(section: Sequence[FittedColumn]) -> RenderableType:
    from rich.table import Table
    from rich.text import Text

    built = Table(box=None, padding=(0, GAP, 0, 0), pad_edge=False, header_style="bold")
    for column, width, *_ in section:
        justify: JustifyMethod = "right" if column.number else "left"
        title = Text(printable(column.title))
        built.add_column(title, justify=justify, no_wrap=not column.prose, overflow="fold", max_width=width)

    for texts in zip(*(fitted.texts for fitted in section), strict=True):
        built.add_row(*(Text(text, style=STYLES.get(text, "")) for text in texts))
    return built


def _footnotes(section: Sequence[FittedColumn]) -> list[RenderableType]:
    from rich.text import Text

    cut = dict.fromkeys(text for fitted in section if fitted.column.repeats_cut for text in fitted.cut)
    return [Text(f"in full: {text}", style="dim") for text in list(cut)[:FOOTNOTES_MAX]]


def _cell(column: Column[Any], index: int, row: Any) -> str:
    return row[index] if column.cell is None else column.cell(row)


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
