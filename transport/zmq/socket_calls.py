"""The functions of ``_sending.c``, which wait for a socket without the GIL. Each is None if that module is not built,
or ``KVMESH_PLAIN=1`` disables it."""

from __future__ import annotations

import os
from collections.abc import Callable
from importlib import import_module
from typing import Final


def _compiled(name: str) -> Callable[..., int] | None:
    if os.environ.get("KVMESH_PLAIN"):
        return None

    try:
        module = import_module("._sending", "kvmesh.transport")
    except ImportError:
        return None
    function: Callable[..., int] | None = getattr(module, name, None)
    return function


SEND: Final = _compiled("send")
"""``send(fd, buffers, call_bytes, wake_fd, wait_ms)`` returns the bytes sent."""
RECEIVE: Final = _compiled("receive")
"""``receive(fd, buffer, awaited_bytes, wake_fd, wait_ms)`` is ``recv_into`` after a wait for `awaited_bytes`."""
