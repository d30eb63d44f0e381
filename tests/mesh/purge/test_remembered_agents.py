"""A purge waits for the agents that only a router, a controller or a state directory remembers."""

import pytest

from kvmesh.protocol.queries import KnownAgent
from kvmesh.provenance import known_agents
from kvmesh.router.process import open_router
from kvmesh.settings import RouterSettings
from tests.mesh.cli.fakes import Cli
from tests.mesh.tiers.support import Node, chain, purge_through

pytestmark = pytest.mark.slow  # several nodes start and stop


def start_front(agents, role, join=()):
    """Start a router or a controller named "front"."""
    if role == "controller":
        return agents.start_controller("front", join=join)

    seeds = tuple(f"{name}:1" for name in join)
    settings = RouterSettings(
        "front", mesh_port=0, port=0, http_port="off", membership="static", join=seeds, state_dir=agents.directory
    )
    return agents._enter("front", open_router(settings, agents._opens("front")))[0]


def meet(agents, front, node):
    agents.wait_for(lambda: node.name in front.discovery.agents() and node.agent.node.discovery.reach("front"))


def problems(result):
    return {node["name"]: node["problem"] for node in result["nodes"] if node["problem"]}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("role", ["router", "controller"])
def test_purge_after_scaling_to_zero_waits_for_the_cache_node(agents, role, restarts):
    front = start_front(agents, role)
    cache = Node(agents, "cache", join=("front",), is_cache_node=True)
    meet(agents, front, cache)
    cache.stop()
    if restarts:
        agents.stop("front")
        front = start_front(agents, role)

    new = Node(agents, "new", (), join=("front",))
    meet(agents, front, new)
    result = new.mesh.purge(all=True)
    assert (result["complete"], result["confirmed"]) == (False, ["new"])
    assert "come back with its disks" in problems(result)["cache"]

    assert new.mesh.purge(all=True, gone=["cache"])["complete"]
    assert purge_through(agents, front, all=True)["complete"]


@pytest.mark.parametrize("file", [None, '{"peers": ["b", "front"]}'], ids=["current file", "released file"])
def test_router_that_has_restarted_with_the_seed_does_not_end_its_wait_for_agents(agents, file):
    seed = Node(agents, "a", ())
    other = Node(agents, "b", (), join=("a",))
    meet(agents, start_front(agents, "router", join=("a",)), seed)
    agents.wait_alive(seed.agent, "b")

    seed.stop()
    agents.stop("front")
    other.stop()  # no node sees b stop; if it ran, it would reconnect to the seed
    (agents.directory / "front.peers").unlink()
    if file:
        (agents.directory / "a.peers").write_text(file)

    seed.start()
    meet(agents, start_front(agents, "router", join=("a",)), seed)
    assert not seed.mesh.purge(all=True)["complete"]
    assert "former peers (b)" in seed.mesh.nodes()["view_gap"]

    other.start()
    other.put(chain(0))
    agents.wait_alive(seed.agent, "b")
    result = seed.mesh.purge(all=True)
    assert (result["complete"], result["chunks"], result["confirmed"]) == (True, 4, ["a", "b"])


def test_command_names_who_confirmed_a_silent_router_and_the_engines_caches(agents, capsys, monkeypatch):
    cli = Cli(capsys, monkeypatch)
    node = Node(agents, "a", ())
    front = start_front(agents, "router", join=("a",))
    meet(agents, front, node)
    command = ("purge", "--all", "--yes", "--agent", node.mesh.socket)

    ran = cli(*command)
    assert (ran.code, "confirmed by 1 agent: a" in ran.out) == (0, True)
    assert all(text in ran.err for text in ("restart it", "VLLM_SERVER_DEV_MODE=1", "/flush_cache"))

    monkeypatch.setattr(front.queries, "answer", lambda _: b"{}")
    ran = cli(*command)
    assert (ran.code, "confirmed by 1 agent: a" in ran.out) == (2, True)
    assert "front cannot list all agents: it does not respond" in ran.err


def test_full_roster_drops_only_agents_that_are_gone(monkeypatch):
    monkeypatch.setattr(known_agents, "AGENTS_MAX", 2)
    known = known_agents.KnownAgents()

    agents = [KnownAgent(name, epoch, True, is_gone=name in "bdeg") for epoch, name in enumerate("abcdefgh", 1)]
    for agent in agents:
        known.add(agent)
    known.trim(members={"b"})
    assert "".join(known.by_name) == "abcfgh"

    for agent in agents:  # a peer's roster
        known.add(agent)
    assert "".join(known.by_name) == "abcfgh"
