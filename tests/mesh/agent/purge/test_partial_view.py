"""A node that sees few or no peers may be missing some: purge, map, top and the web UI report an incomplete view."""

import json
import urllib.request

import pytest

from kvmesh.discovery import view
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from tests.mesh.agent.tiers.support import Node, chain, purge_through
from tests.mesh.cli.fakes import Cli
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

RESTARTED = "this node has restarted, and its former peers (b) have not found it yet"


@pytest.fixture
def cli(capsys, monkeypatch):
    return Cli(capsys, monkeypatch)


@pytest.fixture
def restarted(agents):
    """The first node, which has no seeds, after a restart. Its peer `b` is away."""
    first = Node(agents, "a", ())
    peer = Node(agents, "b", (), join=("a",))
    agents.wait_alive(first.agent, "b")

    first.stop()
    peer.stop()
    first.start()
    return first


def purge(cli, node, *flags):
    return cli("purge", "--all", "--yes", "--agent", node.mesh.socket, *flags)


def test_a_purge_through_a_restarted_node_fails_until_a_former_peer_is_back(agents, cli, restarted):
    ran = purge(cli, restarted)
    assert (ran.code, RESTARTED in ran.err, "--gone b" in ran.err) == (2, True, True)

    restarted.restart()
    Node(agents, "newcomer", (), join=("a",))
    agents.wait_alive(restarted.agent, "newcomer")
    assert purge(cli, restarted).code == 2

    Node(agents, "b", (), join=("a",)).put(chain(0))
    agents.wait_alive(restarted.agent, "b")
    ran = purge(cli, restarted)
    assert (ran.code, "4 chunks" in ran.out) == (0, True)


def test_purge_via_controller_is_incomplete_while_a_restarted_agent_lacks_its_peers(agents, restarted):
    controller = agents.start_controller("c", join=("a",))
    agents.wait_for(lambda: "a" in controller.discovery.agents())

    assert not purge_through(agents, controller, all=True)["complete"]


def test_former_peers_are_forgotten_after_their_retry_interval(cli, monkeypatch, restarted):
    with monkeypatch.context() as patch:
        patch.setattr(view, "FORMER_PEERS_WAIT_S", 0.0)
        restarted.restart()
    assert purge(cli, restarted).code == 0

    restarted.restart()
    assert purge(cli, restarted).code == 0


def test_gone_flag_completes_a_purge_through_a_restarted_node(cli, restarted):
    assert purge(cli, restarted, "--dry-run", "--gone", "b").code == 0
    assert purge(cli, restarted).code == 2
    assert purge(cli, restarted, "--gone", "b").code == 0
    assert purge(cli, restarted).code == 0


@pytest.mark.parametrize("had_peer", [False, True])
def test_purge_succeeds_on_a_restarted_node_that_had_no_peers_before_the_restart(agents, cli, had_peer):
    node = Node(agents, "a", ())
    if had_peer:
        peer = Node(agents, "b", (), join=("a",))
        agents.wait_alive(node.agent, "b")
        peer.stop()
        agents.wait_for(lambda: node.agent.node.discovery.members()[1].state == "left")

    node.restart()
    assert purge(cli, node).code == 0


@pytest.mark.parametrize("text", [b"", b"\xff", b'{"peers": 7}', b'{"peers": ["\xff"]}'])
def test_corrupt_peers_file_does_not_prevent_startup(agents, cli, text):
    (agents.directory / "a.peers").write_bytes(text)

    assert purge(cli, Node(agents, "a", ())).code == 0


@pytest.mark.parametrize("command", ["map", "top", "nodes"])
def test_status_commands_report_missing_peers_in_text_and_json(cli, restarted, command):
    agent = f"--agent={restarted.mesh.socket}"
    assert RESTARTED in cli(command, agent).err

    document = json.loads(cli(command, "--json", agent).out)
    assert RESTARTED in document["view_gap"]
    assert not document.get("complete")


@pytest.mark.cluster
def test_seed_node_restarted_after_a_crash_reports_missing_peers_in_the_web_ui(tmp_path):
    with Cluster(tmp_path) as cluster:
        first = cluster.agent("a")
        peer = cluster.agent("b", join=[first.gossip_address])
        wait_until(lambda: any('"b"' in path.read_text() for path in tmp_path.rglob("a.peers")), 10, "it is saved")
        first.kill()
        peer.kill()

        again = cluster.agent("a", flags=["--http-port", "0"])
        with urllib.request.urlopen(f"http://{again.ready['http_address']}/api/v1/overview") as response:
            overview = json.load(response)
    assert (RESTARTED in overview["view_gap"], overview["map_complete"]) == (True, False)


@pytest.mark.cluster
@pytest.mark.parametrize("membership", ["gossip", "static"])
def test_purge_fails_if_one_seed_rejects_the_node_even_though_it_has_other_peers(tmp_path, cli, membership):
    flags = {}
    for name in ("right", "wrong"):
        Keyring([generate_key()]).save(tmp_path / name)
        flags[name] = ["--key-file", str(tmp_path / name), "--membership", membership]

    with Cluster(tmp_path) as cluster:
        seed, other = cluster.agent("seed", flags=flags["right"]), cluster.agent("other", flags=flags["wrong"])
        addresses = [
            node.gossip_address if membership == "gossip" else node.ready["mesh_address"] for node in (seed, other)
        ]
        node = cluster.agent("node", join=addresses, flags=flags["wrong"])

        def view_of_node():
            return json.loads(cli("nodes", "--json", "--agent", node.socket).out)

        wait_until(lambda: len((found := view_of_node())["nodes"]) == 2 and found["view_gap"], 20, "it is refused")
        assert not view_of_node()["join_refusal"], "one stranger does not keep a node from being ready"
        ran = cli("purge", "--all", "--yes", "--agent", node.socket)
    assert (ran.code, "refuses this node" in ran.err) == (2, True)
