"""An engine that returns routed experts computes the tokens from ``routed_experts_prompt_start`` on. The router has
none of them prefetched, or prefilled by another engine."""

from random import Random

import msgspec
import pytest

from kvmesh.agent.usage.engine_loads import EngineLoads, ProcessId
from kvmesh.discovery.journal.map import ClusterMap
from kvmesh.discovery.packing import TIER_BITS
from kvmesh.keys.descriptions import namespace_to_json
from kvmesh.node.scoring.prompt import InferenceRequest
from kvmesh.node.scoring.prompt_router import PromptRouter
from kvmesh.protocol.engine_report import EngineReport, LoadTerms
from kvmesh.router.decision import EngineSelector
from kvmesh.router.engines.pool import EnginePool
from kvmesh.router.requests.request_head import Head, with_head
from kvmesh.router.statistics import Statistics
from tests.support.chunks import SPACE, range_of

CHUNK = SPACE.chunk_tokens
TOKENS = range_of(0, 100 * CHUNK)


def load(node, role, returns_experts):
    engines = EngineLoads((f"http://{node}",))
    report = EngineReport(load_terms=LoadTerms(returns_experts=returns_experts))
    serves = {"m": namespace_to_json(SPACE).decode()}
    engines.tell(
        ProcessId(1, "id"),
        0.0,
        queue_tokens=0,
        rate=100.0,
        serves=serves,
        role=role,
        report=msgspec.json.encode(report),
    )
    return engines.load(0.0, {"holder": 1e9})


def decide(roles, start, *, cached_chunks, returns_experts=True):
    """The decision for `TOKENS`, and the number of chunks of each prefetch."""
    cluster = ClusterMap(random=Random(1))
    cluster.open("holder").admit(SPACE.chain(TOKENS)[:cached_chunks], bytes(16), SPACE.chunk_bytes, TIER_BITS["ram"])
    pool = EnginePool(None, ())
    pool.update_from_agents({role: load(role, role, returns_experts) for role in roles})

    prefetched = []
    selector = EngineSelector(
        pool, PromptRouter(cluster), lambda _, prompt: prefetched.append(len(prompt.keys)), Statistics()
    )
    head = Head(model="m", routed_experts_prompt_start=start)
    request = with_head(InferenceRequest(tokens=TOKENS, may_disaggregate=True), head, "/v1/completions")
    return selector.select(request, (), disaggregates=True), prefetched


@pytest.mark.parametrize(("start", "chunks"), [(None, []), ("x", []), (3 * CHUNK + 1, [3]), (len(TOKENS), [100])])
def test_only_chunks_before_the_returned_experts_are_prefetched(start, chunks):
    assert decide(["both"], start, cached_chunks=100)[1] == chunks


def test_engine_without_routed_experts_prefetches_all():
    assert decide(["both"], 3 * CHUNK, cached_chunks=100, returns_experts=False)[1] == [100]


@pytest.mark.parametrize(("start", "is_split"), [(None, False), (3 * CHUNK, False), (len(TOKENS), True)])
def test_request_is_disaggregated_only_if_it_wants_no_experts_of_its_prompt(start, is_split):
    decision, _ = decide(["prefill", "decode"], start, cached_chunks=1)

    assert (decision.prefill is not None) == is_split
