"""When the router retries or aborts the in-flight requests of an unresponsive engine. The tests run in virtual time."""

import asyncio
import errno

import aiohttp
import pytest

from kvmesh.router.engines.engine_state import STALL_S
from kvmesh.router.http.connections import CONNECT_TIMEOUT_S, HOST_GONE_S, is_cut_off
from kvmesh.router.proxy.forwarding import HOLD_S
from tests.mesh.router.fleet import APIS, BROKEN, CHAT, RESPONSES, RoutedEngines, Stub, virtual

pytestmark = pytest.mark.slow  # minutes of polling, over HTTP


async def started(fleet, router, path=CHAT, **fields):
    """Start four requests, some of which go to the first engine."""
    requests = [asyncio.create_task(fleet.ask(router, path, patience_s=1000, **fields)) for _ in range(4)]
    await asyncio.sleep(1.5)
    assert fleet.stubs[0].open
    return requests


@pytest.mark.parametrize(("path", "stream"), [*((path, True) for path in APIS), (CHAT, False)])
@virtual
async def test_requests_with_no_output_yet_fail_over_when_their_engine_reports_a_stall(path, stream):
    async with RoutedEngines(frozen := Stub("a"), Stub("b")) as fleet:
        router, frozen.mode = await fleet.router(), "frozen"
        requests = await started(fleet, router, path, stream=stream, seconds=2)

        await asyncio.sleep(STALL_S - 4)
        assert frozen.open
        await asyncio.sleep(5)
        assert not frozen.open
        assert all(result.is_ok for result in await asyncio.gather(*requests))


@pytest.mark.parametrize("stall_timeout_s", [45, 120])
@virtual
async def test_stalled_streams_are_aborted_only_after_the_stall_timeout(stall_timeout_s):
    async with RoutedEngines(frozen := Stub("a"), Stub("b")) as fleet:
        requests = await started(fleet, await fleet.router(stall_timeout_s=stall_timeout_s), seconds=5)
        frozen.mode, streams = "frozen", frozen.open

        await asyncio.sleep(stall_timeout_s - 3)
        assert frozen.open == streams
        await asyncio.sleep(6)
        assert [task.result().status for task in requests].count(BROKEN) == streams


@pytest.mark.parametrize("has_output", [False, True])
@virtual
async def test_requests_on_a_stalled_engine_are_not_aborted_if_it_is_the_only_engine(has_output):
    async with RoutedEngines(only := Stub("a")) as fleet:
        router, only.mode = await fleet.router(), "works" if has_output else "frozen"
        requests = await started(fleet, router, seconds=5)
        only.mode = "frozen"

        await asyncio.sleep(100)
        refused = await fleet.ask(router)
        assert (refused.status, b"a is suspect: no progress" in refused.body, b"127.0" in refused.body) == (503, 1, 0)

        only.mode = "works"
        assert all(result.is_ok for result in await asyncio.gather(*requests))


@pytest.mark.parametrize("has_output", [False, True])
@pytest.mark.parametrize(("mode", "reports"), [("paused", "all"), ("frozen", "old")], ids=["pause", "inferred stall"])
@virtual
async def test_requests_are_not_aborted_when_an_engine_is_paused_or_only_suspected_stalled(mode, reports, has_output):
    async with RoutedEngines(still := Stub("a", reports=reports), Stub("b", reports=reports)) as fleet:
        router, still.mode = await fleet.router(stall_timeout_s=40), "works" if has_output else "frozen"
        requests = await started(fleet, router, seconds=5)
        still.mode, waiting = mode, still.open
        fleet.spawn(router.engines.watch_sleep())

        await asyncio.sleep(70)
        still.mode = "works"
        assert all(result.is_ok for result in await asyncio.gather(*requests))
        assert len(still.asked) == waiting
        assert len(fleet.stubs[1].asked) == 4 - waiting


@virtual
async def test_single_slow_health_check_does_not_abort_requests():
    async with RoutedEngines(late := Stub("a", reports="old"), other := Stub("b", reports="old")) as fleet:
        router, late.mode = await fleet.router(), "frozen"  # simulates a long prefill
        requests = await started(fleet, router, seconds=2)

        late.lists_models.clear()
        await asyncio.sleep(10)
        assert router.stats()["state_changes"]["down"] == 1

        late.lists_models.set()
        late.mode = "works"
        assert all(result.is_ok for result in await asyncio.gather(*requests))
        assert len(late.asked) + len(other.asked) == 4


@pytest.mark.parametrize("has_output", [False, True])
@virtual
async def test_short_outage_moves_requests_without_output_and_ends_no_stream(has_output):
    async with RoutedEngines(far := Stub("a", reports=""), Stub("b", reports="")) as fleet:
        router, far.mode = await fleet.router(), "works" if has_output else "frozen"
        requests = await started(fleet, router, seconds=5)
        far.mode, waiting = "frozen", far.open

        far.lists_models.clear()
        router.engines.all()[0].unreachable("timeout", is_cut_off=True)
        await asyncio.sleep(5)
        assert far.open == (waiting if has_output else 0)

        far.lists_models.set()
        far.mode = "works"
        assert all(result.is_ok for result in await asyncio.gather(*requests))


