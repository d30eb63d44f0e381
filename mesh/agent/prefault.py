"""The process that allocates an agent's arena: ``python -m kvmesh.agent.prefault ARENA BYTES AGENT``.

The kernel allocates shared memory page by page. It charges each page to the control group of the process that writes to
it first. That would be an engine, whose container may be killed for it. So the agent allocates the whole arena itself,
soon after its start. Existing content stays, and engines put and get meanwhile.

This is a process, not a thread: a thread of idle priority could be descheduled for long while it holds a lock that the
event loop needs, such as the GIL. It exits with the agent, or when all is allocated.

If memory runs short, it prints one line for the agent, and keeps trying. After a restart the shortage passes: engines
hold the previous agent's arena until they have unregistered it.

Each step is a stripe, which goes to the next socket (`placement`). If only the sockets are full, and a NUMA node
without CPUs has room, the wait is bounded. After it the arena overflows to that node, which another line reports.
"""

from __future__ import annotations

import contextlib
import functools
import mmap
import os
import signal
import sys
import time
from collections.abc import Callable
from typing import Final

from kvmesh.agent import placement
from kvmesh.base.syscalls import MADV_POPULATE_READ, signal_at_parent_exit
from kvmesh.base.units import MIB
from kvmesh.node.memory import Memory, memory_now
from kvmesh.transport import numa

PREFAULT_STEP_BYTES: Final = numa.STRIPE_BYTES
"""The amount allocated per step, which takes a few milliseconds."""
PREFAULT_SPARED_SHARE: Final = 32
"""This fraction (1/n) of memory is left to other processes, to keep the OOM killer away."""
CGROUP_SPARED_BYTES_MAX: Final = 1024 * MIB
"""The most headroom left within a cgroup's limit, since the host's other processes do not count against that limit."""
PREFAULT_RETRY_S: Final = 1.0
LAYOUT_INTERVAL_BYTES: Final = 64 * PREFAULT_STEP_BYTES
"""How often the NUMA nodes are read again: at boot, a GPU's memory may appear after the agent has started."""
RETRIES_BEFORE_OVERFLOW: Final = 30
"""How often to wait for room on the sockets before memory of other NUMA nodes is taken."""
SHORT: Final = b"memory is short\n"
"""The line that tells the agent of a shortage."""
OVERFLOWS: Final = b"the sockets are full\n"
"""The line that tells the agent of an overflow."""


def prefault(
    arena: int,
    size_bytes: int,
    agent: int,
    on_short: Callable[[], bool] = lambda: False,
    on_overflow: Callable[[], None] = lambda: None,
) -> bool:
    """Allocate the arena, as long as the process `agent` is this one's parent.

    `on_short`: called whenever memory is short, and returns whether to try again. If not, the result is False.
    `on_overflow`: called for each step for which the sockets lack room.
    """
    offset = 0
    layout = numa.read_layout()
    retries_left = RETRIES_BEFORE_OVERFLOW if placement.fits_sockets(size_bytes, layout) else 0

    while offset < size_bytes and os.getppid() == agent:
        step_bytes = min(PREFAULT_STEP_BYTES, size_bytes - offset)
        if offset and not offset % LAYOUT_INTERVAL_BYTES:
            layout = numa.read_layout()

        must_wait = False
        if placement.are_sockets_full(layout):
            # Otherwise an engine that touches a bound page meanwhile may be OOM-killed.
            placement.release_range(arena, offset, size_bytes - offset, layout)
            must_wait = retries_left > 0 or not layout.overflow_nodes
            retries_left -= 1
            if not must_wait:
                on_overflow()
        else:
            placement.confine_stripe(arena, offset, step_bytes, layout)

        with numa.on_socket_of(offset // PREFAULT_STEP_BYTES, layout):
            is_allocated = not must_wait and _allocate(arena, offset, step_bytes)

        if is_allocated:
            offset += step_bytes
        elif not on_short():
            return False
    return True


def _allocate(arena: int, offset: int, size_bytes: int) -> bool:
    """Allocate one step. False if memory is short."""
    if _spare_bytes(memory_now()) < PREFAULT_STEP_BYTES:
        return False

    try:
        os.posix_fallocate(arena, offset, size_bytes)
    except OSError:
        return False

    # The kernel zeroes a page at its first use. After that it can map many with one fault (`Arena.map_pages`), and
    # engines see the page as allocated (`Arena.allocated_bytes`).
    with contextlib.suppress(OSError), mmap.mmap(arena, size_bytes, offset=offset) as step:
        try:
            step.madvise(MADV_POPULATE_READ)
        except OSError:  # before Linux 5.14
            step[:: mmap.PAGESIZE]
    return True


def _spare_bytes(memory: Memory) -> int:
    """The bytes that may still be allocated while leaving headroom in both the cgroup and the host."""
    spare = memory.available_bytes - min(memory.total_bytes // PREFAULT_SPARED_SHARE, CGROUP_SPARED_BYTES_MAX)
    host = memory.host
    if host is None:
        return spare
    return min(spare, host.available_bytes - host.total_bytes // PREFAULT_SPARED_SHARE)


@functools.cache
def _report_once(line: bytes) -> None:
    os.write(sys.stdout.fileno(), line)


def _wait_for_memory() -> bool:
    _report_once(SHORT)
    time.sleep(PREFAULT_RETRY_S)
    return True


if __name__ == "__main__":
    # On busy cores, an orderly exit at idle priority can take minutes, in which this process would hold the arena.
    signal_at_parent_exit(signal.SIGKILL)
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    prefault(int(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), _wait_for_memory, lambda: _report_once(OVERFLOWS))
