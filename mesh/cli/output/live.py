"""Refreshes a table on the terminal every second, until Ctrl-C."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from kvmesh.base.errors import KVMeshError, SettingsError
from kvmesh.cli.output.printing import console

if TYPE_CHECKING:
    from rich.console import RenderableType

INTERVAL_S = 1.0


def follow(draw: Callable[[int], RenderableType], *, flag: str) -> int:
    """Redraw the result of `draw(terminal_width)` every second, until Ctrl-C.

    The first call of `draw` must succeed. A later `KVMeshError`, as while a node restarts, is shown above the last
    result, whose end may not fit on the screen. `flag` is the flag or command to name in the error if stdout is not a
    terminal.
    """
    from rich.console import Group
    from rich.live import Live
    from rich.text import Text

    screen = console()
    if not screen.is_terminal:
        raise SettingsError(f"{flag} needs a terminal: with a pipe, repeat the command instead")

    latest = shown = draw(screen.width)
    drawn_at = time.strftime("%X")
    with Live(shown, console=screen, auto_refresh=False) as live, suppress(KeyboardInterrupt):
        while True:
            live.update(shown, refresh=True)
            _pause(INTERVAL_S)
            try:
                latest = shown = draw(screen.width)
                drawn_at = time.strftime("%X")
            except KVMeshError as error:
                shown = Group(Text(f"showing data from {drawn_at}: {error}", style="yellow"), latest)
    return 0


def _pause(seconds: float) -> None:
    time.sleep(seconds)
