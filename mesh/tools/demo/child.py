"""Starts a program that exits with its parent process. `kvmesh.tools.demo.children` starts all children through it.

    python -m kvmesh.tools.demo.child PARENT_PID PROGRAM ARGUMENT…

The kernel sends SIGTERM when the parent exits, even by SIGKILL. So no process is orphaned.
"""

from __future__ import annotations

import os
import signal
import sys

from kvmesh.base.syscalls import signal_at_parent_exit


def main() -> None:
    """Ask the kernel for SIGTERM on the parent's death, then exec the program."""
    parent = int(sys.argv[1])
    command = sys.argv[2:]

    signal_at_parent_exit(signal.SIGTERM)
    if os.getppid() != parent:  # the parent exited before the signal was requested
        sys.exit(1)
    os.execv(command[0], command)  # noqa: S606 - no shell is wanted


if __name__ == "__main__":
    main()
