"""Helpers for the disk tier's tests: an agent with one disk, and prompts so large that only one fits in its RAM."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from kvmesh.agent.agent import Agent
from kvmesh.agent.disk.volume import Volume
from kvmesh.client.mesh import Mesh
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, put

MEMORY = 16 * SPACE.chunk_bytes
PROMPT = 10
"""The length of a prompt in chunks. Two such prompts do not fit in the test agent's RAM cache."""


class Node:
    """An in-process agent with a disk tier, and a client connected to that agent."""

    def __init__(self, agents: LocalAgents, folder: Path, name: str = "a", **settings: Any) -> None:
        settings = {"memory": MEMORY, "disk_write": "all", "disks": (f"{folder}:1MiB",)} | settings
        self._agents = agents
        self._name = name
        self.agent: Agent = agents.start(name, **settings)
        self.mesh: Mesh = agents.mesh(name)

    def stats(self) -> dict[str, Any]:
        found: dict[str, Any] = self._agents.do(self.agent.stats)["disk"]
        return found

    def wait(self, condition: Callable[[dict[str, Any]], bool]) -> None:
        end = time.monotonic() + 10
        while not condition(self.stats()):
            assert time.monotonic() < end, self.stats()
            time.sleep(0.005)

    def fill(self, chains: list[list[bytes]]) -> list[torch.Tensor]:
        """Store prompts, each a list of chunk keys, and wait until they are on disk.

        Returns the chunks' tensors, which are the same for all prompts.
        """
        for written, chain in enumerate(chains, 1):
            tensors = put(self.mesh, SPACE, chain)
            self.wait_written(written * PROMPT)
        return tensors

    def wait_loaded(self) -> None:
        self.wait(lambda stats: all(disk["state"] == "used" for disk in stats["disks"]))

    def wait_written(self, chunks: int) -> None:
        self.wait(lambda stats: not stats["unwritten_chunks"] and stats["disks"][0]["chunks"] == chunks)

    def stop(self) -> None:
        self._agents.stop(self._name)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk"


def prompts(count: int) -> list[list[bytes]]:
    return [SPACE.chain([number, *range(PROMPT * SPACE.chunk_tokens - 1)]) for number in range(count)]


def read(mesh: Mesh, chain: list[bytes], expected: list[torch.Tensor]) -> int:
    """Read a prompt's chunks and return how many were found. Asserts that they equal `expected` and were local."""
    with mesh.get(SPACE, chain, deadline_s=5) as hit:
        assert all(torch.equal(hit[index], expected[index]) for index in range(hit.count))
        assert (hit.fetched, hit.bytes_moved) == (0, 0)
        return hit.count


def hold(monkeypatch: pytest.MonkeyPatch, method: str) -> tuple[threading.Event, threading.Event]:
    """Stall disk I/O by blocking a method of `Volume`.

    Returns two events: the first is set when a call blocks, and setting the second lets the call continue.
    """
    begun = threading.Event()
    resume = threading.Event()
    call = getattr(Volume, method)

    def wait(*arguments: Any) -> None:
        begun.set()
        assert resume.wait(10)
        call(*arguments)

    monkeypatch.setattr(Volume, method, wait)
    return begun, resume
