"""Production-like deployments: sharded engines, one cache salt per user, and engines that have the same PID."""

import cProfile
import json
import logging
import os
import time
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from kvmesh.agent.kv_events.gpu_cache import GpuChange
from kvmesh.agent.store.chunk import Chunk
from kvmesh.base.errors import CallerError
from kvmesh.client import connection
from kvmesh.client.connector_calls import ConnectorCalls
from kvmesh.client.mesh import Mesh
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.namespace import salted
from kvmesh.node.views.cluster_views import LARGEST_LISTED
from kvmesh.node.web.overview import Overview
from tests.mesh.agent.salted_requests import loaded
from tests.mesh.agent.tiers.support import SPACE, Node, chain
from tests.mesh.engines.vllm.simulated_vllm import SimulatedVllm
from tests.support import content

pytestmark = pytest.mark.slow  # thousands of namespaces, or several engines

UNSALTED = replace(SPACE, shard=(0, 8))


def user(number, rank=0):
    return replace(SPACE, shard=(rank, 8), tenant=salted("", f"user {number}"))


def tenant(number, rank=0):
    return replace(SPACE, shard=(rank, 8), tenant=f"tenant {number}")


def store(mesh, space, chunks=1):
    content.put(mesh, space, keys := chain(0, chunks, space))
    return keys


def sweep(agents, agent):
    agents.do(lambda: [agent.catalog.sweep(()) for _ in range(4)])


@pytest.fixture
def engine(agents):
    with ExitStack() as stack:
        how = {"heads": 8, "shares": False, "deadline_s": 10.0}
        yield lambda name, tp: stack.enter_context(closing(SimulatedVllm(agents.mesh(name), tp=tp, **how)))


@pytest.mark.long
def test_cpu_cost_of_requests_and_status_views_does_not_grow_with_salt_count(agents, monkeypatch):
    monkeypatch.setattr("kvmesh.node.views.misses.SPACES_FRESH_S", 0.0)
    monkeypatch.setattr("kvmesh.agent.agent.EXPIRY_SWEEP_S", 3600)
    monkeypatch.setattr("kvmesh.node.views.cache_map.SAMPLE_CHUNKS", 200)
    agent, mesh, calls = agents.start("a", memory=64 << 20, quota_by="salt"), agents.mesh("a"), []
    for first, end in ((0, 200), (200, 4000)):
        for number in range(first, end):
            store(mesh, user(number))
        agents.do((profile := cProfile.Profile()).enable)
        mesh.lookup(new := user(-end), keys := chain(0, 2, new), decides=True)
        mesh.report_request(new, [keys], prompt_tokens=9)
        mesh.inspect(store(mesh, new))
        (
            mesh.peers_prefill_rate(new),
            mesh.connector.model_spaces("m", "r"),
            mesh.map(),
            mesh.nodes(),
            mesh.top(),
            mesh.stats(),
        )
        agents.run(Overview(agent.node.views, agent.node.health, agent.node.discovery).document())
        agents.do(profile.disable)
        calls.append(sum(entry.callcount for entry in profile.getstats()))
    assert calls[1] < calls[0] + 3000, "one call for each new namespace would add 3,800"


@pytest.mark.long
@pytest.mark.parametrize("padding", [0, 9000], ids=["from entries", "from a snapshot"])
def test_map_lists_the_largest_namespaces_and_each_shard_and_aggregates_the_rest(agents, padding):
    a, mesh = agents.start("a"), agents.mesh("a")
    for number in range(200):
        store(mesh, tenant(number), 3 if number == 50 else 2)
    store(mesh, tenant(0, rank=5))
    agents.do(lambda: [a.journal.describe(bytes(16), b"{}" * (1 - number % 2)) for number in range(padding)])
    b = agents.start("b", join=("a",))
    agents.wait_for(lambda: b.node.discovery.map.entries == 402)
    document = agents.mesh("b").map()
    rows = {row["id"]: row for row in document["namespaces"]}
    assert (len(rows), len(a.journal.descriptions)) == (LARGEST_LISTED + 1, 201)
    assert (rows[tenant(50).id]["tenant"], rows[tenant(0, 5).id]["shard"]) == (tag_of("tenant 50"), [5, 8])
    assert document["unlisted"] == {"namespaces": 72, "chunks": 144, "bytes": 144 * SPACE.chunk_bytes}
    agents.stop("a")
    agents.wait_for(lambda: not b.node.discovery.map.sizes.sizes)


@pytest.mark.parametrize("restarts", [False, True], ids=["as stored", "from a reopened disk"])
def test_peers_index_the_chunks_of_all_salts_in_one_namespace(agents, restarts):
    """Reading a journal costs several times as much for each further namespace in a page as for a chunk."""
    node = Node(agents)
    for number in range(4):
        store(node.mesh, user(number), 2)
    if restarts:
        node.restart()

    b = agents.start("b", join=("a",))
    agents.wait_for(lambda: b.node.discovery.map.entries == 8)

    rows = agents.mesh("b").map()["namespaces"]
    assert [(row["id"], row["model"], row["chunks"]) for row in rows] == [(UNSALTED.id, SPACE.model, 8)]
    assert node.mesh.purge(salt="user 1")["chunks"] == 2
    agents.wait_for(lambda: b.node.discovery.map.entries == 6)


def test_web_ui_lists_a_salted_prefix_under_its_model(agents):
    agent, mesh = agents.start("a"), agents.mesh("a")
    keys = store(mesh, user(1), 4)
    with mesh.get(user(1), keys):
        pass

    overview = Overview(agent.node.views, agent.node.health, agent.node.discovery)
    [space] = json.loads(agents.run(overview.document()))["namespaces"]

    assert (space["id"], [prefix["key"] for prefix in space["prefixes"]]) == (UNSALTED.id, [keys[-1].hex()])


