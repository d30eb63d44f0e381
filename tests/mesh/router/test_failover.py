"""While a healthy engine can serve a request, its client gets the response. The tests run in virtual time."""

import asyncio

import pytest

from kvmesh.router.proxy.tries import TRIES_MAX
from tests.mesh.router.fleet import RoutedEngines, Stub, traffic, virtual

pytestmark = pytest.mark.slow  # many requests over HTTP

KEYS = pytest.mark.parametrize("key", ["", "secret"], ids=["open", "with an API key"])


def on_demand(names, **options):
    return [Stub(name, resolvable={"support"}, **options) for name in names]


def holders(fleet):
    return [stub for stub in fleet.stubs if stub.adapters]


async def burst(fleet, router, count, **fields):
    return await asyncio.gather(*(fleet.ask(router, patience_s=30, id=number, **fields) for number in range(count)))


@virtual
async def test_retry_leaves_a_broken_host_that_looks_better():
    broken = [Stub("a") for _ in range(8)]
    async with RoutedEngines(*broken, busy := Stub("b")) as fleet:
        for _ in range(20):
            fleet.spawn(fleet.ask(busy, seconds=60, patience_s=100))
        router = await fleet.router()
        for stub in broken:
            stub.mode = "fails"

        assert all(result.is_ok for result in await traffic(lambda: fleet.ask(router), 5, 4))
        assert 0 < sum(len(stub.asked) for stub in broken) <= 20


@virtual
async def test_request_that_fails_everywhere_does_not_visit_a_whole_fleet():
    async with RoutedEngines(*(Stub(str(number)) for number in range(12))) as fleet:
        result = await fleet.ask(await fleet.router(), poison=True, stream=False)
        assert (result.status, sum(len(stub.asked) for stub in fleet.stubs)) == (500, TRIES_MAX)


@KEYS
@pytest.mark.parametrize("overlap_s", [0, 15])
@pytest.mark.parametrize("model", ["m", "support"])
@virtual
async def test_no_request_fails_after_a_rollout(model, overlap_s, key):
    old, new = on_demand("ab", key=key)
    async with RoutedEngines(old) as fleet:
        router = await fleet.router()
        for _ in range(2):
            assert (await fleet.ask(router, model=model, key=key)).is_ok
            await asyncio.sleep(6)

        fleet.add(new)
        await asyncio.sleep(2)
        await new.start()
        await asyncio.sleep(overlap_s)
        await old.stop()

        new.checked.clear()
        assert all(result.is_ok for result in await burst(fleet, router, 20, model=model, key=key))
        assert new.checked.count("/v1/models") <= 6, "the requests do not share their checks"


@virtual
async def test_picker_finds_the_new_engine_of_a_rollout():
    async with RoutedEngines(old := Stub("a")) as fleet:
        router = await fleet.router()
        new = fleet.add(Stub("b"))
        await asyncio.sleep(2)

        await new.start()
        old.mode = "drains"
        await asyncio.sleep(0.6)
        assert (await fleet.ask(router, picks=True)).is_ok


@KEYS
@virtual
async def test_model_that_is_scaled_to_zero_gets_503_at_once_also_while_engines_start(key):
    async with RoutedEngines(only := on_demand("a", key=key)[0], other := Stub("b", model="other", key=key)) as fleet:
        router = await fleet.router()
        assert (await fleet.ask(router, model="support", key=key)).is_ok
        await only.stop()
        fleet.add(Stub("c"))
        fleet.cut_off([fleet.add(Stub("d", model="other"))], 1000)
        await asyncio.sleep(10)

        for model in ("m", "support"):
            assert (await fleet.ask(router, model=model, key=key, patience_s=0.5)).status == 503
        assert not other.asked


@KEYS
@virtual
async def test_adapter_spreads_under_load_and_outlives_its_engines(key):
    async with RoutedEngines(*on_demand("abcd", key=key)) as fleet:
        router = await fleet.router()
        assert (await fleet.ask(router, model="support", key=key)).is_ok
        await asyncio.sleep(6)

        assert all(result.is_ok for result in await burst(fleet, router, 40, model="support", key=key, seconds=3))
        assert max(len(stub.asked) for stub in fleet.stubs) <= 25

        for stub in holders(fleet)[:3]:
            await stub.stop()
        assert all(result.is_ok for result in await burst(fleet, router, 10, model="support", key=key))


@virtual
async def test_adapter_leaves_a_broken_host():
    async with RoutedEngines(*(broken := on_demand("a" * 8)), *on_demand("b")) as fleet:
        for stub in broken:
            stub.adapters.add("support")
            stub.mode = "fails"
        assert (await fleet.ask(await fleet.router(), model="support")).is_ok


@virtual
async def test_adapter_with_few_requests_stays_on_its_busy_engine():
    async with RoutedEngines(*on_demand("ab")) as fleet:
        router = await fleet.router()
        await fleet.ask(router, model="support")
        [holder] = holders(fleet)
        for _ in range(20):
            fleet.spawn(fleet.ask(holder, seconds=60, patience_s=100))
        await asyncio.sleep(6)

        for _ in range(5):
            assert (await fleet.ask(router, model="support")).is_ok
        assert holders(fleet) == [holder]


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
@virtual
async def test_engine_that_does_not_load_an_adapter_never_gets_its_requests(kind):
    """SGLang would answer them with its base model."""
    async with RoutedEngines(holder := on_demand("a")[0], other := Stub("b", kind=kind)) as fleet:
        holder.adapters.add("support")
        router = await fleet.router()
        assert all(result.is_ok for result in await burst(fleet, router, 20, model="support"))

        await holder.stop()
        assert {result.status for result in await burst(fleet, router, 20, model="support")} == {503}
        assert not other.asked
        assert 0 < other.checked.count("/tokenize") <= 2, "its refusal is not remembered"


@virtual
async def test_first_request_of_an_adapter_finds_its_base_model():
    others = [Stub(name, model=name) for name in "bcd"]
    async with RoutedEngines(*others, *on_demand("ae")) as fleet:
        router = await fleet.router()
        assert all(result.is_ok for result in await burst(fleet, router, 3, model="support"))
        assert (len(holders(fleet)), (await fleet.ask(router, model="typo")).status) == (1, 404)


@virtual
async def test_client_without_the_key_loads_no_adapter():
    async with RoutedEngines(*on_demand("ab", key="secret")) as fleet:
        router = await fleet.router()
        await fleet.ask(router, model="support", key="secret")
        await asyncio.sleep(6)
        await fleet.ask(router, key="secret")
        await holders(fleet)[0].stop()

        assert not (await fleet.ask(router, model="support", key="wrong")).is_ok
        assert not holders(fleet)
