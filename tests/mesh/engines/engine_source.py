"""Reads the source of vLLM and SGLang without importing it, so that any release can be checked on any machine."""

import ast
import functools
import importlib.util
import os
import re
from pathlib import Path

import pytest


class Release:
    """The source code of one release of vLLM or SGLang. `folder`: the directory of its Python package."""

    def __init__(self, folder):
        self.folder = folder
        self.engine = folder.name
        numbers = re.search(r"version = ['\"](\d+)\.(\d+)\.(\d+)", (folder / "_version.py").read_text())
        self.version = tuple(map(int, numbers.groups()))

    def __str__(self):
        return f"{self.engine} {'.'.join(map(str, self.version))}"

    @functools.cached_property
    def texts(self):
        return {path.relative_to(self.folder): path.read_text(errors="replace") for path in self.folder.rglob("*.py")}

    @functools.cached_property
    def _files_by_class(self):
        found = {}
        for path, text in self.texts.items():
            for name in re.findall(r"^class (\w+)", text, re.MULTILINE):
                found.setdefault(name, []).append(path)
        return found

    @functools.cache  # noqa: B019 - no leak: `Release` objects live for the whole test run
    def members(self, name, seen=()):
        """The fields, methods and attributes of every class called `name`, including inherited ones. `name` may denote
        a nested class, as in ``Outer.Inner``."""
        found = set()
        for path in self._files_by_class.get(name.partition(".")[0], ()) if name not in seen else ():
            nodes = [ast.parse(self.texts[path])]
            for part in name.split("."):
                nodes = [child for node in nodes for child in node.body if getattr(child, "name", None) == part]
            for node in nodes:
                methods = (child for child in node.body if isinstance(child, (ast.FunctionDef, ast.AsyncFunctionDef)))
                found |= {method.name for method in methods} | fields_of(node)
                found = found.union(*(self.members(ast.unparse(base), (*seen, name)) for base in node.bases))
        return found


def fields_of(node):
    """The names that a class assigns in its body, or to ``self``."""
    assigned = [target for statement in node.body for target in getattr(statement, "targets", ())]
    assigned += [statement.target for statement in node.body if isinstance(statement, ast.AnnAssign)]
    stores = (
        child for child in ast.walk(node) if isinstance(child, ast.Attribute) and isinstance(child.ctx, ast.Store)
    )
    return {target.id for target in assigned if isinstance(target, ast.Name)} | {
        store.attr for store in stores if ast.unparse(store.value) == "self"
    }


@functools.cache
def releases():
    """The vLLM and SGLang source trees listed in the environment variable ``KVMESH_RELEASES`` (set by
    ``make test-releases``), or else the installed packages."""
    if folders := os.environ.get("KVMESH_RELEASES", "").split():
        return [Release(Path(folder)) for folder in folders]
    specs = filter(None, map(importlib.util.find_spec, ("vllm", "sglang")))
    # A spec without an origin is a namespace package, such as the folder tests/vllm, and not an installed engine.
    return [Release(Path(spec.origin).parent) for spec in specs if spec.origin]


def every_release(*engines):
    chosen = [release for release in releases() if release.engine in engines]
    missing = pytest.param(None, marks=pytest.mark.skip(f"{' or '.join(engines)} is not installed: make test-releases"))
    return pytest.mark.parametrize("release", chosen or [missing], ids=str)