def test_salted_chunk_that_is_only_in_a_gpu_keeps_its_models_description(agents):
    agent = agents.start("a")
    [key] = chain(0, 1, user(1))

    def models_after(change):
        agents.do(lambda: agent._in_gpu(change))
        sweep(agents, agent)
        return [(row["id"], row["model"]) for row in agents.mesh("a").map()["namespaces"]]

    assert models_after(GpuChange(key, user(1), True)) == [(UNSALTED.id, SPACE.model)]
    assert models_after(GpuChange(key, user(1), False)) == []
    assert not agent.held.provenance.origins


def test_chunk_whose_salt_was_unknown_gets_a_copy_on_another_tier(agents):
    """A disk of an early release does not say which namespaces are salted."""
    agent = agents.start("a")
    [key] = chain(0, 1, user(1))
    agents.do(lambda: agent.journal_writer.added_to_disk([Chunk(key, user(1).id_bytes, 0, user(1).chunk_bytes)]))

    store(agents.mesh("a"), user(1))

    agents.wait_for(lambda: agent.journal.holdings.count == 2)
    assert [row["chunks"] for row in agents.mesh("a").map()["namespaces"]] == [1]


@pytest.mark.long
def test_kv_sharing_across_tp_sizes_still_works_after_many_cache_salts(agents, engine):
    agents.start("a")
    b, mesh = agents.start("b", join=("a",)), agents.mesh("a")
    for number in range(1100):
        mesh.lookup(user(number), [])
    loaded(engine("a", 8), "new")
    agents.wait_for(lambda: b.node.discovery.map.entries == 80)
    assert [loaded(engine("b", 2), salt) for salt in ("new", "other")] == [80, 0]


def test_namespace_description_is_dropped_with_its_last_chunk_and_connection(agents):
    a, b = agents.start("a"), agents.start("b", join=("a",))
    with agents.mesh("a") as mesh:
        keys = store(mesh, user(1))
    idle, acme = agents.mesh("a"), replace(SPACE, tenant="acme")
    idle.lookup(acme, [])
    agents.wait_for(lambda: b.node.discovery.map.entries and len(a.catalog._open) == 1)
    sweep(agents, a)
    assert len(a.journal.descriptions) == 2
    idle.delete(keys)
    sweep(agents, a)
    assert list(a.held.provenance.origins) == [acme.id_bytes]
    agents.wait_for(lambda: b.node.discovery.map.replica("a").descriptions.past(b"") == [acme.id_bytes])
    store(idle, acme, 8)
    assert idle.purge(tenant="acme")["chunks"] == 8


@pytest.mark.long
def test_provenance_file_does_not_grow_with_namespaces_that_hold_no_chunks(agents):
    node, sizes = Node(agents), []
    node.put(keys := chain(0, 8))
    for requests in (10, 600):
        with agents.mesh("a") as mesh:
            for number in range(requests):
                mesh.keep(keys, None, label="customer")
                mesh.lookup(user(number), [])
        agents.wait_for(lambda: len(node.agent.catalog._open) == 1)
        state_file = node.agent.settings.labels_file
        assert not state_file.exists() or state_file.stat().st_size < 2000
        sweep(agents, node.agent)
        agents.run(node.agent.held.provenance.flush(10))
        sizes.append((node.folders[0] / "kvmesh/provenance").stat().st_size)
    assert sizes[1] < sizes[0] + 100
    node.restart()
    assert [row["label"] for row in node.mesh.map()["labels"]] == ["customer"]


def test_agent_distinguishes_engines_that_have_the_same_pid(agents, monkeypatch):
    agent = agents.start("a")
    for name, queue in (("busy", 9000), ("idle", 0)):
        monkeypatch.setattr(connection, "_process_id", name)
        (mesh := agents.mesh("a")).tell_load(queue, serves={name: SPACE}, url=f"http://{name}")
        mesh.report_request(None, [], prompt_tokens=1)
    load = agents.do(lambda: agent.engines.load(time.monotonic(), {}))
    assert [load.of(url).queue_tokens for url in ("http://busy", "http://idle")] == [9000, 0]
    assert mesh.last_gets()["gets"][0]["engine_pid"] == os.getpid()


def failing(calls):
    def fail(*_, **__):
        calls.append(None)
        raise CallerError("too large")

    return fail


def test_failed_lookup_of_other_tp_sizes_keeps_the_cache_hit_and_is_not_retried(agents, engine, monkeypatch):
    agents.start("a")
    monkeypatch.setattr(ConnectorCalls, "model_spaces", failing(calls := []))
    loaded(engine("a", 8), "")
    second = engine("a", 8)
    assert ([loaded(second, "", tokens) for tokens in (97, 121)], len(calls)) == ([80, 96], 2)


@pytest.mark.parametrize(
    ("call", "begun", "ended"),
    [
        ("", "until its agent responds", "has reached its agent"),
        ("lookup", "lookups fail", "lookups succeed again"),
        ("put", "drops this worker's saves", "KV cache again"),
    ],
)
def test_persistent_failure_is_logged_once_at_onset_and_once_at_recovery(agents, engine, caplog, call, begun, ended):
    def serve(first):
        for number in range(first, first + 8):
            loaded(vllm, str(number), 17)
        return [sum(words in line for line in caplog.messages) for words in (begun, ended)]

    caplog.set_level(logging.INFO)
    agents.start("a")
    vllm = engine("a", 1)
    assert serve(0) == [0, 0]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Mesh, call, failing([])) if call else agents.stop("a")
        assert serve(10) == [1, 0]
    if not call:
        agents.start("a")
    assert serve(20) == [1, 1]
