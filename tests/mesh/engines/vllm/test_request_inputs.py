"""`request_inputs` classifies every request input that a vLLM release reads by whether it changes the KV cache."""

import ast
import re

import pytest

from tests.mesh.engines.engine_source import every_release, fields_of
from tests.mesh.engines.vllm import request_inputs as known

pytestmark = pytest.mark.slow  # these tests parse vLLM's source
OTHER_CONNECTORS = ("distributed/kv_transfer/kv_connector/v1/", "v1/kv_offload/")
ADVICE = "classify them in tests/mesh/engines/vllm/request_inputs.py"


def keys_read(source, name, constants):
    """The keys that a module reads of the dictionaries called `name`, also through other variables."""
    found = set()
    for function in (
        node for node in ast.walk(ast.parse(source)) if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
    ):
        nodes, aliases = list(ast.walk(function)), {name}

        def is_it(node, aliases=aliases):
            """Whether an expression is the dictionary `name`, an alias or a copy of it."""
            if isinstance(node, ast.BoolOp):
                return any(map(is_it, node.values))
            if isinstance(node, ast.IfExp):
                return is_it(node.body) or is_it(node.orelse)
            if isinstance(node, ast.Call):
                is_copy = ast.unparse(node.func) == "dict" and any(map(is_it, node.args))
                return is_copy or any(
                    isinstance(argument, ast.Constant) and argument.value == name for argument in node.args
                )
            if isinstance(node, ast.Subscript):
                return getattr(node.slice, "value", None) == name
            if isinstance(node, ast.NamedExpr):
                return is_it(node.value)
            return getattr(node, "attr", None) == name or getattr(node, "id", None) in aliases

        for node in nodes:
            if isinstance(node, (ast.Assign, ast.AnnAssign, ast.NamedExpr)) and is_it(node.value):
                aliases.add(ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target))
        for owner, key in filter(None, map(access, nodes)):
            if is_it(owner):
                text = ast.unparse(key)
                found.add(
                    key.value if isinstance(key, ast.Constant) else constants.get(text.split(".")[-1], f"<{text}>")
                )
    return found


def access(node):
    """(dictionary, key) of ``d[k]``, ``d.get(k)``, ``d.pop(k)`` and ``k in d``."""
    if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Load):
        return node.value, node.slice
    if isinstance(node, ast.Call) and getattr(node.func, "attr", None) in ("get", "pop") and node.args:
        return node.func.value, node.args[0]
    if isinstance(node, ast.Compare) and isinstance(node.ops[0], (ast.In, ast.NotIn)):
        return node.comparators[0], node.left
    return None


def keys_in(release, name):
    texts = [text for path, text in release.texts.items() if not str(path).startswith(OTHER_CONNECTORS)]
    constants = dict(re.findall(r'^([A-Z_]+)(?:: \w+)? = "(\w+)"$', "\n".join(texts), re.MULTILINE))
    return set().union(*(keys_read(text, name, constants) for text in texts if name in text))


def test_source_scanner_finds_dict_keys_read_by_get_pop_subscript_or_in():
    source = """
def read(request, other):
    params = getattr(request, "kv_transfer_params", None) or {}
    return params.get(A), params.pop("b"), request.kv_transfer_params["c"], "d" in params, params[e], other["f"]
"""
    assert keys_read(source, "kv_transfer_params", {"A": "a"}) == {"a", "b", "c", "d", "<e>"}


@every_release("vllm")
def test_every_kv_transfer_params_key_is_classified_as_affecting_kv_or_not(release):
    found = keys_in(release, "kv_transfer_params")
    assert "do_remote_prefill" in found
    assert ("mrope_position_delta" in found) == (release.version >= (0, 35))
    assert not found - {*known.TRANSFER_PARAMS_THAT_CHANGE, *known.TRANSFER_PARAMS_THAT_DO_NOT.split()}, ADVICE


@every_release("vllm")
def test_every_extra_args_key_is_classified_as_affecting_kv_or_not(release):
    found = keys_in(release, "extra_args")
    assert "kv_transfer_params" in found
    assert not found - {*known.EXTRA_ARGS_THAT_CHANGE, *known.EXTRA_ARGS_THAT_DO_NOT.split()}, ADVICE


@every_release("vllm")
def test_every_request_field_is_classified_as_affecting_kv_or_not(release):
    tree = ast.parse((release.folder / "v1/request.py").read_text())
    [found] = [fields_of(node) for node in tree.body if getattr(node, "name", None) == "Request"]
    assert "cache_salt" in found
    assert not found - {*known.FIELDS_THAT_CHANGE, *known.FIELDS_THAT_DO_NOT.split()}, ADVICE
