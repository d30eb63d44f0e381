"""Starts tasks in the background."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


def spawn[T](work: Coroutine[Any, Any, T], tasks: set[asyncio.Task[T]]) -> asyncio.Task[T]:
    """Run `work` in a task, and keep the task in `tasks` until it ends, because asyncio holds only a weak reference."""
    task = asyncio.get_running_loop().create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task
