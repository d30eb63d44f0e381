"""Makes in-process agents unresponsive."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.agents import LocalAgents


@contextmanager
def no_answers(agents: LocalAgents) -> Iterator[None]:
    """Block the agents' event loop: clients can connect, but their handshake gets no response."""
    go_on = threading.Event()
    agents._loop.call_soon_threadsafe(go_on.wait, 20)
    try:
        yield
    finally:
        go_on.set()
