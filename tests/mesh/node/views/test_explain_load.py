"""Explaining an engine's load over HTTP, at a controller, and with a full index.

`test_price` and `test_long_loads` compare the predictions with the connector's decisions.
"""

from dataclasses import replace

import aiohttp
import pytest

from kvmesh.base.errors import CallerError
from kvmesh.keys.heads import PAGES
from kvmesh.keys.namespace import Namespace, TensorSpec
from kvmesh.keys.prompts import prompt_chain
from kvmesh.protocol.engine_report import EngineReport, LoadTerms
from kvmesh.protocol.queries.calls import CALL_PREFIX, encode
from kvmesh.protocol.queries.views import EXPLAINED_TOKENS_MAX, ExplainLoadQuery

FIRST = Namespace("m", "r", "uint8", 1, 2, 8, "x", shard=(0, 2), tensors={PAGES: TensorSpec("uint8", (1, 1, 16, 256))})
TOKENS = list(range(5 * 256))


@pytest.mark.parametrize("asked", ["a", "controller", "full"])
def test_prediction_counts_only_what_all_shards_have_under_the_salt(agents, asked):
    nodes = {"a": agents.start("a", http_port=0)}
    controller = agents.start_controller("controller", join=("a",))
    full = nodes["full"] = agents.start("full", join=("a", "controller"), http_port=0, map_entries=2)
    agents.wait_alive(full, "a", "controller")

    mesh = agents.mesh("a")
    mesh.tell_load(0, serves={"chat": FIRST})
    for rank, chunks in enumerate((5, 3)):
        space, keys = prompt_chain(replace(FIRST, shard=(rank, 2)), TOKENS, "salt")
        mesh.put(space, dict.fromkeys(keys[:chunks], lambda _: None))
    agents.wait_for(lambda: controller.discovery.map.has("a", keys[2]) and full.node.discovery.missing())

    async def explain():
        if asked == "controller":  # it has no HTTP port in these tests
            return await controller.views.explain_load(ExplainLoadQuery.of(FIRST, TOKENS, "salt"))

        port = nodes[asked].facts()["http_address"].rpartition(":")[2]
        body = {"token_ids": TOKENS, "cache_salt": "salt"}
        async with aiohttp.request("POST", f"http://127.0.0.1:{port}/api/v1/explain", json=body) as response:
            return await response.json()

    response = agents.run(explain())
    assert [chunk["reason"] for chunk in response["by_chunk"]] == [None] * 3 + ["absent"] * 2
    assert response["local"] == {"a": 3, "controller": None, "full": 0}[asked]


@pytest.mark.parametrize("loads", [True, False])
def test_no_load_is_predicted_for_an_engine_that_only_saves(agents, loads):
    agents.start("a")
    mesh = agents.mesh("a")
    mesh.tell_load(0, serves={"chat": FIRST}, report=EngineReport(load_terms=LoadTerms(loads=loads)))
    assert ("engine" in mesh._ask(ExplainLoadQuery.of(FIRST, TOKENS, ""))) == loads


def test_prompt_lengths_at_the_limits(agents):
    agents.start("a")
    mesh = agents.mesh("a")
    assert mesh._ask(ExplainLoadQuery.of(FIRST, [], ""))["chunks"] == 0
    assert mesh._ask(ExplainLoadQuery.of(FIRST, [1] * 2**20, ""))["chunks"] == EXPLAINED_TOKENS_MAX // 256

    with pytest.raises(CallerError, match="shorten it"):
        mesh._ask(ExplainLoadQuery.of(replace(FIRST, kv_heads=128, shard=(0, 128)), [1] * 2**20, ""))


def test_read_only_key_may_ask_for_a_prediction(agents):
    agent = agents.start("a")
    request = CALL_PREFIX + encode(ExplainLoadQuery.of(FIRST, TOKENS, ""))
    assert b'"chunks":5' in agents.run(agent.node.handle_reader(request))
