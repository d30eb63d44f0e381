"""Routing decisions: choosing a request's node from the cluster index and the loads that agents report."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from dataclasses import replace
from math import inf
from random import Random
from typing import Any

import pytest

from kvmesh.config.settings import RouterSettings
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.packing import TIER_BITS
from kvmesh.engines.rate import PrefillRate
from kvmesh.keys import descriptions
from kvmesh.keys.namespace import salted
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt import ChunkedPrompt, InferenceRequest
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.protocol.engine_report import EngineReport
from kvmesh.router.engines.engine import Attempt
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.proxy.server import Proxy
from tests.support.chunks import SPACE, range_of
from tests.support.engine import occupy

TOKENS = range_of(0, 10 * SPACE.chunk_tokens)
SERVES = {"m": descriptions.namespace_to_json(SPACE).decode()}
IDLE = {"a": 0, "b": 0}
NO_CHUNKS = "load only; no namespace"


@pytest.fixture
def cluster() -> ClusterMap:
    """Node a has the prompt's first chunks, for requests without a salt and with the salt "s"."""
    cluster = ClusterMap(random=Random(1))
    table = cluster.open("a")
    for space in (SPACE, replace(SPACE, tenant=salted(SPACE.tenant, "s"))):
        table.admit(space.chain(TOKENS)[:8], bytes(16), SPACE.chunk_bytes, TIER_BITS["ram"])
    return cluster


class Decider:
    """A proxy whose engines and open requests are set for each request."""

    def __init__(self, cluster: ClusterMap, max_wait_s: float = inf, **loads: NodeLoad) -> None:
        self.loads, self.open = loads, defaultdict(list)
        self.prefetched: list[tuple[str, ChunkedPrompt]] = []
        self._served = defaultdict(list)
        self._proxy = Proxy(
            EnginePool(None, []),
            PromptRouter(cluster),
            lambda *call: self.prefetched.append(call),
            None,
            RouterSettings(max_wait_s=max_wait_s),
        )

    def decide(self, request: InferenceRequest, running: dict[str, int], *, stays_open=False, is_served=False) -> Any:
        """Route a request. `running` maps each node to the number of open requests at its only engine."""
        pool = self._proxy.selector._engines = EnginePool(None, [(node, f"http://{node}") for node in running])
        pool.loads = self.loads
        for engine in pool.all():
            engine.tag_header, engine.reports_keys = "x-session-id", True
            occupy(engine, running[engine.node])
            for work in self.open[engine.node]:
                Attempt(engine, "m", work)
            for prompt in self._served[engine.node]:
                engine.account.add_cached(prompt)

        decision = self._proxy.select(request, ())
        if stays_open:
            self.open[decision.engine.node].append(decision.work)
        if is_served:
            self._served[decision.engine.node].append(decision.work.prompt)
        return decision


def load(queue: float | None = 0, serves: dict[str, str] = SERVES, **paths: float) -> NodeLoad:
    return NodeLoad(queue, 100.0, paths, serves)


@pytest.mark.parametrize("salt", ["", "s"])
@pytest.mark.parametrize("model", ["m", ""])
def test_request_goes_to_holder_unless_it_is_busy(cluster: ClusterMap, model: str, salt: str) -> None:
    request = InferenceRequest(model, salt, TOKENS)
    idle, busy = (Decider(cluster, a=load(queue), b=load(a=1e6)) for queue in (0, 10_000))
    found = idle.decide(request, IDLE)
    assert (found.engine.node, found.reason, idle.prefetched) == ("a", "8 of 10 chunks cached", [])
    assert found.expected_s == pytest.approx(0.32 + 8 * SPACE.chunk_bytes / 25e9)  # prefill and GPU copy
    found = busy.decide(request, IDLE)
    assert (found.engine.node, found.reason) == ("b", "0 of 10 chunks cached, 8 to fetch from peers")
    ((node, prompt),) = busy.prefetched
    assert prompt.space is not None
    assert (node, list(prompt.keys)) == ("b", prompt.space.chain(TOKENS))


