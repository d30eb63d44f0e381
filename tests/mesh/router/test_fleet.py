"""Routing while engines freeze, fail, drain, restart and scale, in virtual time.

Individual scenarios come first, followed by seeded random fault-injection tests."""

import asyncio
import itertools
import json
import random
import time

import pytest

from kvmesh.router.engines.engine_state import FORGET_S, REST_MAX_S, STALL_S
from kvmesh.router.http.connections import CONNECT_TIMEOUT_S, HOST_GONE_S
from tests.mesh.router.fleet import APIS, CHAT, MESSAGES, WATCHDOG_S, RoutedEngines, Stub, traffic, virtual

pytestmark = pytest.mark.slow  # hundreds of requests over HTTP


@virtual
async def test_engine_that_is_shutting_down_is_not_polled_for_sleep_status():
    async with RoutedEngines(leaving := Stub("a"), Stub("b")) as fleet:
        leaving.mode = "drains"
        fleet.spawn((await fleet.router()).engines.watch_sleep())
        await asyncio.sleep(3)
    assert ["/is_sleeping" in stub.checked for stub in fleet.stubs] == [False, True]


@pytest.mark.long
@pytest.mark.parametrize("picks", [False, True], ids=["proxy", "picker"])
@pytest.mark.parametrize(("mode", "path"), [*(("fails", path) for path in APIS), ("drains", CHAT)])
@virtual
async def test_engine_that_fails_mid_stream_receives_only_probe_requests(picks, mode, path, caplog):
    async with RoutedEngines(broken := Stub("a", reports=""), Stub("b", reports=""), Stub("c", reports="")) as fleet:
        router, broken.mode = await fleet.router(), mode
        results = await traffic(lambda: fleet.ask(router, path, picks=picks), 5, 40)
    assert (len(broken.asked), sum(not result.is_ok for result in results)) == (6, 6 if picks else 0)
    assert caplog.text.count("on a is suspect") == router.stats()["state_changes"]["suspect"] == 1


@pytest.mark.long
@pytest.mark.parametrize("picks", [False, True], ids=["proxy", "picker"])
@pytest.mark.parametrize(
    ("path", "stream", "reports"), [*((path, True, "") for path in APIS), (CHAT, False, "old"), (CHAT, True, "all")]
)
@virtual
async def test_frozen_engine_stays_out_of_rotation_after_its_clients_disconnect(picks, path, stream, reports):
    async with RoutedEngines(frozen := Stub("a", reports=reports), Stub("b", reports=reports)) as fleet:
        router, frozen.mode = await fleet.router(), "frozen"
        results = await traffic(lambda: fleet.ask(router, path, picks=picks, stream=stream), 5, 42)
    assert sum(not result.is_ok for result in results[-30:]) <= (reports != "all")


@virtual
async def test_poison_request_that_fails_on_every_engine_marks_none_unhealthy():
    async with RoutedEngines(Stub("a"), Stub("b")) as fleet:
        router = await fleet.router()
        await traffic(lambda: fleet.ask(router, poison=True), 5, 4)
    assert [(row["state"], row["failures"]) for row in router.stats()["engines"]] == [("up", 0)] * 2
    assert [len(stub.asked) for stub in fleet.stubs] == [20, 20]


@virtual
async def test_retry_avoids_the_engines_that_the_router_has_seen_fail():
    broken = [Stub(name) for name in "abcd"]
    async with RoutedEngines(*broken, Stub("e")) as fleet:
        router = await fleet.router()
        for stub in broken:
            stub.mode = "fails"
        results = await traffic(lambda: fleet.ask(router), 5, 4)

    assert all(result.is_ok for result in results)


@pytest.mark.long
@pytest.mark.parametrize("reports", ["all", "old"])
@virtual
async def test_new_router_avoids_an_engine_saturated_by_requests_from_elsewhere(reports):
    async with RoutedEngines(full := Stub("a", 32, reports), idle := Stub("b", 32, reports)) as fleet:
        for _ in range(32):
            fleet.spawn(fleet.ask(full, seconds=20, patience_s=30))
        router = await fleet.router()
        await traffic(lambda: fleet.ask(router, seconds=2), 16, 1)
    assert len(idle.asked) == 16


