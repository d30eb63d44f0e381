"""A router with 512 engines scores only a few per request, still finds the best one, and staggers its health checks."""

import asyncio
import time
from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from kvmesh.config.settings import RouterSettings
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.packing import TIER_BITS
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.node.scoring.account import EngineAccount
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt import InferenceRequest
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.router.engines import pool as pool_module
from kvmesh.router.engines.engine import Attempt
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.proxy.server import Proxy
from tests.mesh.router.fleet import virtual
from tests.support.chunks import SPACE, range_of

NODES = [f"n{number}" for number in range(512)]
RARE = replace(SPACE, revision="rare")
TOKENS = range_of(0, 100 * SPACE.chunk_tokens)


class Router:
    def __init__(self, max_wait_s=1e9):
        self.cluster = ClusterMap(random=Random(1))
        self.pool = EnginePool(None, [(name, f"http://{name}") for name in NODES])
        self._proxy = Proxy(
            self.pool, PromptRouter(self.cluster), lambda *_: None, None, RouterSettings(max_wait_s=max_wait_s)
        )

    def report(self, queue_tokens=0, **loads):
        self.pool.update_from_agents({name: load(queue_tokens) for name in NODES} | loads)

    def hold(self, node, space, chunks):
        self.cluster.open(node).admit(space.chain(TOKENS)[:chunks], bytes(16), space.chunk_bytes, TIER_BITS["ram"])

    def send(self, tokens=TOKENS):
        decision = self._proxy.select(InferenceRequest("m", "", tokens), ())
        Attempt(decision.engine, "m", decision.work)
        return decision.engine.node


def load(queue_tokens, space=SPACE):
    found = NodeLoad(queue_tokens, 1000.0, {}, {"m": namespace_to_json(space).decode()})
    found.reported_at = time.monotonic()
    return found


def test_routing_decision_scores_only_a_few_of_512_engines(monkeypatch):
    scored, candidate = [], EngineAccount.candidate
    monkeypatch.setattr(EngineAccount, "candidate", lambda *call: scored.append(call) or candidate(*call))
    router = Router()
    router.report()
    for node in NODES:
        router.hold(node, SPACE, 90 if node == "n300" else 5)

    assert router.send() == "n300"
    assert len(scored) <= 14


@pytest.mark.parametrize("max_wait_s", [1e9, 5])
def test_only_idle_engine_in_a_busy_fleet_gets_the_next_request(max_wait_s):
    router = Router(max_wait_s)
    for node in NODES[::50]:
        router.report(50_000, **{node: load(0)})
        assert router.send(range_of(int(node[1:]), 100)) == node


def test_sole_engine_of_a_rare_namespace_is_chosen_for_a_prompt_it_has_cached():
    router = Router()
    router.report(n7=load(100, RARE))
    router.hold("n7", RARE, 100)
    assert router.send() == "n7"


def test_burst_sharing_an_uncached_prefix_goes_to_a_single_engine():
    router = Router()
    router.report()
    assert len({router.send(TOKENS + range_of(first, 5)) for first in range(8)}) == 1


def test_burst_between_two_load_reports_is_spread_across_engines():
    router = Router()
    router.report()
    counts = Counter(router.send(range_of(first, 1000)) for first in range(512))
    assert max(counts.values()) <= 2


@virtual
async def test_health_checks_start_a_few_at_a_time():
    pool, starts = Router().pool, Counter()

    async def check(_engine):
        starts[time.monotonic()] += 1

    pool._check = check
    watching = asyncio.create_task(pool.watch())
    await asyncio.sleep(pool_module.CHECK_INTERVAL_S)
    watching.cancel()
    await asyncio.wait([watching])
    assert (starts.total(), max(starts.values()) <= pool_module.CHECKS_AT_ONCE) == (512, True)