def test_node_whose_queue_exceeds_max_wait_is_skipped(cluster: ClusterMap) -> None:
    busy, request = load(10_000), InferenceRequest("m", "", TOKENS)
    patient = Decider(cluster, max_wait_s=50.0)
    patient.loads = {"a": busy, "b": load(4_000)}
    assert patient.decide(request, IDLE).engine.node == "b"
    patient.loads = {"a": busy, "b": busy}
    for _ in range(3):
        assert patient.decide(request, IDLE).status == 429
    assert patient.decide(InferenceRequest("m", is_inference=False), IDLE).engine.node in IDLE


def test_image_tokens_count_as_load_so_short_text_requests_are_balanced(cluster: ClusterMap) -> None:
    decide = Decider(cluster, a=load(), b=load(100)).decide
    nodes = [
        decide(InferenceRequest("m", "", range(1000, 1010), more_tokens=1000), IDLE, stays_open=True).engine.node
        for _ in range(6)
    ]
    assert sorted(nodes) == ["a"] * 3 + ["b"] * 3


def test_request_goes_to_a_peer_when_the_prefix_holder_has_more_running_requests(cluster: ClusterMap) -> None:
    request = InferenceRequest("m", "", TOKENS)
    for running, node in (({"a": 1, "b": 1}, "a"), ({"a": 1, "b": 0}, "b")):
        assert Decider(cluster, a=load(), b=load(a=1e6)).decide(request, running).engine.node == node


@pytest.mark.parametrize("dies_at", [0, 24], ids=["before the first request", "later"])
@pytest.mark.parametrize("seed", range(3))
def test_engine_without_its_agent_keeps_its_share_of_requests(dies_at: int, seed: int) -> None:
    """8 requests at once over 6 prefixes of 1,024 tokens. The node whose agent lives holds all of them."""
    random, cluster = Random(seed), ClusterMap(random=Random(1))
    prefixes = [range_of(2000 * number, 1024) for number in range(6)]
    table = cluster.open("b")
    for prefix in prefixes:
        table.admit(SPACE.chain(prefix), bytes(16), SPACE.chunk_bytes, TIER_BITS["ram"])
    router, running, got = Decider(cluster), deque(maxlen=7), Counter()
    for number in range(dies_at + 48):
        router.loads = {node: NodeLoad(0, 2400.0, {}, SERVES) for node in ("ab" if number < dies_at else "b")}
        tokens = [*random.choice(prefixes), *range_of(20_000 + 100 * number, 100)]
        requests = {node: running.count(node) for node in "ab"}
        node = router.decide(InferenceRequest("m", "", tokens), requests, is_served=True).engine.node
        running.append(node)
        got[node] += number >= dies_at
    assert 48 / 4 <= got["a"] <= 48 * 3 / 4


def test_engine_without_agent_is_assumed_to_cache_its_prompts_and_fetch_nothing(cluster: ClusterMap) -> None:
    router, request = Decider(cluster, a=load()), InferenceRequest("m", "", TOKENS)
    found = router.decide(request, {"a": 9, "b": 0}, is_served=True)
    assert (found.engine.node, router.prefetched, found.expected_s) == ("b", [], 1.6)
    assert router.decide(request, {"a": 0}).engine.node == "a"
    found = router.decide(request, {"a": 9, "b": 0})
    assert (found.engine.node, found.reason) == ("b", "0 of 10 chunks cached, 10 assumed from earlier requests")


def test_prompt_is_assumed_cached_before_the_cluster_index_shows_it(cluster: ClusterMap) -> None:
    decide = Decider(cluster, a=NodeLoad(0, 1e6, {}, SERVES)).decide
    reasons = [decide(InferenceRequest("m", "new", TOKENS), {"a": 0}, stays_open=True).reason for _ in range(2)]

    assert ["10 assumed" in reason for reason in reasons] == [False, True]


def test_request_with_another_salt_gets_no_cache_hit(cluster: ClusterMap) -> None:
    nodes = {
        Decider(cluster, a=load(), b=load(a=1e6)).decide(InferenceRequest("m", "t", TOKENS), IDLE).engine.node
        for _ in range(30)
    }
    assert nodes == {"a", "b"}


