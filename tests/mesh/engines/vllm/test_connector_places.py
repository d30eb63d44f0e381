"""`connector_places` classifies every function of a vLLM release that asks whether the engine has a connector."""

import ast
import re
from pathlib import Path

import pytest

from tests.mesh.engines.engine_source import every_release
from tests.mesh.engines.vllm import connector_places as known

pytestmark = pytest.mark.slow  # these tests parse vLLM's source
CONNECTOR_PACKAGE = Path(__file__).parents[4] / "mesh/engines/vllm"
OTHER_CONNECTORS = ("distributed/kv_transfer/kv_connector/v1/", "distributed/ec_transfer/ec_connector/")
ASKS = re.compile(
    r"\b(_?(kv|ec)_transfer_config|(has|is)_(kv|ec)_(transfer\w*|connector|consumer|producer)|get_(kv|ec)_connector"
    r"|use_kv_connector|_?kv_connector_(enabled|may_load_foreign_kv))\b"
)
SCHEDULER_ASKS = re.compile(rf"{ASKS.pattern}|\b(ec_)?connector\b")
"""Elsewhere, ``connector`` is also a layer of vision models."""
PATCHED_SINCE = {"get_transferred_mrope_position_delta": (0, 35), "_has_prompt_token_id_reuse_connector": (0, 36)}


def functions_that_ask(source, pattern=ASKS):
    """The functions with an attribute, a variable or a whole string that matches `pattern`."""
    found = set()
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, (ast.FunctionDef, ast.AsyncFunctionDef)):
            names = (getattr(node, field, None) for node in ast.walk(function) for field in ("attr", "id", "value"))
            if any(isinstance(name, str) and pattern.fullmatch(name) for name in names):
                found.add(function.name)
    return found


def places_in(release):
    places = set()
    for path, text in release.texts.items():
        pattern = SCHEDULER_ASKS if str(path).startswith("v1/core/") else ASKS
        may_ask = any(word in text for word in ("connector", "_transfer", "_consumer", "_producer"))  # faster than re
        if may_ask and not str(path).startswith(OTHER_CONNECTORS) and pattern.search(text):
            places |= {(str(path), function) for function in functions_that_ask(text, pattern)}
    return places


def patched_functions():
    """(owner, name) of each call of `patching.wrap`."""
    texts = "\n".join(path.read_text() for path in CONNECTOR_PACKAGE.rglob("*.py"))
    return re.findall(r'\bwrap\(\s*"([\w.:]+)",\s*"(\w+)"', texts)


def has_function(release, owner, name):
    """Whether the module of `owner` has its class, and defines or calls the function."""
    module, _, class_name = owner.partition(":")
    source = release.texts.get(Path(*module.split(".")[1:]).with_suffix(".py"), "")
    if class_name:
        return f"class {class_name}" in source and f"def {name}(" in source
    return f" {name}(" in source


def test_scanner_finds_attributes_and_names_in_strings_but_no_prose():
    source = """
def reads(config):
    return config.kv_transfer_config is None

async def guesses(config):
    return getattr(config, "ec_transfer_config", None)

def mentions():
    "Works without a kv_transfer_config."
"""
    assert functions_that_ask(source) == {"reads", "guesses"}


@every_release("vllm")
def test_every_place_that_asks_for_a_connector_is_classified(release):
    tables = (known.SWITCHED_OFF, *known.HARMLESS.values())
    rows = [row.split() for table in tables for row in table.strip().splitlines()]
    classified = {(path, function) for path, *functions in rows for function in functions}

    found = places_in(release)
    assert ("config/vllm.py", "_resolve_mm_embedding_inputs") in found
    assert not found - classified, "classify them in tests/mesh/engines/vllm/connector_places.py"


@every_release("vllm")
def test_release_has_every_function_that_kvmesh_wraps(release):
    patched = patched_functions()
    assert {name for _, name in patched} > PATCHED_SINCE.keys()

    for owner, name in patched:
        assert has_function(release, owner, name) == (release.version >= PATCHED_SINCE.get(name, ())), name
