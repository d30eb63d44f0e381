"""Reports, metrics, ``top`` and a disk's files show what is there today."""

from dataclasses import replace

import pytest

from kvmesh.agent.fetch.rates import PeerPath
from kvmesh.base.active_rows import REPLACEABLE_S
from kvmesh.base.limits import METRICS_MODELS_MAX
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.namespace import salted
from kvmesh.protocol.queries import calls
from kvmesh.protocol.queries.views import LoadQuery, StatsQuery
from tests.days.chunks import DAY_S, SPACE, add_hosts, new_keys, purge, put

pytestmark = [pytest.mark.long, pytest.mark.lockstep, pytest.mark.timeout(300)]


def response(fleet, name, query):
    return fleet.run(fleet.nodes[name].handle(calls.CALL_PREFIX + calls.encode(query)))


def test_paths_go_with_their_members(fleet):
    large = replace(SPACE, head_dim=256, tensors={})
    fleet.add_agent("a", 32 << 20)
    add_hosts(fleet, "stays", "leaves", "fails")
    fleet.add_router("router")
    for name in ("stays", "leaves", "fails"):
        put(fleet, name, new_keys(2), large)
    for _ in range(10):
        fleet.pass_time(20)
    assert all(name in response(fleet, "a", LoadQuery()) for name in (b"stays", b"leaves", b"fails"))

    fleet.remove("leaves")
    fleet.run(fleet.lan.stop("fails"))
    fleet.remove("fails")
    for _ in range(10):
        fleet.pass_time(10)
    load = response(fleet, "a", LoadQuery())
    assert (b"stays" in load, b"leaves" in load, b"fails" in load) == (True, False, False)

    rates = fleet.entered["a"].fetcher.reads.rates
    fleet.do(lambda: [rates.confirm(PeerPath(f"spot-{number}", "ram"), 1e9, 0) for number in range(2880)])
    fleet.pass_time(10)
    assert b"spot" not in response(fleet, "a", LoadQuery()) + response(fleet, "a", StatsQuery())


def serve(fleet, name, requests):
    space = replace(SPACE, model=name, tenant=name)
    keys = put(fleet, "a", new_keys(8), space)
    with fleet.client("a") as mesh:
        for _ in range(requests):
            mesh.report_request(space, [keys], prompt_tokens=1025, loaded_tokens=1024, prefill_tokens_per_s=1000.0)
        mesh.stats()


def shown(fleet):
    """The models of top's prefixes, and the models and tenants that have metrics."""
    with fleet.client("a") as mesh:
        prefixes = {row["model"] for row in mesh.top()["prefixes"]}

    labels = [sample.labels for sample in fleet.metrics("a")]
    return prefixes, *({row[kind] for row in labels if kind in row} - {"other"} for kind in ("model", "tenant"))


def test_metrics_and_top_show_todays_models_tenants_and_prefixes(fleet):
    add_hosts(fleet, "a")
    for number in range(METRICS_MODELS_MAX + 8):
        serve(fleet, f"old-{number}", 20)
    _, models, tenants = shown(fleet)
    assert len(models) == len(tenants) == METRICS_MODELS_MAX

    fleet.pass_time(REPLACEABLE_S + 10)
    serve(fleet, "today", 10)
    _, models, tenants = shown(fleet)
    assert "today" in models
    assert tag_of("today") in tenants

    purge(fleet, "a", all=True)
    fleet.pass_time(10)
    assert shown(fleet)[0] == set()

    fleet.pass_time(DAY_S)
    serve(fleet, "tomorrow", 10)
    assert shown(fleet) == ({"tomorrow"}, {"tomorrow"}, {tag_of("tomorrow")})


def test_disk_forgets_namespaces_without_chunks_and_keeps_the_others(fleet):
    add_hosts(fleet, "a")
    kept = put(fleet, "a", new_keys(2), replace(SPACE, model="kept"))

    sizes = []
    for start in range(3):
        for step in range(30):
            put(fleet, "a", new_keys(1), replace(SPACE, revision=f"r {start}.{step:02}"))
        purge(fleet, "a", model=SPACE.model)
        if start:  # otherwise the next start finds them
            fleet.pass_time(60)

        fleet.remove("a")
        add_hosts(fleet, "a")
        fleet.pass_time(60)
        sizes.append((fleet.directory / "a.disk/kvmesh/spaces").read_bytes().count(b'"revision"'))

    assert sizes == [1, 1, 1]
    with fleet.client("a") as mesh:
        assert [(row["model"], row["chunks"]) for row in mesh.map()["namespaces"]] == [("kept", len(kept))]


def test_open_namespace_is_forgotten_while_it_is_idle_and_empty_and_known_again_at_its_next_use(fleet):
    add_hosts(fleet, "a")
    spaces = fleet.directory / "a.disk/kvmesh/spaces"
    acme = replace(SPACE, tenant=salted("", "acme"))

    with fleet.client("a") as mesh:
        for _ in range(2):
            mesh.put(acme, dict.fromkeys(new_keys(2), lambda _: None))
            fleet.pass_time(DAY_S)
            assert b'"revision"' in spaces.read_bytes()

            result = mesh.purge(salt="acme")
            assert (result["complete"], result["chunks"]) == (True, 2)
            fleet.pass_time(10)
            assert b'"revision"' not in spaces.read_bytes()
