"""The metrics of the router's estimates: the signal for autoscaling, and the check of its expected TTFT."""

import asyncio
import re
from pathlib import Path
from unittest import mock

import pytest

from kvmesh.node.web import metrics
from kvmesh.router.engines.engine import Attempt
from tests.mesh.router.fleet import RoutedEngines, Stub, virtual

pytestmark = pytest.mark.slow  # sends requests over HTTP


def exported(router):
    """The values of the metric that the example for KEDA queries, by model."""
    (name,) = re.findall(r"kvmesh_\w+", (Path(__file__).parents[3] / "examples/keda.yaml").read_text())
    (family,) = [family for family in metrics._router_families(router.stats()) if family.name == name]
    return {sample.labels["model"]: sample.value for sample in family.samples}


@virtual
async def test_every_router_expects_the_wait_that_any_of_them_has_caused():
    async with RoutedEngines(Stub("a", slots=2), Stub("b", slots=2), Stub("c", model="other")) as fleet:
        busy, idle = await fleet.router(), await fleet.router()
        assert exported(busy) == {"m": 0, "other": 0}

        requests = [asyncio.create_task(fleet.ask(busy, seconds=2, patience_s=60)) for _ in range(12)]
        await asyncio.sleep(1.2)
        assert exported(busy) == exported(idle) == {"m": pytest.approx(5), "other": 0}

        await asyncio.gather(*requests)
        await fleet.stubs[2].stop()
        await asyncio.sleep(10)
        assert exported(idle) == {"m": 0}


@pytest.mark.parametrize("picks", [False, True], ids=["proxy", "picker"])
@virtual
async def test_expected_ttft_of_streams_is_compared_with_the_observed_one(picks):
    async with RoutedEngines(Stub("a", slots=1)) as fleet:
        router = await fleet.router()
        assert (await fleet.ask(router, stream=False)).status == 200
        assert not any(router.stats()["checked_ttft_s"].values())

        await asyncio.sleep(2)
        results = await asyncio.gather(*(fleet.ask(router, picks=picks, seconds=8, patience_s=60) for _ in range(2)))
        (family,) = [family for family in metrics._router_families(router.stats()) if "checked_ttft" in family.name]
        sums_s = {sample.labels["kind"]: sample.value for sample in family.samples}

    assert sums_s["expected"] == pytest.approx(1, abs=0.1)  # request 2 waits for one response of the known length
    assert sums_s["observed"] >= 8
    assert sums_s["error"] == pytest.approx(sums_s["observed"] - sums_s["expected"], abs=0.1)
    if not picks:
        headers_s = sum(float(result.headers["x-kvmesh-expected-ttft-s"]) for result in results)
        assert headers_s == pytest.approx(sums_s["expected"], abs=1e-3)


@virtual
async def test_expected_wait_of_a_large_fleet_scores_only_its_idlest_engines():
    async with RoutedEngines(*(Stub(str(number), slots=1) for number in range(40))) as fleet:
        router = await fleet.router()
        for engine in router.engines.all()[:-1]:
            fleet.enter_context(Attempt(engine, "m"))

        routes = router.selector._routes
        with mock.patch.object(routes, "weigh", wraps=routes.weigh) as weigh:
            assert exported(router) == {"m": 0}
        assert len(weigh.call_args.args[0]) == 32
