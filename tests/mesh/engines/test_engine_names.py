"""The `engine_names` table lists every engine attribute that kvmesh reads through `getattr` with a default.

Each listed attribute must exist in the engine releases that the table gives for it."""

import ast
import logging
import re
import tomllib
from pathlib import Path

import pytest

from kvmesh.engines.notices import Notices
from kvmesh.engines.releases import NEWEST_TESTED, warn_if_untested
from kvmesh.engines.vllm.scheduler.request_tracker import REQUEST_FIELDS
from tests.mesh.engines.engine_names import NOT_OF_A_CLASS, READ
from tests.mesh.engines.engine_source import every_release

ROOT = Path(__file__).parents[3]
READERS = {"getattr": 3, "hasattr": 2, "_about": 2}
"""Functions that tolerate a missing attribute, and the number of positional arguments that they need for that."""


def strings_in(node, tree):
    """The strings that an expression can evaluate to, following the module's loops and assignments."""
    if isinstance(node, ast.Constant):
        return {node.value}
    if isinstance(node, ast.Tuple):
        return set().union(*(strings_in(element, tree) for element in node.elts))
    sources = []
    for scope in scopes_of(node, tree):
        for child in ast.walk(scope) if scope is not tree else tree.body:
            if isinstance(child, (ast.For, ast.comprehension)) and node.id in re.findall(
                r"\w+", ast.unparse(child.target)
            ):
                sources.append(child.iter.body if isinstance(child.iter, ast.IfExp) else child.iter)
            elif isinstance(child, ast.Assign) and ast.unparse(child.targets[0]) == node.id:
                sources.append(child.value)
        if sources := [source for source in sources if isinstance(source, (ast.Name, ast.Tuple))]:
            return set().union(*(strings_in(source, tree) for source in sources))
    return {f"<{node.id}>"}


def scopes_of(node, tree):
    """The loops and functions around a node, the innermost first, and the module."""
    kinds = (ast.For, ast.FunctionDef, ast.ListComp, ast.DictComp, ast.GeneratorExp, ast.Module)
    return [scope for scope in ast.walk(tree) if isinstance(scope, kinds) and node in ast.walk(scope)][::-1]


def read_with_default(engine):
    found = set()
    for path in (ROOT / "mesh/engines" / engine).rglob("*.py"):
        tree = ast.parse(path.read_text())
        for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
            if len(call.args) >= READERS.get(ast.unparse(call.func), 99):
                found |= strings_in(call.args[1], tree)
    return found


@pytest.mark.slow  # it parses the connectors
@pytest.mark.parametrize("engine", READ)
def test_attribute_table_lists_every_getattr_with_a_default(engine):
    listed = {name for read in READ[engine] for name in read.names.split()} | NOT_OF_A_CLASS[engine].keys()
    # "<name>": the parameter of `kinds._about`, and `REQUEST_FIELDS`, whose absence the connector reports.
    assert read_with_default(engine) - {"<name>", "<REQUEST_FIELDS>"} == listed


@pytest.mark.slow  # it reads an engine's source
@every_release("vllm", "sglang")
def test_engine_release_has_every_listed_attribute(release):
    reads = READ[release.engine]
    wrong = [
        f"{read.owners.split()[0]}.{name} is {'missing' if expected else 'there'}"
        for read in reads
        for name in read.names.split()
        if any(name in release.members(owner) for owner in read.owners.split())
        != (expected := read.since <= release.version < read.before)
    ]
    assert not wrong
    assert release.engine != "vllm" or set(REQUEST_FIELDS) <= release.members("Request")


@pytest.mark.parametrize(
    ("engine", "version", "warnings"),
    [("vLLM", "0.32.0+cpu", 0), ("vLLM", "0.36.0", 0), ("vLLM", "0.37.0rc1.dev5+g1", 1), ("vLLM", "1.0", 1),
     ("vLLM", "dev", 0), ("SGLang", "0.5.23.post1", 0), ("SGLang", "1.0.1", 0), ("SGLang", "1.0.2", 1)],
)  # fmt: skip
def test_a_release_newer_than_the_tested_ones_gets_one_warning(caplog, engine, version, warnings):
    notices = Notices(logging.getLogger("engine"))
    for _ in range(2):
        warn_if_untested(engine, version, notices)
    assert caplog.text.count(f"{engine} {version} is newer than") == warnings


@pytest.mark.parametrize("engine", NEWEST_TESTED)
def test_pyproject_extra_and_setup_mk_match_newest_tested_engine_release(engine):
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    major, minor, patch = NEWEST_TESTED[engine]
    assert extras[engine.lower()][0].endswith(f",<{major}.{minor + 1}")
    assert f"{engine.lower()}=={major}.{minor}.{patch}" in (ROOT / "setup.mk").read_text()
