"""Commands and Python manage a cluster from a host that has only its configuration file and key."""

import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import kvmesh
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key, key_fingerprint
from tests.cluster.views import SPACE, holders, states, wait_alive
from tests.mesh.cli.fakes import Cli
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


class Fleet:
    """The agents a, b and c, each with its own copy of the key. The first seed of the file is down."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.folder = cluster.folder
        self.old_key = generate_key()
        self.agents = {}
        for name in "abc":
            Keyring([self.old_key]).save(self.folder / f"{name}.key")
            self.start(name)
        wait_alive(list(self.agents.values()))

        shutil.copy(self.folder / "a.key", self.folder / "cluster.key")
        seeds = [f"127.0.0.1:{free_port()}", self.agents["a"].gossip_address]
        settings = f'join = {seeds}\nkey-file = "cluster.key"\nsocket = "/nonexistent/s"\nmesh-port = {free_port()}'
        (self.folder / "kvmesh.toml").write_text(settings)

    def start(self, name):
        seeds = [agent.gossip_address for agent in self.agents.values() if agent.alive]
        flags = ["--key-file", str(self.folder / f"{name}.key"), "--config", "/dev/null"]
        self.agents[name] = self.cluster.agent(name, join=seeds, flags=flags)

    def keys(self):
        """The keys in each file."""
        return {Keyring.load(path).keys for path in self.folder.glob("*.key")}

    def put(self, name, first_token):
        chain = SPACE.chain(list(range(first_token, first_token + 32)))
        with kvmesh.connect(self.agents[name].socket) as mesh:
            mesh.put(SPACE, dict.fromkeys(chain, torch.Tensor.zero_))
        return chain


@pytest.fixture
def cli(capsys, monkeypatch):
    return Cli(capsys, monkeypatch)


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    with Cluster(tmp_path) as cluster:
        fleet = Fleet(cluster)
        monkeypatch.delenv("KVMESH_SOCKET")
        monkeypatch.setenv("KVMESH_CONFIG", str(tmp_path / "kvmesh.toml"))
        yield fleet


def test_commands_and_python_find_the_cluster_and_drain_only_a_named_node(cli, fleet):
    assert {node["name"] for node in json.loads(cli("nodes", "--json").out)["nodes"]} == {"a", "b", "c"}
    findings = json.loads(cli("doctor", "--json", "--memory", "1MiB").out)["findings"]
    assert [finding for finding in findings if "3 nodes" in finding["what"] and finding["name"] != "join"]

    assert "no agent socket" in cli("drain").err
    assert "there are a, b, c" in cli("drain", "d").err
    assert json.loads(cli("drain", "b", "--dry-run", "--json").out)["node"] == "b"

    chain = fleet.put("b", 0)
    assert "b is drained and leaves; lost: nothing" in cli("drain", "b").out
    assert fleet.agents["b"].wait_ended() == 0

    with kvmesh.connect_cluster(fleet.agents["a"].address) as cluster:
        with pytest.raises(kvmesh.KVMeshError, match="name the agent"):
            cluster.drain()
        assert cluster.drain("c")["lost"]["chunks"] == 0
    wait_until(lambda: holders(fleet.agents["a"], chain) == {"a": 2}, 10, "the last agent has the chunks")


def test_read_only_key_can_neither_drain_nor_rotate_nor_list_request_ids(cli, fleet):
    reader = ("--key-file", fleet.folder / "reader", "--controller", fleet.agents["a"].address)
    cli("keygen", "--reader", fleet.folder / "cluster.key", fleet.folder / "reader")
    for command in (("drain", "b"), ("keys", "rotate")):
        assert "needs the cluster key" in cli(*command, *reader).err
    assert set(states(fleet.agents["a"]).values()) == {"alive"}

    for agent in fleet.agents.values():
        with kvmesh.connect(agent.socket) as mesh:
            mesh.report_request(SPACE, [SPACE.chain(list(range(16)))], prompt_tokens=17, request_id="resp_secret")
    for flags in (("--last", 1), ("--misses",), ("--id", "resp")):
        ran = cli("explain", *flags, "--json", *reader)
        assert (ran.code, "secret" in ran.out) == (0, False)
    assert cli("explain", "--last", 9, "--json").out.count("resp_secret") == 3


def test_rotation_replaces_the_key_everywhere_while_nodes_share(cli, fleet):
    is_done = threading.Event()

    def share():
        first_token = 0
        with kvmesh.connect(fleet.agents["c"].socket) as mesh:
            while not is_done.is_set():
                first_token += 1
                mesh.get(SPACE, fleet.put("b", first_token), deadline_s=1).close()

    with ThreadPoolExecutor() as threads:
        sharing = threads.submit(share)
        ran = cli("keys", "rotate")
        is_done.set()
        sharing.result()

    [(new_key,)] = fleet.keys()
    assert f"{key_fingerprint(new_key)} has replaced {key_fingerprint(fleet.old_key)} on 3 nodes" in ran.out
    assert f"kvmesh keygen --token {fleet.folder / 'cluster.key'}" in ran.out

    chain = fleet.put("b", 1 << 20)
    wait_until(lambda: holders(fleet.agents["c"], chain), 10, "c learns of b's chunks")
    with kvmesh.connect(fleet.agents["c"].socket) as mesh, mesh.get(SPACE, chain, deadline_s=5) as hit:
        assert hit.count == 2

    Keyring([fleet.old_key]).save(fleet.folder / "cluster.key")
    assert cli("nodes").code == 2


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_rotation_keeps_the_old_key_for_a_node_that_is_down(cli, fleet, end):
    getattr(fleet.agents["c"], end)()
    for _ in ("before its peers have noticed", "after"):
        ran = cli("keys", "rotate")
        assert (ran.code, fleet.keys()) == (2, {(fleet.old_key,)})
        wait_until(lambda: all(states(fleet.agents[name])["c"] in ("failed", "left") for name in "ab"), 30, "c is down")
    assert "locked out: c" in ran.err

    assert json.loads(cli("keys", "rotate", "--ignore-down", "--json").out)["down"] == ["c"]
    shutil.copy(fleet.folder / "cluster.key", fleet.folder / "c.key")
    fleet.start("c")
    wait_alive(list(fleet.agents.values()))


def test_rotation_keeps_the_old_key_if_a_node_cannot_save_the_new_one(cli, fleet):
    (fleet.folder / "c.key").unlink()
    (fleet.folder / "c.key").mkdir()  # not even root can replace that by a file
    ran = cli("keys", "rotate")
    (fleet.folder / "c.key").rmdir()

    assert (ran.code, fleet.keys()) == (2, {(fleet.old_key,)})
    assert "the old key stays in use. c: " in ran.err
    assert [key["nodes"] for key in json.loads(cli("keys", "list", "--json").out)["keys"]] == [3]


def test_commands_still_find_the_cluster_after_its_last_seed_is_drained(cli, fleet):
    assert cli("drain", "a").code == fleet.agents["a"].wait_ended() == 0
    assert json.loads(cli("nodes", "--json").out)["nodes"][0]["name"] in ("b", "c")
