"""``/v1/models`` is complete, although the router asks only some engines of a large fleet."""

import asyncio

import pytest

from kvmesh.router.engines.pool import LIST_AGE_MAX_S
from kvmesh.router.proxy.model_lister import ASKED_MIN
from tests.mesh.router.fleet import RoutedEngines, Stub, virtual

pytestmark = pytest.mark.slow  # sends requests over HTTP


def stubs(count=3 * ASKED_MIN, **fields):
    return [Stub("a", **fields) for _ in range(count)]


async def listed(fleet, router, key=""):
    """The context length of each model, or else the status."""
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    async with fleet.client.get(f"{router.url}/v1/models", headers=headers) as response:
        if not response.ok:
            return response.status
        return {card["id"]: card.get("max_model_len") for card in (await response.json())["data"]}


def asked(fleet):
    return sum(stub.checked.count("/v1/models") for stub in fleet.stubs)


@pytest.mark.parametrize("key", ["", "secret"])
@virtual
async def test_only_engines_that_differ_are_asked_beyond_the_first(key):
    odd = [Stub("b", context_tokens=8192, key=key), Stub("b", model="other", key=key), Stub("b", key=key)]
    odd[-1].adapters.add("lora")
    async with RoutedEngines(*stubs(key=key), *odd) as fleet:
        router = await fleet.router()
        await asyncio.sleep(1)
        assert await listed(fleet, router, key) == {"m": 8192, "other": None, "lora": None}

        before = asked(fleet)
        assert await listed(fleet, router, key) == {"m": 8192, "other": None, "lora": None}
        assert asked(fleet) - before == ASKED_MIN + len(odd)


@pytest.mark.parametrize("key", ["", "secret"])
@virtual
async def test_adapter_that_was_loaded_directly_appears_without_other_requests(key):
    async with RoutedEngines(*stubs(key=key)) as fleet:
        router = await fleet.router()
        assert await listed(fleet, router, key) == {"m": None}

        fleet.stubs[-1].adapters.add("lora")
        await asyncio.sleep(LIST_AGE_MAX_S + 1)
        assert await listed(fleet, router, key) == {"m": None, "lora": None}


@virtual
async def test_adapter_is_listed_as_long_as_any_engine_has_it():
    async with RoutedEngines(*stubs()) as fleet:
        for stub in fleet.stubs[-2:]:
            stub.adapters.add("lora")
        router = await fleet.router()

        for stub in fleet.stubs[-2:]:
            assert "lora" in await listed(fleet, router)
            stub.adapters.clear()
        assert "lora" not in await listed(fleet, router)


@virtual
async def test_client_gets_only_the_models_that_its_key_opens():
    async with RoutedEngines(*stubs(key="one"), *stubs(2, model="other", key="two")) as fleet:
        router = await fleet.router()
        for _ in range(2):
            answers = [await listed(fleet, router, key) for key in ("one", "two", "wrong", "")]
            assert answers == [{"m": None}, {"other": None}, 401, 401]


@virtual
async def test_open_engine_is_found_among_guarded_ones_of_its_model():
    async with RoutedEngines(*stubs(key="secret"), Stub("b")) as fleet:
        router = await fleet.router()
        assert await listed(fleet, router, "secret") == await listed(fleet, router) == {"m": None}
