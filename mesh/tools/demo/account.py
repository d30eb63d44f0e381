"""Prints the demo's output: texts, tables and bars.

In a terminal, a progress bar shows the current step, and disappears when the result is printed. A pipe gets only the
results. rich refreshes the bars in its own thread.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.live import Live
from rich.padding import Padding
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

from kvmesh.protocol.responses.cache_map import IndexedNode
from kvmesh.protocol.responses.nodes import MemberRow

INDENT = 2
BAR_CELLS = 40


class UnderWay:
    """The live display of the current step: a progress bar, replaced by the model's answer once that streams in."""

    def __init__(self, console: Console, what: str, live: Live | None) -> None:
        columns = (
            TextColumn("  {task.description}"),
            BarColumn(BAR_CELLS // 2, complete_style="cyan", finished_style="cyan", pulse_style="cyan"),
            TimeElapsedColumn(),
        )
        self._description_cells = console.width - BAR_CELLS // 2 - 16
        self._live = live
        self._progress = Progress(*columns, console=console)
        self._task = self._progress.add_task(_cut(what, self._description_cells), total=None)
        if live is not None:
            live.update(self._progress)

    def step(self, done: int, of: int, what: str) -> None:
        """Set the progress bar to `done` out of `of` steps, with the description `what`."""
        self._progress.update(self._task, completed=done, total=of, description=_cut(what, self._description_cells))

    def text(self, text: str) -> None:
        """Show the answer so far."""
        if self._live is not None:
            self._live.update(_hanging("A", Text(text)))


class Narrator:
    """Prints to one console."""

    def __init__(self, console: Console) -> None:
        self.console = console

    def sentence(self, text: str, style: str = "") -> None:
        """Print a sentence."""
        self.console.print(Text(text, style))

    def chapter(self, title: str) -> None:
        """Print a section heading."""
        self.console.print()
        self.console.print(Text(title, "bold"))

    def note(self, text: str, style: str = "") -> None:
        """Print an indented sentence under the current heading."""
        self.console.print(Padding(Text(text, style), (0, 0, 0, INDENT)))

    @contextlib.contextmanager
    def under_way(self, what: str) -> Iterator[UnderWay]:
        """Show a progress bar during the block, if the output is a terminal. Yields an `UnderWay` to update it."""
        if not self.console.is_terminal:
            yield UnderWay(self.console, what, None)
            return
        with Live(console=self.console, transient=True, refresh_per_second=10) as live:
            yield UnderWay(self.console, what, live)

    def command(self, purpose: str, command: str) -> None:
        """Print a shell command under a comment. It is never wrapped, so that it can be pasted."""
        self.console.print(Text(f"# {purpose}", "dim"), soft_wrap=True)
        self.console.print(Text(command), soft_wrap=True)

    def question(self, text: str) -> None:
        """Print a question."""
        self.console.print(_hanging("Q", Text(text, "italic")))

    def answer(self, answer: Mapping[str, Any], facts: str) -> None:
        """Print the model's answer, its time to first token, and `facts`."""
        self.console.print(_hanging("A", Text(answer["text"])))
        first = f"TTFT {seconds(answer['ttft_s'])}"
        self.console.print(_hanging("", Text.assemble((f"{first}; ", "bold cyan"), (facts, "cyan"))))

    def times(self, rows: Sequence[tuple[str, float]]) -> None:
        """Print (name, TTFT in seconds) rows as a bar chart, with each row's speedup over the first row."""
        table = Table(box=None, show_header=False, padding=(0, 2, 0, 0), pad_edge=False)
        baseline_s = rows[0][1]
        longest_s = max(ttft_s for _, ttft_s in rows)
        free_cells = self.console.width - INDENT - max(len(name) for name, _ in rows) - 30
        bar_cells = max(10, min(BAR_CELLS, free_cells))

        for name, ttft_s in rows:
            cells = max(1, round(bar_cells * ttft_s / longest_s))
            compared = f"{baseline_s / ttft_s:.1f} x faster" if ttft_s is not baseline_s else ""
            table.add_row(name, Text("█" * cells, "cyan"), Text(seconds(ttft_s), "bold"), Text(compared, "green"))
        self.console.print(Padding(table, (0, 0, 0, INDENT)))

    def map(self, nodes: Sequence[MemberRow], held: Mapping[str, IndexedNode]) -> None:
        """Print the nodes, and the chunks that each holds."""
        table = Table(box=None, padding=(0, 3, 0, 0), pad_edge=False, header_style="dim")
        for title in ("node", "role", "state"):
            table.add_column(title, justify="left")
        for title in ("chunks", "size"):
            table.add_column(title, justify="right")

        for node in sorted(nodes, key=lambda node: (node["role"], node["name"])):
            chunks = size = "-"
            if holdings := held.get(node["name"]):
                chunks = f"{holdings['chunks']:,}"
                size = size_of(holdings["bytes"])
            color = "green" if node["state"] == "alive" else "red"
            state = Text(node["state"], color)
            table.add_row(Text(node["name"], "bold"), node["role"], state, chunks, size)
        self.console.print(Padding(table, (0, 0, 0, INDENT)))

    def verdict(self, good: bool, text: str) -> None:
        """Print whether a check has passed."""
        mark = ("yes  ", "bold green") if good else ("NO   ", "bold red")
        self.console.print(Padding(Text.assemble(mark, text), (0, 0, 0, INDENT)))


def _hanging(mark: str, text: Text) -> Padding:
    """Lay out `text` with a hanging indent after the one-character `mark`, such as "Q" or "A"."""
    grid = Table.grid(padding=(0, 1, 0, 0))
    grid.add_column(width=1, style="dim")
    grid.add_column()
    grid.add_row(mark, text)
    return Padding(grid, (0, 0, 0, INDENT))


def seconds(value: float) -> str:
    """Format a duration: ``4.21 s`` or ``310 ms``."""
    return f"{value:.2f} s" if value >= 1 else f"{value * 1000:.0f} ms"


def size_of(count: float) -> str:
    """Format a size in bytes: ``101.2 MiB``."""
    for unit in ("B", "KiB", "MiB"):
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} GiB"


def _cut(text: str, cells: int) -> str:
    """Truncate `text` to `cells` characters, with an ellipsis."""
    if len(text) <= cells:
        return text
    return text[: max(0, cells - 1)] + "…"
