"""Both engine clients convert a request for the vLLM release that the engine reports.

``test_against_vllm.py`` checks the conversions themselves against the installed release."""

import asyncio

import aiohttp
import msgspec
import pytest
from aiohttp import web

from kvmesh.client.engine_api import Engine
from kvmesh.prompts.body import RESPONSES, Body
from kvmesh.prompts.tokenizer_client import TokenizerClient
from kvmesh.prompts.tokenizing import TokenPlan
from kvmesh.prompts.vllm_release import OLDEST, release_in
from tests.mesh.prompts.tool_requests import PATCH, SEARCH, accepted_by, namespace, with_tools
from tests.support.engine import StubEngine

REQUESTS = accepted_by((0, 36))
NEW_TOOLS = with_tools(SEARCH, namespace(PATCH))
both_clients = pytest.mark.parametrize("client", ["async", "blocking"])


def plan_of(request):
    return TokenPlan(RESPONSES, msgspec.convert(request, Body), b"{}")


async def tokenized_tools(client, stub, request):
    """The names of the tools that the engine's ``/tokenize`` receives."""
    stub.key = "secret"
    if client == "blocking":
        await asyncio.to_thread(Engine(stub.url, stub.key).tokens, plan_of(request))
    else:
        async with aiohttp.ClientSession() as session:
            await TokenizerClient(session, 10).tokens(stub.url, plan_of(request), {"Authorization": "Bearer secret"})

    path, document, _ = stub.asked[-1]
    assert path == "/tokenize"
    return [tool["function"]["name"] for tool in document["tools"]]


@both_clients
@pytest.mark.parametrize(
    ("version", "names"),
    [
        ("0.34.1", ["read"]),
        ("0.35.0+cpu", ["read", "tool_search"]),
        ("0.36.0rc1", ["read", "tool_search", "tasks__patch"]),
        ("1.0.0", ["read", "tool_search", "tasks__patch"]),
    ],
)
def test_tools_are_converted_for_the_release_of_the_engine(client, version, names):
    async def scene():
        async with StubEngine() as stub:
            stub.version = version
            assert await tokenized_tools(client, stub, NEW_TOOLS) == names

    asyncio.run(scene())


@both_clients
@pytest.mark.parametrize("status", [200, 403, 404, 500])
def test_engine_without_a_version_gets_the_oldest_conversion(client, status):
    async def scene():
        async with StubEngine() as stub:
            stub.handler = lambda path, _: web.Response(status=status, text="<html>") if path == "/version" else None
            assert await tokenized_tools(client, stub, NEW_TOOLS) == ["read"]

    asyncio.run(scene())


@both_clients
def test_version_is_not_requested_for_plain_functions(client):
    async def scene():
        async with StubEngine() as stub:
            await tokenized_tools(client, stub, with_tools())
            assert "/version" not in stub.paths()

    asyncio.run(scene())


@pytest.mark.parametrize("response", [b"", b"[]", b'{"version": 1}', b'{"version": "dev"}', b'{"version": "\xff"}'])
def test_unreadable_version_counts_as_the_oldest_release(response):
    assert release_in(response) == OLDEST


def corrupted(value):
    """Copies of a JSON value, each with one part replaced by a value of another type."""
    yield from (None, 1, [[]], {"a": {}})
    if isinstance(value, dict):
        for name, field in value.items():
            yield from (value | {name: wrong} for wrong in corrupted(field))
    elif isinstance(value, list):
        for index, entry in enumerate(value):
            yield from ([*value[:index], wrong, *value[index + 1 :]] for wrong in corrupted(entry))


@pytest.mark.parametrize("case", REQUESTS)
def test_malformed_tools_are_left_for_the_engine_to_reject(case):
    assert plan_of(REQUESTS[case]).depends_on_release

    for request in corrupted(REQUESTS[case]):
        try:
            plan = plan_of(request)
        except msgspec.ValidationError:
            continue
        assert list(plan.for_release((0, 36)).queries())
