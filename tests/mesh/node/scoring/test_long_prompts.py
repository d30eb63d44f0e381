"""Prefill slows down at later token positions; the router's cost estimates use the slowdown that engines measured."""

from random import Random

import msgspec
import pytest

from kvmesh.cost.price import PrefillCost
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.packing import TIER_BITS
from kvmesh.node.scoring.account import EngineAccount
from kvmesh.node.scoring.history import EngineId
from kvmesh.node.scoring.node_load import NodeLoad, RelayedReport
from kvmesh.node.scoring.prompt import ChunkedPrompt
from kvmesh.node.scoring.prompt_router import Option, PromptRouter
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.protocol.responses.agent_stats import OWN_DISK
from tests.support.chunks import SPACE, chain_of, pair, put
from tests.support.long_prompts import chains
from tests.support.waiting import wait_until

MILLION = 1_000_000
COST = PrefillCost(27_000, 1 / 57_000)
KEYS = chains(MILLION, ranks=1)[0]
PROMPT = ChunkedPrompt(KEYS, MILLION, 256, 80 << 20)


def report(position=0, slowdown=COST.slowdown, **more):
    """The report of an engine whose last prefill was at `position`."""
    rate = COST.tokens_per_s_at(position)
    return EngineReport(prefill_tokens_per_s=rate, measured_position=position, prefill_slowdown=slowdown, **more)


def load(own):
    relayed = RelayedReport("", 0.0, msgspec.Raw(msgspec.json.encode(own)))
    return NodeLoad(own.queue_tokens, own.prefill_tokens_per_s, {"holder": 25e9 / 8}, reports=(relayed,))


@pytest.fixture
def costs():
    """The costs of a prompt by node; the node "holder" has `PROMPT`."""
    cluster = ClusterMap(random=Random(1))
    cluster.open("holder").admit(KEYS, bytes(16), PROMPT.chunk_bytes, TIER_BITS["ram"])

    def weigh(prompt, **reports):
        options = [Option(EngineId(name, "", 0), load(own), EngineAccount(), prompt) for name, own in reports.items()]
        return {cost.node: cost for cost in PromptRouter(cluster).weigh(options, 0.0).costs}

    return weigh


def test_slow_fetch_is_chosen_once_prefill_is_known_to_slow_down_with_position(costs):
    assert costs(PROMPT, a=report(slowdown=None))["a"].fetch_chunks == 0
    assert costs(PROMPT, a=report(slowdown=None), b=report())["a"].fetch_chunks == len(KEYS)


def test_an_engine_that_has_prefilled_long_prompts_does_not_look_slow(costs):
    found = costs(PROMPT._replace(keys=()), a=report(900_000), b=report(0))

    assert found["a"].prefill_s == found["b"].prefill_s == pytest.approx(COST.seconds(0, MILLION))


def test_queued_tokens_at_late_positions_add_more_wait_than_early_ones(costs):
    late, early = (report(queue_tokens=100_000, queue_position=position) for position in (950_000, 500))
    found = costs(ChunkedPrompt((), 1000), late=late, early=early)

    assert found["late"].queue_s == pytest.approx(COST.seconds(900_000, MILLION))
    assert found["early"].queue_s == pytest.approx(100 * COST.seconds(0, 1000))


def test_new_engine_adopts_the_prefill_cost_of_its_peers(agents):
    pair(agents)
    own, peer = report(500_000), agents.mesh("a")
    put(peer, SPACE, chain_of(SPACE, 1))
    peer.tell_load(0, own.prefill_tokens_per_s, report=own)

    mesh = agents.mesh("b")
    wait_until(lambda: mesh.connector.peers_prefill_cost(SPACE) == pytest.approx(COST), 10, "it has the cost")
    assert mesh.peers_prefill_rate(SPACE) == own.prefill_tokens_per_s


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        ({}, {"holder": 25e9}, 25e9),
        ({"a": 10e9, "b": 12e9, "c": 90e9}, {"holder": 25e9}, 12e9),
        ({OWN_DISK: 3e9}, {"holder": 25e9, OWN_DISK: 3e9}, 25e9),
        ({"holder": 5e9}, {"holder": 25e9}, 5e9),
        ({"stalled": 1e3}, {}, 1e9),
    ],
    ids=["a new node", "its other paths", "a disk is no path", "measured", "a stalled peer"],
)
@pytest.mark.parametrize("tier", ["ram", "disk"])
def test_bandwidth_to_an_unmeasured_peer_is_estimated_from_measured_links(own, others, expected, tier):
    cluster = ClusterMap(random=Random(1))
    cluster.open("holder").admit(KEYS, bytes(16), PROMPT.chunk_bytes, TIER_BITS[tier])
    paths = {"new": own, "other": others, "holder": {OWN_DISK: 100e9}}
    loads = {name: msgspec.structs.replace(load(report()), paths=paths[name]) for name in paths}
    prompt = PROMPT._replace(chunk_bytes=8 << 20)
    options = [Option(EngineId(name, "", 0), loads[name], EngineAccount(), prompt) for name in loads]

    cost = PromptRouter(cluster).weigh(options, 0.0).costs[0]
    assert cost.fetch_s == pytest.approx(len(KEYS) * prompt.chunk_bytes / expected, rel=0.01)
    assert cost.is_path_measured == ("holder" in own)
