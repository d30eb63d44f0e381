"""Spilling to cache nodes, with real agents: its interaction with failures, purges, drains, disks and routing."""

import asyncio
from dataclasses import replace

import pytest

from kvmesh.agent.migration.receiver import adoption
from kvmesh.agent.provenance.peer_labels import PeerLabels
from kvmesh.agent.store.spill import Spill
from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import AgentSettings
from kvmesh.node.web.metrics import exposition_text
from tests.mesh.agent.tiers.support import SPACE, Node, before_step, chain
from tests.support import content

ACME = replace(SPACE, tenant="acme")


@pytest.fixture(autouse=True)
def notices_cache_nodes_at_once(monkeypatch):
    monkeypatch.setattr("kvmesh.agent.migration.sender.spill.MEMBERS_FRESH_S", 0.02)


class AgentWithCacheNode:
    """The agent `a` with 16 chunks of memory, and the cache node `cache`."""

    def __init__(self, agents, name="cache", **cache):
        self.agents = agents
        self.a = Node(agents, "a", ())
        self.cache = Node(agents, name, **{"disks": (), "memory": 64, **cache}, is_cache_node=True, join=("a",))
        agents.wait_for(lambda: self.a.agent.spiller._sizes)

    def put(self, seeds, space=SPACE, **terms):
        """Put prompts. Each is offered to the cache node before the next one is put."""
        prompts = [chain(seed, 4, space) for seed in seeds]
        spiller, store = self.a.agent.spiller, self.a.agent.store
        for keys in prompts:
            self.a.put(keys, space, **terms)
            coldest = lambda: store.hottest()[-1]  # noqa: E731
            self.agents.wait_for(lambda: store.extents.free_bytes or not spiller._planner.is_last_copy(coldest()))  # noqa: B023
            self.cache.settle()
            self.agents.wait_for(self._is_indexed)
        return prompts

    def _is_indexed(self):
        index = self.a.agent.node.discovery.map
        return all(index.has(self.cache.name, key) for key in self.cache.agent.store.order.chunks)


def test_cache_node_lets_an_agent_serve_a_working_set_three_times_its_memory(agents):
    mesh = AgentWithCacheNode(agents)
    prompts = mesh.put(range(12))
    assert mesh.a.mesh.stats()["store"]["unspilled"] == 0
    assert [mesh.a.get(keys) for keys in prompts] == [4] * 12
    assert mesh.cache.mesh.stats()["store"]["spilled"] == 0


def test_cache_node_writes_all_spilled_chunks_to_disk(agents):
    mesh = AgentWithCacheNode(agents, memory=16, disks=(64,), disk_write="asked")
    prompts = mesh.put(range(12))
    assert mesh.cache.count([key for keys in prompts[:8] for key in keys]) == 32
    assert mesh.a.get(prompts[0]) == 4


@pytest.mark.parametrize(("disks", "taken"), [((), 6), ((64,), 8)])
def test_spill_that_does_not_fit_beside_retained_chunks_loses_none_of_them(agents, disks, taken):
    mesh = AgentWithCacheNode(agents, memory=12, disks=disks)
    mesh.cache.put(retained := chain(1, 6))
    assert mesh.cache.mesh.keep(retained, 1000) == 6

    mesh.a.put(spilled := chain(2, 8))
    agents.run(mesh.a.agent.spiller._spill(Spill("cache", list(map(mesh.a.agent.store.get, spilled)))))
    assert (mesh.cache.count(retained), mesh.cache.count(spilled)) == (6, taken)


@pytest.mark.parametrize("offer", ["spill", "drain"])
def test_offer_evicts_no_retained_chunk_while_all_other_chunks_are_leased(agents, monkeypatch, offer):
    mesh = AgentWithCacheNode(agents, memory=12)
    mesh.cache.put(retained := chain(1, 6))
    assert mesh.cache.mesh.keep(retained, 1000) == 6
    mesh.cache.put(others := chain(2, 6))
    mesh.a.put(offered := chain(3, 2))
    store, real = mesh.cache.agent.store, adoption.pull

    async def pull_beside_a_reader(*arguments, **named):
        monkeypatch.setattr(adoption, "pull", real)
        store.add_owner("reader")
        store.lease("reader", others[-1], 0.0)  # this also protects its prefix
        await real(*arguments, **named)
        store.drop_owner("reader")

    monkeypatch.setattr(adoption, "pull", pull_beside_a_reader)
    if offer == "drain":
        mesh.a.mesh.drain()  # a drain repeats a failed offer
    else:
        spill = Spill("cache", list(map(mesh.a.agent.store.get, offered)))
        for _ in range(2):
            agents.run(mesh.a.agent.spiller._spill(spill))
    assert (mesh.cache.count(retained), mesh.cache.count(offered)) == (6, 2)


def test_cache_node_is_marked_in_status_and_metrics_and_excluded_from_routing(agents):
    mesh = AgentWithCacheNode(agents)
    keys = mesh.put(range(8))[0]
    client = mesh.a.mesh
    for nodes in (client.nodes()["nodes"], client.top()["nodes"]):
        assert {row["name"]: row["cache_node"] for row in nodes} == {"a": False, "cache": True}
    assert [candidate["node"] for candidate in client.route(SPACE, keys)["candidates"]] == ["a"]
    text = exposition_text(mesh.cache.mesh.stats(), {}, "")[0].decode()
    assert "kvmesh_cache_node_info 1" in text
    assert f"kvmesh_cache_node_chunks_total {client.stats()['store']['spilled']}" in text
    assert "kvmesh_cache_node" not in exposition_text(client.stats(), {}, "")[0].decode()