@virtual
async def test_load_is_balanced_by_capacity_across_engines_with_different_slot_counts():
    async with RoutedEngines(Stub("big", 32), Stub("small", 8)) as fleet:
        router = await fleet.router()
        assert all(result.is_ok for result in await traffic(lambda: fleet.ask(router, seconds=6, patience_s=7), 12, 3))


@pytest.mark.long
@pytest.mark.parametrize(("reports", "patience_s"), [("all", 5), ("old", 12), ("", 12)])
@virtual
async def test_router_returns_429_when_the_wait_for_a_batch_slot_exceeds_max_wait(reports, patience_s):
    async with RoutedEngines(Stub("a", 8, reports)) as fleet:
        router = await fleet.router(max_wait_s=2)
        results = await traffic(lambda: fleet.ask(router, MESSAGES, seconds=2, patience_s=patience_s + 2), 16, 6)
    assert {result.status for result in results} == {200, 429}
    error = json.loads(next(result.body for result in results if result.status == 429))
    assert (error["type"], error["error"]["type"]) == ("error", "rate_limit_error")


@pytest.mark.parametrize("reports", ["all", ""])
@virtual
async def test_a_model_without_a_live_engine_gets_503(reports):
    async with RoutedEngines(only := Stub("a"), Stub("b", model="other")) as fleet:
        router, only.reports = await fleet.router(), reports
        async with fleet.client.get(f"{router.url}/v1/models") as response:  # the engines compress their lists
            assert len((await response.json())["data"]) == 2
        await only.stop()
        for wait_s in (0, 20, FORGET_S):
            await asyncio.sleep(wait_s)
            result = await fleet.ask(router)
            assert (result.status, result.headers["Retry-After"], b"127.0" in result.body) == (503, "5", False)
        assert (len(router.engines.all()), router.stats()["unavailable_models"]) == (1, 1)


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
@virtual
async def test_two_routers_keep_their_invariants_under_random_faults(seed, rng):
    rng.seed(f"{rng.random()} {seed}")
    random.seed(rng.random())
    async with RoutedEngines(
        *(Stub(name, slots) for name, slots in zip("abcd", (8, 16, 24, 32), strict=True))
    ) as fleet:
        routers = [await fleet.router(), await fleet.router()]
        request_ids = itertools.count()

        async def serve(seconds):
            """Send traffic. Returns the results of the clients that wait, and the requests that each engine got."""
            before = [len(stub.asked) for stub in fleet.stubs]

            async def ask():
                leaves = rng.random() < 0.1
                fields = {"id": next(request_ids), "stream": rng.random() < 0.7, "seconds": rng.choice((1, 2, 3))}
                router = rng.choice(routers)
                result = await fleet.ask(router, rng.choice(APIS), patience_s=0.5 if leaves else 8, **fields)

                assert result.is_ok or not result.status, "a request that could be retried has failed"
                return None if leaves else result

            results = [result for result in await traffic(ask, 2, int(seconds)) if result is not None]
            return results, {stub: len(stub.asked) - old for stub, old in zip(fleet.stubs, before, strict=True)}

        async def wait_patiently(stub):
            """Send requests from clients that do not time out, while `stub` is the only broken engine."""
            waiting = [asyncio.create_task(fleet.ask(router, seconds=3, patience_s=1000)) for router in routers * 4]
            await asyncio.sleep(STALL_S + 3)
            if stub.mode != "frozen" or stub.reports == "all":
                assert not stub.without_output, "a request waits at an engine that is known not to answer"
            await asyncio.sleep(50)
            assert all(task.result().is_ok for task in waiting if task.done()), "a request was ended without need"
            for task in waiting:
                task.cancel()
            await asyncio.wait(waiting)

        for _ in range(3):
            broken = rng.sample(fleet.stubs, rng.choice((1, 2)))
            for stub in broken:
                for member in fleet.stubs:
                    member.reports = rng.choice(("all", "all", "old", "")) if member.runner else member.reports
                stub.mode = rng.choice(("fails", "frozen", "drains", "exits"))
                if stub.mode == "exits":
                    await stub.stop()
                print(f"{time.monotonic():.0f}", [(stub.name, stub.mode, stub.reports) for stub in fleet.stubs])
                await asyncio.gather(serve(90), *([wait_patiently(stub)] if stub is broken[0] else []))

            results, asked = await serve(REST_MAX_S)
            assert all(result.is_ok or not result.status for result in results), "a request fails at known faults"
            assert all(asked[stub] <= 4 * len(routers) for stub in broken), "a broken engine gets more than probes"
            assert sum(not result.is_ok for result in results) <= sum(
                asked[stub] for stub in broken if stub.mode == "frozen"
            )
            for stub in broken:
                await stub.start()
            await asyncio.sleep(REST_MAX_S)
            results, asked = await serve(60)
            assert all(result.is_ok for result in results)
            assert min(asked.values()) >= 10, "a recovered engine does not get its share"
            await asyncio.sleep(1)
            engines = [engine for router in routers for engine in router.engines.all()]
            assert [(engine.running_requests, engine.state._streams, engine.state.name) for engine in engines] == [
                (0, 0, "up")
            ] * 8


