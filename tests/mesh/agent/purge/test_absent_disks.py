"""Whichever node runs a purge, it knows which offline nodes may rejoin with chunks still on their disks."""

import pytest

import kvmesh
from kvmesh.config.settings import RouterSettings
from kvmesh.router.process import open_router
from tests.mesh.agent.tiers.support import Node, chain, purge_through
from tests.mesh.cli.fakes import Cli


@pytest.fixture
def cli(capsys, monkeypatch):
    return Cli(capsys, monkeypatch)


def started(agents, name, *others, disks=(16,)):
    node = Node(agents, name, disks, join=tuple(other.name for other in others))
    meet(node, *others)
    return node


def meet(*nodes):
    for node in nodes:
        node.agents.wait_alive(node.agent, *(other.name for other in nodes))


def stop(node, *others):
    node.stop()
    node.agents.wait_for(lambda: not any(node.name in other.agent.node.discovery.agents() for other in others))


def knows(process, name):
    return any(custody.agent == name for custody in process.purges.log.custodies.values())


def start_front(agents, role, join=()):
    """Start a router or a controller named "front"."""
    if role == "controller":
        return agents.start_controller("front", join=join)

    seeds = tuple(f"{name}:1" for name in join)
    settings = RouterSettings(
        "front", mesh_port=0, port=0, http_port="off", membership="static", join=seeds, state_dir=agents.directory
    )
    return agents._enter("front", open_router(settings, agents._opens("front")))[0]


def doubts(node, **more):
    return {row["name"]: row["problem"] for row in node.mesh.purge(all=True, **more)["nodes"] if row["problem"]}


def test_departed_node_without_disks_does_not_block_a_purge(agents):
    a = started(agents, "a")
    stop(started(agents, "b", a, disks=()), a)
    assert doubts(a) == {}


def test_purge_reports_an_offline_node_even_after_all_other_nodes_were_replaced(agents):
    a = started(agents, "a", disks=())
    stop(started(agents, "away", a), a)
    agents.wait_for(lambda: knows(a.agent.node, "away"))
    b = started(agents, "b", a, disks=())
    agents.wait_for(lambda: knows(b.agent.node, "away"))
    stop(a, b)
    b.settings["join"] = ()
    b.restart()
    assert list(doubts(b)) == ["away"]


def test_declaring_a_node_gone_holds_cluster_wide_until_the_node_rejoins(agents, cli):
    a = started(agents, "a")
    b = started(agents, "b", a)
    stop(c := started(agents, "c", a, b), a, b)
    command = ("purge", "--all", "--yes", "--agent", a.mesh.socket)
    assert (ran := cli(*command)).code == 2
    assert "If it is gone for good, pass --gone c" in " ".join(ran.err.split())
    assert (cli(*command, "--gone", "c", "--dry-run").code, cli(*command).code) == (0, 2)
    assert (cli(*command, "--gone", "c").code, doubts(b)) == (0, {})
    c.start()
    meet(a, b, c)
    stop(c, a, b)
    assert list(doubts(b)) == ["c"]


@pytest.mark.parametrize(("name", "why"), [("a", "that node is alive"), ("z", "no node knows it")])
def test_purge_rejects_declaring_a_live_or_unknown_node_gone(agents, name, why):
    with pytest.raises(kvmesh.CallerError, match=why):
        started(agents, "a").mesh.purge(all=True, gone=[name])


@pytest.mark.parametrize(("taken", "expected"), [(2, []), (1, ["old"])])
def test_renamed_node_does_not_block_a_purge_once_all_its_disks_are_back(agents, taken, expected):
    a = started(agents, "a")
    node = started(agents, "old", a, disks=(16, 16))
    node.put(chain(0))
    stop(node, a)
    node.name, node.folders, node.sizes = "new", node.folders[:taken], node.sizes[:taken]
    node.start()
    meet(a, node)
    assert list(doubts(a)) == expected


def test_a_node_that_has_not_joined_yet_cannot_purge_the_cluster(agents):
    assert "--join" in doubts(Node(agents, "a", join=("silent",)))["a"]


@pytest.mark.slow  # several nodes start and stop
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("role", ["router", "controller"])
def test_purge_after_scaling_to_zero_names_the_cache_node_and_reaches_it(agents, role, restarts):
    front = start_front(agents, role)
    cache = Node(agents, "cache", join=("front",), is_cache_node=True)
    cache.put(keys := chain(0))
    agents.wait_for(lambda: knows(front, "cache"))
    cache.stop()
    agents.wait_for(lambda: not front.discovery.agents())

    result = purge_through(agents, front, all=True)
    assert [(row["name"], "erases them when it returns" in row["problem"]) for row in result["nodes"]] == [
        ("cache", True)
    ]

    if restarts:
        agents.stop("front")
        front = start_front(agents, role)
    cache.start()
    assert cache.count(keys) == 0


def test_command_names_who_confirmed_and_a_silent_router(agents, cli):
    node = started(agents, "a", disks=())
    front = start_front(agents, "router", join=("a",))
    agents.wait_alive(node.agent, "front")
    command = ("purge", "--all", "--yes", "--agent", node.mesh.socket)

    ran = cli(*command)
    assert (ran.code, "confirmed by 1 agent: a" in ran.out) == (0, True)

    front.is_whole = False
    ran = cli(*command)
    assert (ran.code, "confirmed by 1 agent: a" in ran.out) == (2, True)
    assert "front cannot list all agents: it does not respond" in ran.err
