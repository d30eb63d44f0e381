"""The choice of an engine among zones. A node's zone is the first letter of its name."""

from random import Random
from types import SimpleNamespace

import pytest

from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.packing import TIER_BITS
from kvmesh.node.scoring.prompt import InferenceRequest
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.node.zones import Zones
from kvmesh.router.decision import EngineSelector
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.statistics import Statistics
from tests.mesh.router.role_loads import load
from tests.support.chunks import SPACE

TOKENS = list(range(8192))


def selector_of(loads, holder):
    """The engines prefill 1,000 tokens/s. `holder` has `TOKENS` cached."""
    cluster = ClusterMap(random=Random(1))
    if holder:
        cluster.open(holder).admit(SPACE.chain(TOKENS), bytes(16), SPACE.chunk_bytes, TIER_BITS["ram"])
    discovery = SimpleNamespace(
        identity=SimpleNamespace(name="router", meta={}),
        member=lambda name: SimpleNamespace(meta={"zone": name[0]}),
    )

    pool = EnginePool(None, ())
    pool.update_from_agents(loads)
    routes = PromptRouter(cluster, random=Random(1), zones=Zones(discovery))
    return EngineSelector(pool, routes, lambda *_: None, Statistics())


def prefill_node(queue_tokens, holder=None):
    """The node that prefills for the decoder in zone a."""
    loads = {"a-decode": load("decode", "http://a-decode")}
    for node, queued in queue_tokens.items():
        loads[node] = load("prefill", f"http://{node}", queue_tokens=queued)

    selector = selector_of(loads, holder)
    decision = selector.select(InferenceRequest("m", tokens=TOKENS, may_disaggregate=True), (), disaggregates=True)
    return decision.prefill and decision.prefill.engine.node


@pytest.mark.parametrize(
    ("queue_tokens", "chosen"),
    [({"a1": 10_000, "b1": 0}, "a1"), ({"a1": 100_000, "b1": 0}, "b1"), ({"b1": 0}, "b1")],
    ids=["its zone has a queue", "its zone has too long a queue", "its zone has no prefill engine"],
)
def test_prefill_crosses_only_if_the_zone_of_the_decoder_has_no_place(queue_tokens, chosen):
    assert prefill_node(queue_tokens) == chosen


def test_prompt_that_only_another_zone_has_is_not_left_to_the_decoder():
    assert (prefill_node({"a1": 0, "b1": 0}, "a1"), prefill_node({"a1": 0, "b1": 0}, "b1")) == (None, "a1")


@pytest.mark.parametrize("holder", ["a0", "a-cache-node"])
def test_large_fleet_finds_the_last_free_engine_of_a_zone_although_other_zones_are_idler(holder):
    queue_tokens = {f"{zone}{number}": 0 for zone in "bc" for number in range(170)}
    queue_tokens |= {f"a{number}": 60_000 for number in range(170)}
    queue_tokens["a-free"] = 100
    loads = {node: load("both", f"http://{node}", queue_tokens=queued) for node, queued in queue_tokens.items()}

    decision = selector_of(loads, holder).select(InferenceRequest("m", tokens=TOKENS), ())

    assert decision.engine.node == "a-free"