class PassingFaults:
    """Transient faults that a direct request to a suitable engine survives, within the router's documented limits."""

    STALL_TIMEOUT_S = 40

    def __init__(self, fleet, rng):
        self._fleet = fleet
        self._rng = rng

    async def outage_of_the_router(self):
        await self._outage(self._fleet.stubs)

    async def outage_of_the_longest_context(self):
        await self._outage(self._fleet.stubs[-1:])

    async def outage_of_some_hosts(self):
        await self._outage(self._rng.sample(self._fleet.stubs, 2))

    async def stall_of_the_router(self):
        for _ in range(3):
            self._fleet.stall_s = CONNECT_TIMEOUT_S * self._rng.uniform(1.1, 3)
            await asyncio.sleep(10)
        self._fleet.stall_s = 0

    async def pause(self):
        paused = self._rng.sample(self._fleet.stubs, 3)
        for stub in paused:
            stub.mode = "paused"

        await asyncio.sleep(self.STALL_TIMEOUT_S + 5)
        for stub in paused:
            stub.mode = "works"

    async def hang(self):
        hung = self._fleet.stubs[:2]
        for stub in hung:
            stub.mode = "frozen"

        await asyncio.sleep(STALL_S + 3)
        assert not any(stub.without_output for stub in hung), "a request waits at a hung engine"
        for stub in hung:
            stub.mode = "works"

    async def _outage(self, stubs):
        seconds = self._rng.uniform(5, HOST_GONE_S - 3)
        self._fleet.cut_off(stubs, seconds, has_route=self._rng.random() < 0.5)
        await asyncio.sleep(seconds)

    ALL = (outage_of_the_router, outage_of_the_longest_context, outage_of_some_hosts, stall_of_the_router, pause, hang)


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
@virtual
async def test_request_that_would_succeed_directly_succeeds_and_none_waits_at_a_hung_engine(seed, rng):
    rng.seed(f"{rng.random()} {seed}")
    random.seed(rng.random())
    stubs = (
        Stub("a", context_tokens=2048, kind="sglang"),
        Stub("b", context_tokens=4096),
        Stub("c", context_tokens=4096, kind="sglang 0.4.0"),
        Stub("d", context_tokens=8192, kind=rng.choice(("vllm", "sglang"))),
    )
    async with RoutedEngines(*stubs) as fleet:
        router = await fleet.router(stall_timeout_s=PassingFaults.STALL_TIMEOUT_S)
        fleet.spawn(router.engines.watch_sleep())

        async def ask():
            """Send a request that engine d could serve: d never hangs, and its context is long enough."""
            path = rng.choice(APIS)
            length_field = rng.choice(("max_tokens", "tokens"))  # the router can read only max_tokens
            fields = {"stream": rng.random() < 0.7, "seconds": rng.choice((1, 3, 8)), "patience_s": 200}
            fields[length_field] = rng.choice((100, 100, 3000, 6000))
            return await fleet.ask(router, path, **fields)

        async def inject(fault):
            await asyncio.sleep(2)
            await fault(PassingFaults(fleet, rng))

        for fault in rng.sample(PassingFaults.ALL, len(PassingFaults.ALL)):
            results, _ = await asyncio.gather(traffic(ask, 4, 12), inject(fault))
            assert [result[:2] for result in results if not result.is_ok] == [], fault.__name__

            await asyncio.sleep(10)
            for engine in router.engines.all():
                assert engine.state.admits("", time.monotonic()), fault.__name__
                assert not engine.running_requests, fault.__name__


