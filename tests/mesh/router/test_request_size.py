"""The router weighs a request by its size, and sends it to an engine whose context is long enough."""

import json
from collections import Counter

import pytest

from kvmesh.router.engines.engine import Attempt
from kvmesh.router.http.api_keys import Client
from kvmesh.router.requests.bodies import Body
from kvmesh.router.statistics import Record
from tests.mesh.router.fleet import RoutedEngines, Stub, virtual

pytestmark = pytest.mark.slow  # sends requests over HTTP


def mixed():
    return RoutedEngines(Stub("a", context_tokens=2048), Stub("b", context_tokens=4096), Stub("c", context_tokens=8192))


@virtual
async def test_request_that_a_short_engine_refuses_is_retried_once_at_the_longest(caplog):
    async with mixed() as fleet:
        router = await fleet.router()
        assert all([(await fleet.ask(router, tokens=5000)).is_ok for _ in range(30)])
        assert router.stats()["retries"] == sum(len(stub.asked) for stub in fleet.stubs[:2]) > 0
        assert {engine.state.name for engine in router.engines.all()} == {"up"}

        too_long = await fleet.ask(router, tokens=9000)
        assert (too_long.status, too_long.headers["x-kvmesh-node"]) == (400, "c")

        async with fleet.client.get(f"{router.url}/v1/models") as response:
            assert await response.json() == {"object": "list", "data": [{"id": "m", "max_model_len": 8192}]}
    assert "max_model_len from" in caplog.text


@pytest.mark.parametrize("picks", [False, True], ids=["proxy", "picker"])
@virtual
async def test_known_length_leaves_out_shorter_engines(picks):
    async with mixed() as fleet:
        router = await fleet.router()
        for _ in range(30):
            assert (await fleet.ask(router, picks=picks, max_tokens=3000)).is_ok
        assert [bool(stub.asked) for stub in fleet.stubs] == [False, True, True]


async def read(router, path="/v1/completions", **fields):
    body = json.dumps({"model": "m", **fields}).encode()
    prepared = await router.intake.prepare(path, body, {}, Client({}, "POST", path), Record(), Body(router.bodies))
    return prepared.prompt


@pytest.mark.parametrize(
    ("fields", "sequences", "batch_tokens"),
    [
        ({"prompt": [1, 2, 3], "n": 8}, 8, 0),
        ({"prompt": [[1, 2, 3], [1, 2, 4, 5], [1, 2]], "n": 2}, 6, 2),
        ({"path": "/generate", "input_ids": [[1, 2], [3, 4]], "sampling_params": {"n": 3}}, 6, 2),
        ({"prompt": [[1, 2], None, {}], "n": "many"}, 3, 0),
        ({"prompt": [1], "n": -1}, 1, 0),
    ],
)
@virtual
async def test_batches_and_n_are_counted(fields, sequences, batch_tokens):
    async with RoutedEngines(Stub("a")) as fleet:
        request = await read(await fleet.router(), **fields)
        assert (request.sequences, request.batch_tokens) == (sequences, batch_tokens)


@pytest.mark.parametrize("large", [{"prompt": [1], "n": 32}, {"prompt": [[1], [2] * 20_000]}], ids=["n", "batch"])
@virtual
async def test_requests_avoid_the_engine_of_a_large_one_before_it_reports(large):
    async with RoutedEngines(Stub("a"), Stub("b")) as fleet:
        router, nodes = await fleet.router(), Counter()
        for fields in (large, *[{"prompt": [1]}] * 10):
            decision = router.select(await read(router, **fields), ())
            fleet.enter_context(Attempt(decision.engine, "m", decision.work))
            nodes[decision.engine.node] += 1
        assert sorted(nodes.values()) == [1, 10]
