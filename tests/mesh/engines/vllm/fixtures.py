"""Fixtures for simulated engines that share a `FakeMesh`, and random prompts."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvmesh.engines.vllm.scheduler import request_lookups
from tests.mesh.engines.vllm.fake_mesh import FakeMesh
from tests.mesh.engines.vllm.simulated_vllm import SimulatedVllm

Start = Callable[..., SimulatedVllm]


@pytest.fixture
def fake_mesh(rng: random.Random) -> FakeMesh:
    return FakeMesh(rng)


@pytest.fixture
def start(fake_mesh: FakeMesh, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """A factory of simulated engines that share `fake_mesh`. The cache lookup timeout is raised for slow machines."""
    monkeypatch.setattr(request_lookups, "ENGINE_LOOKUP_TIMEOUT_S", 10.0)
    engines: list[SimulatedVllm] = []

    def new(**how: Any) -> SimulatedVllm:
        engines.append(SimulatedVllm(fake_mesh, name="abcdefgh"[len(engines)], **how))
        return engines[-1]

    yield new
    for engine in engines:
        engine.close()


def text(tokens: int, seed: int = 1) -> list[int]:
    return random.Random(seed).choices(range(1000), k=tokens)
