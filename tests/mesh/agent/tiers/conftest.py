"""A two-agent cluster fixture for the tests that label and purge chunks."""

from __future__ import annotations

import pytest

from tests.mesh.agent.tiers.support import Node
from tests.support.agents import LocalAgents


@pytest.fixture
def nodes(agents: LocalAgents) -> tuple[Node, Node]:
    a, b = Node(agents, "a", memory=64), Node(agents, "b", memory=64, join=("a",))
    agents.wait_alive(a.agent, "b")
    agents.wait_alive(b.agent, "a")
    return a, b
