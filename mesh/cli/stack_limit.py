"""Bounds the stack of a node's process, and with it the cost of a deeply nested message.

From Python 3.14 on, the decoders of JSON and msgpack nest until the stack is full. With ``ulimit -s unlimited``, as is
usual under Slurm, 4 MB of brackets would take 1.4 GB of memory and hold the event loop for seconds.
"""

from __future__ import annotations

import os
import resource
import sys
from typing import Final

STACK_BYTES_MAX: Final = 8 << 20
"""Linux's default. It holds about 25,000 levels, which take 10 ms to refuse."""


def restart_if_stack_is_large() -> None:
    """Run this process's command again with a lower limit, if need be. Python reads the limit only when it starts."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_STACK)
    if 0 <= soft_limit <= STACK_BYTES_MAX:
        return

    resource.setrlimit(resource.RLIMIT_STACK, (STACK_BYTES_MAX, hard_limit))
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - our own command line
