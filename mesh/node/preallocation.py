"""Allocates an agent's arena in a child process (`kvmesh.node.prefault`), and warns if that fails."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import subprocess
import sys

from kvmesh.node import prefault
from kvmesh.node.memory import memory_now
from kvmesh.store.arena import Arena
from kvmesh.transport.limits import GIB

log = logging.getLogger(__name__)


async def preallocate(arena: Arena) -> None:
    """Returns when the child has exited. Cancelling it kills the child."""
    arguments = map(str, (arena.fileno(), arena.size_bytes, os.getpid()))
    warning = "the host memory cache is not preallocated, so it may be charged to the engines' cgroups: %s"
    try:
        child = await asyncio.create_subprocess_exec(
            sys.executable, "-P", "-m", prefault.__name__, *arguments,
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            pass_fds=[arena.fileno()], start_new_session=True,  # Ctrl-C goes to the agent, which ends this process
        )  # fmt: skip
    except OSError as error:
        log.warning(warning, error.strerror)
        return
    try:
        code = await child.wait()
    except asyncio.CancelledError:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        await child.wait()
        raise
    if code == prefault.SHORT:
        log.warning(
            "--memory %.1fGiB is more than this host or cgroup can spare: %.1f GiB are available; use a smaller "
            "--memory or raise the memory limit, or engines may be OOM-killed when the cache fills up",
            arena.size_bytes / GIB,
            memory_now().available_bytes / GIB,
        )
    elif code:
        log.warning(warning, f"the preallocation process exited with code {code}")
