"""A request that crashes engines costs at most three, and the requests beside it are served. In virtual time."""

import asyncio

import pytest
from aiohttp import web

from kvmesh.router.engines.crashes import REMEMBERED_S, digest_of
from tests.mesh.router.fleet import RoutedEngines, Stub, virtual

pytestmark = pytest.mark.slow  # many requests over HTTP


def stubs(count=8, kind=Stub):
    return [kind(f"host-{number}") for number in range(count)]


def crashes(fleet):
    return sum(stub.crashes for stub in fleet.stubs)


async def repeat(fleet, router, times=10, **fields):
    """As an SDK or a coding agent does."""
    for _ in range(times):
        result = await fleet.ask(router, patience_s=100, **{"seconds": 2} | fields)
        await asyncio.sleep(0.5)
    return result


class BehindSidecar(Stub):
    """Its ``/health`` says nothing about the engine."""

    health_status = 200

    async def _describe(self, request):
        if request.path == "/health":
            return web.Response(status=self.health_status)
        return await super()._describe(request)


class WithoutHealth(BehindSidecar):
    health_status = 404


class WithFatalTokenizer(Stub):
    async def _describe(self, request):
        if request.path == "/tokenize":
            self.crash()
            request.transport.abort()
        return await super()._describe(request)


@pytest.mark.parametrize("picks", [False, True], ids=["proxy", "picker"])
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("when", ["early", "late"])
@virtual
async def test_repeated_request_crashes_three_engines(when, stream, picks):
    async with RoutedEngines(*stubs()) as fleet:
        router = await fleet.router()
        result = await repeat(fleet, router, 16, crashes=when, stream=stream, picks=picks)

        assert (crashes(fleet), result.status, b"crashed" in result.body) == (3, 422, True)
        assert (await fleet.ask(router)).is_ok


@pytest.mark.parametrize(("kind", "picks"), [(BehindSidecar, True), (WithoutHealth, False)])
@virtual
async def test_engine_counts_although_its_server_exits_only_later(kind, picks):
    async with RoutedEngines(*stubs(kind=kind)) as fleet:
        result = await repeat(fleet, await fleet.router(), 20, crashes="early", picks=picks)
        assert (crashes(fleet), result.status) == (3, 422)


@virtual
async def test_engine_that_dies_while_it_tokenizes_counts():
    async with RoutedEngines(*stubs(kind=WithFatalTokenizer)) as fleet:
        await repeat(fleet, await fleet.router(), crashes="early", messages=[{"role": "user", "content": "hi"}])
        assert crashes(fleet) == 3


@virtual
async def test_concurrent_repeats_crash_no_more_engines():
    async with RoutedEngines(*stubs()) as fleet:
        router = await fleet.router()
        await repeat(fleet, router, 1, crashes="late")
        await asyncio.gather(*(repeat(fleet, router, 4, crashes="late") for _ in range(6)))
        assert crashes(fleet) == 3


@pytest.mark.long
@virtual
async def test_restarted_engine_counts_again_until_ten_minutes_have_passed():
    async with RoutedEngines(only := Stub("a")) as fleet:
        router = await fleet.router()

        async def repeat_after_restarts(times):
            for _ in range(times):
                await repeat(fleet, router, 1, crashes="early")
                await asyncio.sleep(10)
                await only.start()
                await asyncio.sleep(6)

        await repeat_after_restarts(5)
        assert only.crashes == 3

        await asyncio.sleep(REMEMBERED_S)
        await repeat_after_restarts(1)
        assert only.crashes == 4


@virtual
async def test_errors_of_engines_that_stay_up_do_not_count():
    async with RoutedEngines(*stubs(4)) as fleet:
        router = await fleet.router()
        for stub in fleet.stubs:
            stub.mode = "fails"
        assert (await repeat(fleet, router, 3, stream=False)).status == 500

        for stub in fleet.stubs:
            stub.mode = "works"
        assert (await repeat(fleet, router, 1, stream=False)).is_ok


@pytest.mark.parametrize("engines", [4, 6])
@virtual
async def test_requests_beside_it_are_served(engines):
    async with RoutedEngines(*stubs(engines)) as fleet:
        router = await fleet.router()
        asking = (fleet.ask(router, id=number, stream=False, seconds=6, patience_s=100) for number in range(30))
        innocent = asyncio.gather(*asking)
        await asyncio.sleep(0.2)

        await repeat(fleet, router, 3, crashes="late", stream=False)
        assert ([result.status for result in await innocent], crashes(fleet)) == ([200] * 30, 3)


@virtual
async def test_request_is_not_blamed_for_engines_that_were_dead_before():
    async with RoutedEngines(*(dead := stubs(5)), busy := Stub("other")) as fleet:
        for _ in range(20):
            fleet.spawn(fleet.ask(busy, seconds=60, patience_s=100))
        router = await fleet.router()
        for stub in dead:
            stub.crash()
        assert (await fleet.ask(router)).is_ok


@virtual
async def test_equal_requests_on_a_host_that_dies_are_no_repeats():
    async with RoutedEngines(*(host := [Stub("a") for _ in range(8)]), Stub("b")) as fleet:
        router = await fleet.router()
        results = asyncio.gather(*(fleet.ask(router, stream=False, seconds=3, patience_s=30) for _ in range(18)))
        await asyncio.sleep(0.5)

        for stub in host:
            stub.crash()
        assert all(result.is_ok for result in await results)


def test_form_is_known_again_under_a_new_boundary():
    def form(boundary, audio):
        return b"--%s\r\nContent-Disposition: form-data; name=file\r\n\r\n%s\r\n--%s--\r\n" % (
            boundary,
            audio,
            boundary,
        )

    first, repeated, other = (digest_of("/", form(*parts)) for parts in ((b"x1", b"a"), (b"y2", b"a"), (b"x1", b"b")))
    assert first == repeated != other
