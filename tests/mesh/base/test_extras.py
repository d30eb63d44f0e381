"""If an optional package is not installed, the import error names the pip extra that installs it."""

from __future__ import annotations

import importlib
import json
import subprocess
import sys
from typing import Any

import pytest

import kvmesh
from kvmesh.base.extras import needs


class Absent:
    """An import finder that hides one package, even if it is installed."""

    def __init__(self, package: str) -> None:
        self._package = package

    def find_spec(self, name: str, *_: Any) -> None:
        if name == self._package:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


@pytest.mark.parametrize(
    ("package", "module", "name"),
    [
        ("transformers", "kvmesh.engines.transformers", "MeshModel"),
        ("vllm", "kvmesh.engines.vllm.connector", "MeshConnector"),
        ("sglang", "kvmesh.engines.sglang.storage", "MeshStorage"),
    ],
)
def test_a_missing_engine_names_the_extra_to_install(
    package: str, module: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for loaded in [*sys.modules]:
        if f"{loaded}.".startswith((f"{package}.", f"{module}.")):
            monkeypatch.delitem(sys.modules, loaded)
    monkeypatch.setattr(sys, "meta_path", [Absent(package), *sys.meta_path])
    with pytest.raises(ModuleNotFoundError, match=rf'pip install "kvmesh\[{package}\] @ git\+<') as caught:
        getattr(importlib.import_module(f"kvmesh.engines.{package}"), name)
    assert caught.value.name == package


def test_other_import_errors_are_raised_unchanged() -> None:
    with pytest.raises(ModuleNotFoundError, match="No module named 'nobody'"), needs("vllm"):
        importlib.import_module("nobody")


WITHOUT_TORCH = """
import sys

class Absent:
    def find_spec(self, name, *_):
        if name in ("torch", "safetensors", "transformers"):
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, Absent())
import kvmesh, kvmesh.cli
mesh = kvmesh.connect(sys.argv[1])
"""
FILES = "'--space=space.json', '--tokens=tokens.json', f'--agent={sys.argv[1]}'"


@pytest.mark.long  # fresh interpreters
@pytest.mark.parametrize(
    ("call", "extra"),
    [
        ("mesh.put(space, {chain[0]: print})", "torch"),
        ("mesh.get(space, chain)[0]", "torch"),
        ("mesh.pin_memory()", "torch"),
        ("mesh.start_pinning()", "torch"),
        (f"kvmesh.cli.main(['put', 'tokens.json', {FILES}])", "torch"),
        (f"kvmesh.cli.main(['get', '--out=out', {FILES}])", "torch"),
        ("kvmesh.cli.main(['bench', 'wire', '--peer=b', '--size=32MiB', f'--agent={sys.argv[1]}'])", "torch"),
        ("kvmesh.cli.main(['bench', 'crossover', '--measure'])", "torch"),
        ("kvmesh.cli.main(['check', 'model', 'tokens.json'])", "transformers"),
        ("import kvmesh.engines.transformers", "transformers"),
    ],
)
def test_a_call_that_needs_torch_names_the_extra(agents, tmp_path, call, extra):
    fields = {"model": "m", "revision": "1", "dtype": "float32", "layers": 1, "kv_heads": 1, "head_dim": 1}
    space = kvmesh.Namespace(**fields)
    tokens = list(range(space.chunk_tokens))
    (tmp_path / "space.json").write_text(json.dumps(fields))
    (tmp_path / "tokens.json").write_text(json.dumps(tokens))

    agent = agents.start("a", memory=64 << 20)
    agents.start("b", join=("a",))
    agents.wait_alive(agent, "b")
    socket = agent.settings.socket
    with kvmesh.connect(socket) as mesh:
        mesh.put(space, {space.chain(tokens)[0]: lambda view: view.zero_()})

    prepared = f"space = kvmesh.Namespace(**{fields}); chain = space.chain({tokens})"
    command = [sys.executable, "-c", f"{WITHOUT_TORCH}\n{prepared}\n{call}", socket]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    assert f'pip install "kvmesh[{extra}] @' in done.stderr.splitlines()[-1]
    assert "bug" not in done.stderr
    assert sorted(path.name for path in tmp_path.iterdir() if path.is_file()) == ["space.json", "tokens.json"]
