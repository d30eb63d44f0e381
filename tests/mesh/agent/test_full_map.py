"""A cluster index too small for all chunks reports the overflow, and lookups fall back to a controller."""

from __future__ import annotations

import torch

from kvmesh.cli.doctor.running import check_running
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, chain_of, put


def test_controller_locates_chunks_missing_from_a_full_index(agents: LocalAgents) -> None:
    agents.start("a")
    controller = agents.start_controller("c", join=("a",))
    b = agents.start("b", join=("a", "c"), map_entries=2)
    agents.wait_alive(b, "a", "c")
    chain = chain_of(SPACE, 5)
    tensors = put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.missing() == 5)
    agents.wait_for(lambda: controller.discovery.map.has("a", chain[-1]))
    mesh = agents.mesh("b")
    assert [(holder["node"], holder["run_chunks"]) for holder in mesh.locate(chain)["holders"]] == [("a", 5)]
    explained = mesh.explain(SPACE, chain)
    assert [(row["does"], row["holders"]) for row in explained["by_chunk"]] == [("fetch", ["a"])] * 5
    assert max(candidate["held_chunks"] for candidate in mesh.route(SPACE, chain)["candidates"]) == 5
    with mesh.get(SPACE, chain, deadline_s=5) as hit:
        assert hit.count == 5
        assert all(torch.equal(got, want) for got, want in zip(hit, tensors, strict=True))


def test_full_index_reports_missing_entries_and_misses_without_a_controller(agents: LocalAgents) -> None:
    agents.start("a")
    controller = agents.start_controller("c", join=("a",))
    b = agents.start("b", join=("a", "c"), map_entries=2)
    agents.wait_alive(b, "a", "c")
    chain = chain_of(SPACE, 5)
    put(agents.mesh("a"), SPACE, chain)
    agents.wait(b, lambda: b.node.discovery.missing() == 5)
    shown = agents.mesh("b").map()
    assert (shown["complete"], shown["entries"], shown["missing"]) == (False, 0, 5)
    agents.wait_for(lambda: controller.discovery.map.has("a", chain[-1]))
    agents.network.cut("b", "c")
    with agents.mesh("b").get(SPACE, chain, deadline_s=5) as hit:
        assert hit.count == 0
    assert agents.mesh("b").locate(chain)["holders"] == []


def test_doctor_recommends_a_map_entries_value_when_the_index_is_full(agents: LocalAgents) -> None:
    agents.start("a")
    put(agents.mesh("a"), SPACE, chain_of(SPACE, 8))
    b = agents.start("b", join=("a",), map_entries=2)
    agents.wait_for(lambda: b.node.discovery.missing() == 8)

    (finding,) = check_running(agents.mesh("b"))
    assert (finding.status, finding.what) == (
        "warning",
        "b: the cluster index is full, and lacks 8 of the peers' 8 chunks",
    )
    assert "--map-entries 1000000, which takes up to 0.1 GiB" in finding.advice