@pytest.mark.parametrize(
    ("kind", "mode", "state"),
    [("sglang", "frozen", "suspect"), ("sglang", "paused", "asleep"), ("sglang 0.4.0", "frozen", "asleep")],
)
@virtual
async def test_sglang_that_is_not_ready_is_paused_unless_its_connector_denies_it(kind, mode, state):
    async with RoutedEngines(still := Stub("a", kind=kind), Stub("b")) as fleet:
        router = await fleet.router(stall_timeout_s=40)
        fleet.spawn(router.engines.watch_sleep())
        requests = await started(fleet, router, seconds=5)
        still.mode = mode

        await asyncio.sleep(STALL_S - 5)
        assert [engine.node for engine in router.engines.eligible("m")] == ["b"]

        await asyncio.sleep(20)
        assert router.engines.all()[0].state.name == state

        still.mode = "works"
        assert all(result.is_ok for result in await asyncio.gather(*requests)) == (state == "asleep")


@virtual
async def test_short_outage_does_not_abort_a_queued_request_whose_response_has_begun():
    async with RoutedEngines(far := Stub("a", reports=""), Stub("b", reports="")) as fleet:
        router = await fleet.router()
        far.mode = "frozen"  # simulates a long queue
        requests = await started(fleet, router)
        await asyncio.sleep(HOLD_S)

        fleet.cut_off([far], 12)
        far.mode = "works"
        assert all(result.is_ok for result in await asyncio.gather(*requests))


@pytest.mark.parametrize("stall_s", [3, 60])
@virtual
async def test_request_outlasts_a_stall_of_the_router_during_its_connect(stall_s):
    async with RoutedEngines(Stub("a")) as fleet:
        router = await fleet.router()
        fleet.stall_s = stall_s

        results = await asyncio.gather(*(fleet.ask(router, patience_s=100) for _ in range(4)))
        assert all(result.is_ok for result in results)
        assert (fleet.stall_s, router.stats()["retries"], router.engines.changes.total()) == (0, 0, 0)


@pytest.mark.parametrize(("engines", "has_route"), [(1, True), (1, False), (20, True)])
@virtual
async def test_request_gets_503_if_an_outage_lasts(engines, has_route):
    async with RoutedEngines(*(Stub(str(number)) for number in range(engines))) as fleet:
        router = await fleet.router()
        fleet.cut_off(fleet.stubs, 1000, has_route=has_route)
        await asyncio.sleep(5)  # until no pooled connection is left

        assert (await fleet.ask(router, patience_s=HOST_GONE_S + 3 * CONNECT_TIMEOUT_S)).status == 503
        assert (await fleet.ask(router, patience_s=engines * CONNECT_TIMEOUT_S + 1)).status == 503


@pytest.mark.parametrize("why", ["the other sleeps", "known stored response", "unknown stored response"])
@virtual
async def test_request_waits_out_an_outage_of_the_only_engine_that_can_serve_it(why):
    async with RoutedEngines(far := Stub("a"), other := Stub("b", kind="sglang")) as fleet:
        router = await fleet.router()
        far.stored_responses.add("resp_1")
        fields = {"previous_response_id": "resp_1"}
        if why == "the other sleeps":
            other.mode = "paused"
            fields = {}
        elif why == "known stored response":
            router.selector.stored.add(b'{"id":"resp_1"}', far.url)

        fleet.cut_off([far], 14)
        await asyncio.sleep(8)
        assert (await fleet.ask(router, RESPONSES, patience_s=15, **fields)).is_ok


@virtual
async def test_request_goes_to_a_paused_engine_if_the_outage_of_the_other_lasts():
    async with RoutedEngines(far := Stub("a"), paused := Stub("b", kind="sglang")) as fleet:
        router = await fleet.router()
        paused.mode = "paused"
        await asyncio.sleep(1)

        fleet.cut_off([far], 1000, has_route=False)
        for _ in range(4):
            fleet.spawn(fleet.ask(router, patience_s=100))
        await asyncio.sleep(HOST_GONE_S + 2)
        assert paused.open >= 3  # one request may use a pooled connection, which TCP would close


def test_only_connect_timeout_or_no_route_counts_as_an_unreachable_host():
    def failed(number):
        return aiohttp.ClientConnectorError(None, OSError(number, "error"))

    errors = (aiohttp.ConnectionTimeoutError(), failed(errno.EHOSTUNREACH), failed(errno.ECONNREFUSED), TimeoutError())
    assert list(map(is_cut_off, errors)) == [True, True, False, False]