def test_unreported_queue_is_estimated_from_open_requests(cluster: ClusterMap) -> None:
    decide = Decider(cluster, a=load(None), b=load()).decide
    decide(InferenceRequest("m", "other", TOKENS * 9), {"a": 0}, stays_open=True)
    assert decide(InferenceRequest("m", "", TOKENS), {"a": 1, "b": 1}).engine.node == "b"


@pytest.mark.parametrize("serves", [{}, {"m": "{}"}, {"m": "no JSON"}, {"other": SERVES["m"]}])
def test_node_with_unknown_namespace_is_costed_for_a_full_prefill(cluster: ClusterMap, serves: dict[str, str]) -> None:
    found = Decider(cluster, a=load(serves=serves)).decide(InferenceRequest("m", "", TOKENS), {"a": 0, "gone": 3})
    assert (found.engine.node, found.expected_s, found.reason) == ("a", 1.6, NO_CHUNKS)


@pytest.mark.parametrize(
    ("request_", "loads"),
    [
        (InferenceRequest("m", "", TOKENS), {}),
        (InferenceRequest("m", "", TOKENS), {"c": load()}),
        (InferenceRequest("m", is_inference=False), {"a": load(9)}),
    ],
)
def test_fallback_picks_engine_with_fewest_requests(
    cluster: ClusterMap, request_: InferenceRequest, loads: dict[str, NodeLoad]
) -> None:
    found = Decider(cluster, **loads).decide(request_, {"a": 2, "b": 1, "d": 4})
    assert (found.engine.node, found.reason, found.expected_s) == (
        "b",
        "load only; fewest open requests: 1",
        None,
    )


def test_untokenized_request_is_routed_or_refused_by_queue_length(cluster: ClusterMap) -> None:
    request = InferenceRequest("m", more_tokens=10, fallback="tokenizer_timeout")
    router = Decider(cluster, max_wait_s=50.0, a=load(9000), b=load(100))
    found = router.decide(request, {"a": 0, "b": 1})
    assert (found.engine.node, found.reason) == ("b", "load only; tokenizer timeout")
    assert router._proxy.statistics.fallbacks["tokenizer_timeout"] == 1
    router.loads["b"] = load(8000)
    refused = router.decide(request, IDLE)
    assert (refused.status, refused.headers["Retry-After"]) == (429, "30")


def test_invalid_token_ids_give_no_chunk_keys(cluster: ClusterMap) -> None:
    found = Decider(cluster, a=load()).decide(InferenceRequest("m", "", [-1, 2]), {"a": 0})
    assert (found.engine.node, found.reason) == ("a", NO_CHUNKS)


@pytest.mark.parametrize(("tokens", "age_s", "nodes"), [(9000, 0, {"a"}), (9000, 60, {"a", "b"}), (0, 0, {"a", "b"})])
def test_slow_engine_gets_requests_again_once_its_rate_measurement_is_stale(cluster, tokens, age_s, nodes):
    slow = NodeLoad(0, 50.0, serves=SERVES, report=EngineReport(measured_tokens=tokens, measured_age_s=age_s))
    router = Decider(cluster, a=load(), b=slow)
    assert {
        router.decide(InferenceRequest("m", tokens=[900 + number] * 64), IDLE).engine.node for number in range(40)
    } == nodes


def test_rate_from_one_short_prefill_is_not_trusted():
    (rate := PrefillRate()).assume(1000.0)
    rate.observe(67, 0.2)
    assert (rate.measured_tokens_per_s, rate.tokens_per_s) == (None, 1000)
    rate.observe(1200, 1.0)
    assert rate.measured_tokens_per_s == rate.tokens_per_s == pytest.approx(1200, rel=0.05)


def test_chunks_only_assumed_cached_are_not_hits_and_rank_below_indexed_chunks(cluster):
    router, request = Decider(cluster, c=load(10**6)), InferenceRequest("m", tokens=(tokens := [7] * 160))
    reasons = [router.decide(request, {"b": 0, "c": 0}, is_served=True).reason for _ in range(2)]
    assert reasons[1] == "0 of 10 chunks cached, 10 assumed from earlier requests"
    cluster.open("k").admit(SPACE.chain(tokens), bytes(16), SPACE.chunk_bytes, TIER_BITS["ram"])
    router.loads["c"] = load()
    assert router.decide(request, {"b": 0, "c": 0}).engine.node == "c"
