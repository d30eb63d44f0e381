"""`kvmesh doctor` and the metrics show the agent's RDMA status, regardless of doctor's own access to the NICs."""

import json
from dataclasses import asdict
from pathlib import Path
from typing import get_args

import pytest

from kvmesh.cli.doctor import running
from kvmesh.node.problems.resources import RDMA_REMEDIES
from kvmesh.node.web.metrics import exposition_text
from kvmesh.transport.counters import Counters
from kvmesh.transport.nixl.status import RdmaState, RdmaStatus
from tests.mesh.cli.fakes import findings_of
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until
from tests.transport.nixl_peers import LONG_S, slow

CARDS = {"mlx5_0": "", "mlx5_1": "no port is active"}
REMEDIES = RDMA_REMEDIES | {"no_nic": "restart the agent"}


def rdma_findings(rdma, cards):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(running, "rdma_cards", lambda: cards)
        return findings_of({"rdma": asdict(rdma)}, "nixl")


def test_host_without_a_nic_has_no_rdma_finding():
    assert rdma_findings(RdmaStatus("no_nic"), {}) == []


@pytest.mark.parametrize("state", sorted(set(get_args(RdmaState)) - {"ready", "disabled", "tcp"}))
def test_each_fault_is_a_warning_with_its_remedy(state):
    [finding] = rdma_findings(RdmaStatus(state, "the reason"), CARDS)
    assert (finding.status, finding.advice) == ("warning", REMEDIES[state])
    assert "the reason" in finding.what


@pytest.mark.parametrize(
    ("rdma", "cards", "status", "says"),
    [
        (RdmaStatus("ready", nics=["mlx5_0"]), CARDS, "ok", "ready on mlx5_0; mlx5_1: no port is active"),
        (RdmaStatus("ready", tcp_peers={"a:1": "it stalled"}), CARDS, "warning", "1 peer use TCP: it stalled"),
        (RdmaStatus("disabled"), CARDS, "note", "does not use RDMA"),
        (RdmaStatus("tcp"), CARDS, "note", "does not use RDMA"),
        (RdmaStatus("of_a_newer_agent"), CARDS, "warning", "does not use RDMA"),
    ],
)
def test_only_working_rdma_is_ok(rdma, cards, status, says):
    [finding] = rdma_findings(rdma, cards)
    assert finding.status == status
    assert says in finding.what


def test_the_manual_explains_each_state():
    manual = (Path(__file__).parents[4] / "docs/rdma.md").read_text()
    assert [state for state in get_args(RdmaState) if f"| `{state}` |" not in manual] == []


def test_metrics_have_the_state_and_the_bytes_of_each_backend():
    counters = Counters(bytes_read=700, bytes_read_shm=100, bytes_read_nixl=200)
    text, _ = exposition_text({"epoch": 1, "transport": asdict(counters), "rdma": {"state": "memlock"}}, {}, "")
    assert set(text.decode().splitlines()) >= {
        'kvmesh_backend_received_bytes_total{backend="shm"} 100.0',
        'kvmesh_backend_received_bytes_total{backend="nixl"} 200.0',
        'kvmesh_backend_received_bytes_total{backend="zmq"} 400.0',
        'kvmesh_rdma_state{state="memlock"} 1.0',
    }


@slow
def test_doctor_warns_about_an_agent_whose_nixl_does_not_start(tmp_path):
    with Cluster(tmp_path, {"UCX_TLS": "none_such"}) as cluster:
        agent = cluster.agent("a", flags=("--transports", "nixl"))
        wait_until(lambda: "cannot use RDMA" in agent.log, LONG_S, "the failure is logged")
        ran = cluster.command("doctor", "--json", "--agent", str(agent.socket))
        agent.stop()

    [finding] = [finding for finding in json.loads(ran.stdout)["findings"] if finding["name"] == "nixl"]
    assert (finding["status"], finding["advice"]) == ("warning", REMEDIES["failed"])
    assert "NIXL_ERR" in finding["what"]
