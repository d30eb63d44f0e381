"""The ``--agent`` flag that directs a command to an in-process agent."""

from __future__ import annotations

from typing import Any

from tests.support.agents import LocalAgents


def at(agents: LocalAgents, name: str) -> tuple[Any, ...]:
    return "--agent", agents.directory / f"{name}.sock"
