"""The process of ``kvmesh agent``: handles signals, and has a child process allocate the arena (`prefault`)."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

from kvmesh.agent import prefault
from kvmesh.agent.agent import open_agent
from kvmesh.agent.placement import overflow_warning
from kvmesh.base.supervisor import report_error
from kvmesh.base.units import GIB
from kvmesh.config.settings import AgentSettings
from kvmesh.node.memory import host_memory_now
from kvmesh.node.process import Ready, run_until_signal
from kvmesh.protocol.arena import Arena
from kvmesh.protocol.responses.agent_stats import PlacementWarning
from kvmesh.transport import numa

log = logging.getLogger(__name__)


def run(settings: AgentSettings, on_ready: Ready) -> None:
    """Run an agent until SIGTERM, SIGINT or a drain. Raises `SettingsError` if it cannot listen or has no memory."""

    async def main(stopping: asyncio.Event, report_ready: Ready) -> None:
        async with open_agent(settings, on_drained=stopping.set) as agent:
            report_ready(agent.facts())
            tasks: list[asyncio.Task[Any]] = []
            if not settings.huge_pages:  # huge pages are already allocated
                tasks.append(asyncio.create_task(_preallocate(agent.arena, agent.warn_of_placement)))

            await stopping.wait()
            stopping.clear()  # a second signal ends the drain
            ends = [asyncio.create_task(agent.leave()), asyncio.create_task(stopping.wait())]
            tasks += ends
            for task in tasks:
                task.add_done_callback(report_error)
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)

            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    run_until_signal(main, on_ready)


async def _preallocate(arena: Arena, on_overflow: Callable[[PlacementWarning], None]) -> None:
    """Allocate the arena in a child process, and wait for that to exit. Cancellation kills the child."""
    arguments = map(str, (arena.fileno(), arena.size_bytes, os.getpid()))
    warning = "the host memory cache is not preallocated, so it may be charged to the engines' cgroups: %s"
    try:
        child = await asyncio.create_subprocess_exec(
            sys.executable,
            "-P",
            "-m",
            prefault.__name__,
            *arguments,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            pass_fds=[arena.fileno()],
            start_new_session=True,  # Ctrl-C reaches only the agent, which then kills the child
        )
    except OSError as error:
        log.warning(warning, error.strerror)
        return

    assert child.stdout is not None
    was_short = False
    try:
        async for line in child.stdout:
            if line == prefault.SHORT:
                was_short = True
                _warn_of_shortage(arena)
            elif line == prefault.OVERFLOWS:
                was_short = False  # the shortage has not passed
                on_overflow(overflow_warning(arena.size_bytes, numa.read_layout()))
        code = await child.wait()
    except asyncio.CancelledError:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        await child.communicate()
        raise

    if code:
        log.warning(warning, f"the preallocation process exited with code {code}")
    elif was_short:
        log.info("memory has become available, and the whole host memory cache is allocated")


def _warn_of_shortage(arena: Arena) -> None:
    log.warning(
        "--memory %.1fGiB is more than this host or cgroup can spare: %.1f GiB are available, and the agent keeps "
        "trying; if this lasts, use a smaller --memory or raise the memory limit, or engines may be OOM-killed when "
        "the cache fills up",
        arena.size_bytes / GIB,
        host_memory_now().available_bytes / GIB,
    )