class LastingFaults:
    """Faults of a fleet with hosts of several engines, through all of which some engine can serve each request.

    The model "m" and its adapter have three hosts, and "solo" and its adapter one engine."""

    MODELS = ("m", "m", "m-adapter", "solo", "solo-adapter")

    def __init__(self, fleet, routers, rng, key):
        self._fleet = fleet
        self._routers = routers
        self._rng = rng
        self._key = key

    @staticmethod
    def stub(host, model, key):
        return Stub(host, model=model, key=key, resolvable={f"{model}-adapter"})

    async def host_fails_its_requests(self):
        for stub in self._on("a"):
            stub.mode = "fails"

    async def host_loses_its_gpus(self):
        for stub in self._on("a"):
            stub.crash()

    async def all_hosts_but_one_break(self):
        for host in self._rng.sample("abc", 2):
            mode = self._rng.choice(("fails", "drains"))
            for stub in self._on(host):
                stub.mode = mode

    async def rollout(self):
        [old] = (stub for stub in self._fleet.stubs if stub.model == "solo" and stub.runner)
        new = self._fleet.add(self.stub(self._rng.choice("de"), "solo", self._key))
        await asyncio.sleep(self._rng.uniform(1, 6))

        await new.start()
        if self._rng.random() < 0.5:
            old.mode = "drains"
            await asyncio.sleep(1)
        await old.stop()

    async def engines_of_an_adapter_stop(self):
        holders = [stub for stub in self._fleet.stubs if "m-adapter" in stub.adapters]
        assert holders
        for stub in holders[:4]:
            await stub.stop()

    async def client_repeats_a_request_that_crashes_engines(self):
        router = self._rng.choice(self._routers)
        fields = {"crashes": self._rng.choice(("early", "late")), "seconds": 2, "id": str(time.monotonic())}
        before = sum(stub.crashes for stub in self._fleet.stubs)
        for _ in range(8):
            result = await self._fleet.ask(router, patience_s=100, key=self._key, **fields)
            await asyncio.sleep(0.5)
        assert (result.status, sum(stub.crashes for stub in self._fleet.stubs) - before) == (422, 3)

    def _on(self, host):
        return [stub for stub in self._fleet.stubs if stub.name == host]

    ALL = (
        host_fails_its_requests,
        host_loses_its_gpus,
        all_hosts_but_one_break,
        rollout,
        rollout,
        engines_of_an_adapter_stop,
        client_repeats_a_request_that_crashes_engines,
    )


@pytest.mark.long
@pytest.mark.parametrize("key", ["", "secret"], ids=["open", "with an API key"])
@virtual
async def test_no_request_fails_that_some_engine_could_serve(key, rng):
    random.seed(rng.random())
    lasting = [LastingFaults.stub(host, "m", key) for host in "a" * 8 + "bbcc"]
    scaled_to_zero = LastingFaults.stub("f", "zero", key)
    async with RoutedEngines(*lasting, scaled_to_zero, LastingFaults.stub("d", "solo", key)) as fleet:
        routers = [await fleet.router(), await fleet.router()]
        request_ids = itertools.count()
        for router, model in itertools.product(routers, ("zero", "zero-adapter", *LastingFaults.MODELS)):
            assert (await fleet.ask(router, model=model, key=key)).is_ok
        await scaled_to_zero.stop()

        async def ask():
            fields = {"id": next(request_ids), "stream": rng.random() < 0.7, "seconds": rng.choice((1, 3))}
            fields["model"] = rng.choice(LastingFaults.MODELS)
            result = await fleet.ask(rng.choice(routers), rng.choice(APIS), patience_s=30, key=key, **fields)

            had_output = any(fields["id"] in stub.streamed_to for stub in fleet.stubs)
            return None if result.is_ok or had_output else (fields, result[:2])

        async def inject(fault):
            await asyncio.sleep(rng.uniform(1, 2))
            await fault(LastingFaults(fleet, routers, rng, key))

        for fault in rng.sample(LastingFaults.ALL, len(LastingFaults.ALL)):
            failures, _ = await asyncio.gather(traffic(ask, 8, 10), inject(fault))
            assert list(filter(None, failures)) == [], fault.__name__

            for router, model in itertools.product(routers, ("zero", "zero-adapter")):
                assert (await fleet.ask(router, model=model, key=key, patience_s=0.5)).status == 503, fault.__name__

            await asyncio.sleep(WATCHDOG_S)
            for stub in lasting:
                await stub.start()
            await asyncio.sleep(STALL_S / 2)
