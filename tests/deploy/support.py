"""Helpers that parse the files in deploy/: the image's build steps, and the settings that a process would get."""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvmesh.cli import main
from kvmesh.config.settings import NodeSettings

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"


def stages() -> dict[str, list[tuple[str, str]]]:
    """The stages of the Containerfile, by name, with their instructions. The last one is called "image"."""
    text = re.sub(r"^#.*\n", "", (DEPLOY / "Containerfile").read_text(), flags=re.MULTILINE).replace("\\\n", "")
    found: dict[str, list[tuple[str, str]]] = {}
    for line in filter(None, text.splitlines()):
        instruction, _, rest = line.partition(" ")
        if instruction == "FROM":
            name = rest.partition(" AS ")[2] or "image"
            found[name] = []
        if found:  # skip any ARG instruction before the first FROM
            found[name].append((instruction, rest))
    return found


def environment_of(stage: str) -> dict[str, str]:
    """The environment variables that a stage of the Containerfile sets."""
    pairs = [pair for name, rest in stages()[stage] if name == "ENV" for pair in shlex.split(rest)]
    return dict(pair.split("=", 1) for pair in pairs)


def settings_of(
    monkeypatch: pytest.MonkeyPatch, arguments: Sequence[str], environment: Mapping[str, str]
) -> NodeSettings:
    """The settings with which ``kvmesh ARGUMENTS`` would start. No process is started."""
    taken: list[NodeSettings] = []
    process = SimpleNamespace(run=lambda settings, on_ready: taken.append(settings))
    with monkeypatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("KVMESH_")]:
            patch.delenv(name)
        patch.setenv("KVMESH_CONFIG", os.devnull)
        for name, value in environment.items():
            patch.setenv(name, value)
        for module in ("kvmesh.agent.process", "kvmesh.node.controller", "kvmesh.router.process"):
            patch.setitem(sys.modules, module, process)
        assert main(list(arguments)) == 0
    return taken[0]
