"""Shows on stderr how far a long command has come, and the time left: as a bar on a terminal, or else in lines.

It starts no thread, so its caller may fork.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, Self

from kvmesh.cli.output.printing import human_age, print_note

REDRAW_INTERVAL_S: Final = 0.1
LINE_INTERVAL_S: Final = 30.0
"""A shorter command writes nothing to a log."""


class Progress:
    """`total`: the amount of work, in any unit. The bar is shown within a ``with`` block."""

    def __init__(self, verb: str, total: int, clock: Callable[[], float] = time.monotonic) -> None:
        from rich import progress
        from rich.console import Console

        console = Console(stderr=True)
        self._is_bar = console.is_interactive
        columns = (progress.TextColumn(verb), progress.BarColumn(), progress.TextColumn("{task.description}"))
        self._bar = progress.Progress(*columns, console=console, auto_refresh=False, transient=True)
        self._task = self._bar.add_task("", total=total)

        self._verb = verb
        self._total = total
        self._done = 0
        self._clock = clock
        self._began_at = self._shown_at = clock()

    def __enter__(self) -> Self:
        if self._is_bar:
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_bar:
            self._bar.stop()

    def advance(self, work: int) -> None:
        """Record that `work` more is done."""
        self.update(self._done + work)

    def update(self, done: int, *details: str) -> None:
        """Record that `done` of the total is done."""
        done = min(done, self._total)  # a file may grow while it is read
        self._done = done
        now = self._clock()
        if self._is_bar:
            is_due = now - self._shown_at >= REDRAW_INTERVAL_S or done == self._total
        else:
            is_due = now - self._shown_at >= LINE_INTERVAL_S
        if not (done and is_due):
            return

        self._shown_at = now
        left_s = (now - self._began_at) * (self._total - done) / done
        text = ", ".join([f"{100 * done // self._total}%", *details, f"about {human_age(left_s)} left"])
        if self._is_bar:
            self._bar.update(self._task, completed=done, description=text, refresh=True)
        else:
            print_note(f"{self._verb}: {text}")
