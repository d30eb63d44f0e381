"""Hits that vLLM would not take: none is fetched or counted as a miss, whereas a load that fails is a miss."""

from types import SimpleNamespace

import pytest

from kvmesh.protocol.handover import Handover
from tests.mesh.engines.vllm.fixtures import text
from tests.mesh.engines.vllm.pair import pair, patient, sources
from tests.mesh.engines.vllm.pool import MODELS
from tests.mesh.engines.vllm.simulated_vllm import CHUNK
from tests.support.waiting import wait_until

__all__ = ["pair", "patient"]
EXPERTS = {"returns_experts": True, "shares": False, "tails": True}


def experts_from(token):
    return {"sampling_params": SimpleNamespace(routed_experts_prompt_start=token)}


@pytest.mark.parametrize("loads_after_failure", [False, True], ids=["vLLM 0.36", "older"])
@pytest.mark.parametrize("pair", [{"kinds": kinds} for kinds in MODELS.values()], ids=MODELS, indirect=True)
def test_failed_load_counts_as_a_miss(pair, loads_after_failure):
    pair.b.loads_after_failure = loads_after_failure
    pair.answer(pair.a, text(50))
    pair.b.ask(text(50), 1)
    pair.b.wait_lookups()

    pair.agents.mesh("a").purge(all=True)
    pair.b.run()

    row = pair.last_row(pair.b)
    assert pair.b.planner.take_counts()["short_loads"] == 1
    assert sources(row) == {"computed": 50}
    assert sum(miss["chunks"] for miss in row["misses"]) == 50 // CHUNK


@pytest.mark.parametrize("pair", [EXPERTS], indirect=True)
@pytest.mark.parametrize(("start", "loaded"), [(0, 0), (3, 0), (16, 16), (19, 16), (48, 48), (50, 48), (53, 52)])
def test_hit_ends_before_the_first_token_whose_experts_are_returned(pair, start, loaded):
    pair.answer(pair.a, text(54), **experts_from(0))
    row = pair.answer(pair.b, text(54), **experts_from(start))

    assert (row["prompt_tokens"]["peer"], row["misses"]) == (loaded, [])


@pytest.mark.parametrize("pair", [EXPERTS], indirect=True)
@pytest.mark.parametrize("start", [0, 2 * CHUNK])
def test_chunks_whose_experts_are_returned_are_not_prefetched(pair, monkeypatch, start):
    pair.answer(pair.a, text(54), **experts_from(0))
    pair.b.planner._request_lookups._is_prefilling = True  # so that an arrival prefetches
    prefetched = []
    monkeypatch.setattr(pair.b.mesh, "prefetch", lambda _space, keys, **_: prefetched.extend(keys))

    request = pair.b.ask(text(54), 1, **experts_from(start))
    pair.b.planner.on_arrival(request, lambda: pair.b.spaces_of(""))
    wait_until(lambda: prefetched or not start, 10, "the arrival prefetches")
    pair.b.run()

    assert len(set(prefetched)) == start // CHUNK


@pytest.mark.parametrize("pair", [EXPERTS], indirect=True)
def test_request_waits_for_no_handover_whose_experts_it_must_compute(pair):
    handover = Handover(1, node="a", wait_s=600).params()
    row = pair.answer(pair.b, text(54), kv_transfer_params=handover, **experts_from(2 * CHUNK))

    assert sources(row) == {"computed": 54}
