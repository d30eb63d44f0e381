"""Starts a program that exits with its parent process. `kvmesh.demo.children` starts all children through it.

    python -m kvmesh.demo.child PARENT_PID PROGRAM ARGUMENT…

The kernel sends SIGTERM when the parent exits, even by SIGKILL. So no process is orphaned.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1


def main() -> None:
    """Ask the kernel for SIGTERM on the parent's death, then exec the program."""
    parent = int(sys.argv[1])
    command = sys.argv[2:]

    ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    if os.getppid() != parent:  # the parent exited before the signal was requested
        sys.exit(1)
    os.execv(command[0], command)  # noqa: S606 - no shell is wanted


if __name__ == "__main__":
    main()
