"""Fixtures of the tests of mesh/."""

from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from tests.support.agents import LocalAgents
from tests.support.virtual_time import VirtualClock


@pytest.fixture
def agents(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalAgents]:
    """Runs agents in this process, connected by an in-memory network."""
    folder = tmp_path_factory.mktemp("agents")  # a short path, since Unix socket paths have a length limit
    is_virtual = request.node.get_closest_marker("virtual_time")
    with VirtualClock() if is_virtual else nullcontext() as clock, LocalAgents(folder, clock) as running:
        yield running


@pytest.fixture
def cli(capsys, monkeypatch):
    """Runs ``kvmesh`` commands in this process."""
    from tests.mesh.cli.fakes import Cli  # imported late: the vLLM and SGLang virtualenvs may lack typer

    return Cli(capsys, monkeypatch)
