"""``kvmesh doctor --peer`` against real agents: its findings for each port and protocol, and its advice."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvmesh.cli.doctor import probe
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key
from tests.cluster.views import nodes
from tests.support.cluster import Cluster, Process
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]  # real agent processes
Found = dict[str, tuple[str, str, str]]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    for name in ("cluster", "other"):
        Keyring([generate_key()]).save(tmp_path / f"{name}.key")
    with Cluster(tmp_path) as made:
        yield made


def agent(cluster: Cluster, *flags: str) -> Process:
    return cluster.agent("a", flags=["--key-file", str(cluster.folder / "cluster.key"), *flags])


def doctor(cluster: Cluster, peer: str, key: str = "", *flags: str) -> Found:
    keys = ["--key-file", str(cluster.folder / f"{key}.key")] if key else []
    ran = cluster.command("doctor", "--peer", peer, *keys, *flags, "--json")
    document = json.loads(ran.stdout)
    assert ran.returncode == (1 if document["problems"] else 0)
    return {
        finding["name"]: (finding["status"], finding["what"], finding["advice"]) for finding in document["findings"]
    }


def test_doctor_checks_gossip_clock_version_and_mesh_port_of_peer(cluster: Cluster) -> None:
    node = agent(cluster, "--label", "blue")
    found = doctor(cluster, node.gossip_address, "cluster", "--label", "blue")
    assert list(found) == ["gossip, TCP", "gossip, UDP", "clock", "version", "mesh port"]
    assert {status for status, *_ in found.values()} == {"ok"}

    found = doctor(cluster, node.gossip_address)
    assert found["gossip, TCP"][1:] == ("the peer has a cluster key, but none was given here", "give --key-file")
    assert found["mesh port"][0] == "note", "the default port may be a stranger's"

    assert doctor(cluster, node.gossip_address, "other", "--label", "blue")["gossip, TCP"][1] == probe.KEY_OR_LABEL
    found = doctor(cluster, node.address, "cluster")
    assert "is a mesh port" in found["gossip, TCP"][1]


def test_doctor_reports_peer_without_cluster_key(cluster: Cluster) -> None:
    node = cluster.agent("a", flags=["--insecure"])
    found = doctor(cluster, node.gossip_address, "cluster")
    assert found["gossip, TCP"] == ("problem", probe.NO_KEY_THERE, probe.GIVE_OR_LEAVE)
    host, _, port = node.address.rpartition(":")
    assert probe._mesh_port((host, int(port)), Keyring([generate_key()])).advice == probe.GIVE_OR_LEAVE


def test_doctor_names_the_probed_node_when_all_nodes_share_a_port(cluster: Cluster) -> None:
    port = str(free_port())
    seed = cluster.agent("one", flags=["--bind", "127.0.0.2", "--gossip-port", port])
    flags = ["--gossip-port", port, "--join", seed.gossip_address]
    cluster.agent("two", flags=["--bind", "127.0.0.3", *flags])
    cluster.agent("lost", flags=["--bind", "127.0.0.4", "--advertise", "127.0.0.9", *flags])
    wait_until(lambda: len(nodes(seed)) == 3, 10, "they know each other")
    for host, name in (("127.0.0.2", "one"), ("127.0.0.3", "two")):
        status, what, _ = doctor(cluster, f"{host}:{port}")["gossip, TCP"]
        assert (status, what) == ("ok", f"agent {name} responds and knows 3 nodes")
    status, what, advice = doctor(cluster, f"127.0.0.4:{port}")["gossip, TCP"]
    assert (status, advice) == ("problem", f"start it with --advertise 127.0.0.4:{port}")
    assert what == f"lost responds here, but advertises 127.0.0.9:{port}, where it is unreachable"


def test_doctor_reports_closed_port_and_unresolvable_name(cluster: Cluster) -> None:
    port = free_port()
    found = doctor(cluster, f"127.0.0.1:{port}")
    assert "connection refused" in found["gossip, TCP"][1]
    assert found["gossip, UDP"][1] == "connection refused"
    assert doctor(cluster, "nobody.invalid:7951")["name"][0] == "problem"


def test_doctor_distinguishes_label_mismatch_from_key_mismatch(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = agent(cluster, "--label", "blue")
    monkeypatch.setattr(probe, "MESH_PORT_DEFAULT", int(node.address.rpartition(":")[2]))
    host, _, port = node.gossip_address.rpartition(":")
    monkeypatch.setattr(probe, "GOSSIP_PORT_DEFAULT", int(port))
    first, *_ = probe.probe(host, int(port), Keyring.load(cluster.folder / "cluster.key"), "red")
    assert first.what == "label mismatch; the cluster key matches"


def test_doctor_accepts_agent_flags_and_config_file(cluster: Cluster) -> None:
    seed, folder = agent(cluster).gossip_address, cluster.folder

    def statuses(*flags: str) -> dict[str, list[str]]:
        ran = cluster.command("doctor", "--json", "--socket", str(folder / "none"), "--memory", "1Mi", *flags)
        findings = json.loads(ran.stdout)["findings"]
        names = ("settings", "cluster key", "http port", "disk", "join")
        return {
            name: some
            for name in names
            if (some := [finding["status"] for finding in findings if finding["name"] == name])
        }

    (folder / "a.toml").write_text(f'key-file = "{folder}/cluster.key"\n[agent]\njoin = ["{seed}", "127.0.0.1:1"]')
    disks = [f"--disk={path}" for path in (f"{folder}:1M", f"{folder}/absent:1M", f"{cluster._sockets}:9000T")]
    assert statuses("--config", str(folder / "a.toml"), "--http-port", seed.rpartition(":")[2], *disks) == {
        "cluster key": ["ok"], "http port": ["problem"], "disk": ["ok", "problem", "problem"],
        "join": ["ok", "warning"],
    }  # fmt: skip
    assert statuses("--key-file", str(folder / "other.key"), "--join", seed)["join"] == ["problem"]
    assert statuses("--key-file", str(folder / "absent.key")) == {"cluster key": ["problem"]}
    assert list(statuses("--bind", "0.0.0.0").values()) == [["problem"]]


def test_doctor_warns_of_clock_skew() -> None:
    assert probe._clock(1000.0, 990.0).status == "ok"
    ahead = probe._clock(4600.0, 1000.0)
    assert (ahead.status, ahead.what) == ("warning", "that host's clock is 3600 s ahead of this one")


def test_doctor_reports_mtu_problem_when_large_packets_are_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probe, "_echoed", lambda _family, _where, _codec, pings: pings == 1)
    found = probe._packets(socket.AF_INET, ("127.0.0.1", 1), None, "", has_answered=True)
    assert "1,400-byte packets are lost" in found.what
    assert "MTU" in found.advice
