"""Stub engines for synchronous tests that use `LocalAgents`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.agents import LocalAgents
from tests.support.engine import StubEngine


@contextmanager
def engine(agents: LocalAgents, name: str) -> Iterator[StubEngine]:
    """Run a stub engine on the agents' event loop."""
    stub = StubEngine(name)
    agents.run(stub.__aenter__())
    try:
        yield stub
    finally:
        agents.run(stub.stop())