def test_a_cache_node_with_an_engine_is_refused():
    with pytest.raises(SettingsError, match="without engines"):
        AgentSettings("c", is_cache_node=True, engines=("http://127.0.0.1:1",))


def test_hung_cache_node_blocks_no_put_and_lost_chunks_are_counted(agents):
    mesh, has_begun = AgentWithCacheNode(agents), []

    async def hangs(*_):
        has_begun.append(True)
        await asyncio.Event().wait()

    mesh.cache.agent.adopter._take_spill = hangs
    for seed in range(12):
        assert content.put(mesh.a.mesh, SPACE, chain(seed)).stored == 4
        agents.wait_for(lambda seed=seed: seed < 3 or has_begun)
    stats = mesh.a.mesh.stats()["store"]
    assert (stats["refused"], stats["unspilled"], stats["leased_chunks"]) == (0, 32, 1)


@pytest.mark.parametrize("selection", [{"tenant": "acme"}, {"label": "x"}], ids=str)
@pytest.mark.parametrize("name", ["0-asked-first", "z-asked-last"])
@pytest.mark.parametrize("moment", ["before the pull", "after the pull"])
def test_purge_during_a_spill_removes_the_chunks_from_both_nodes(agents, monkeypatch, selection, name, moment):
    mesh, paused, resumed = AgentWithCacheNode(agents, name), [], asyncio.Event()
    real = adoption.pull

    async def pull(*arguments, **named):
        if moment == "after the pull":
            await real(*arguments, **named)
        paused.append(True)
        await resumed.wait()
        if moment == "before the pull":
            await real(*arguments, **named)

    monkeypatch.setattr(adoption, "pull", pull)
    keys = [key for seed in range(4) for key in chain(seed, 4, ACME)]
    for start in range(0, 16, 4):
        mesh.a.mesh.put(ACME, {key: content.fill(key) for key in keys[start : start + 4]}, label="x")
    agents.wait_for(lambda: paused)
    assert mesh.a.mesh.purge(**selection)["complete"]
    agents.do(resumed.set)
    mesh.a.settle()
    assert (mesh.a.count(keys), mesh.cache.count(keys)) == (0, 0)


def test_purge_finds_a_labelled_prompt_that_is_spilled_between_its_queries(agents):
    mesh = AgentWithCacheNode(agents, "0-asked-first")
    mesh.a.agent.spiller._skipped_until[mesh.cache.name] = float("inf")
    mesh.a.put(keys := chain(99), label="x")
    moved = []

    def spill():
        if not moved:
            mesh.a.agent.spiller._skipped_until.clear()
            moved.append(mesh.put(range(8)))
            assert (mesh.a.count(keys), mesh.cache.count(keys)) == (0, 4)

    with before_step("find", "a", spill):
        assert (agents.mesh("a").purge(label="x")["complete"], mesh.cache.count(keys)) == (True, 0)


def test_cache_node_can_purge_by_served_model_name_after_the_engines_have_left(agents):
    mesh = AgentWithCacheNode(agents)
    mesh.a.mesh.tell_load(0, serves={"chat": SPACE})
    keys = mesh.put(range(8))[0]
    mesh.a.stop()
    agents.wait_for(lambda: "a" not in mesh.cache.agent.node.discovery.agents())
    assert mesh.cache.count(keys) == 4
    mesh.cache.mesh.purge(model="chat")
    assert mesh.cache.count(keys) == 0


def test_a_drain_moves_pins_to_a_cache_node(agents):
    mesh = AgentWithCacheNode(agents)
    mesh.a.put(chain(99), pin=True)
    mesh.put(range(8))
    assert not mesh.cache.agent.store.retention.pinned
    report = mesh.a.mesh.drain()
    assert (report["nodes"][0]["pinned"], report["lost"]["chunks"]) == (4, 0)


def test_spill_has_its_labels_although_the_holder_deletes_it_right_after_the_read(agents, monkeypatch):
    cache = Node(agents, "cache", (), is_cache_node=True)
    host = Node(agents, "host", (), join=("cache",))
    agents.wait_alive(host.agent, "cache")
    agents.wait_alive(cache.agent, "host")
    host.put(keys := chain(0), label="x")
    real = PeerLabels._ask

    async def ask_slowly(peers, *arguments):
        while cache.agent.fetcher.flights:  # noqa: ASYNC110 - let the chunks arrive before the label query
            await asyncio.sleep(0.001)
        host.agent.held.delete([key for key in keys if cache.agent.store.get(key)])
        return await real(peers, *arguments)

    monkeypatch.setattr(PeerLabels, "_ask", ask_slowly)
    agents.run(host.agent.spiller._spill(Spill("cache", list(map(host.agent.store.get, keys)))))

    assert (cache.count(keys), cache.mesh.purge(label="y")["complete"]) == (4, True)
