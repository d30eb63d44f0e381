"""The checks of ``kvmesh doctor``, run on fake values instead of a real machine's."""

import errno
import os
import re
import resource
import socket
import stat
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvmesh.base.errors import AgentUnavailableError, UnreachableError, VersionMismatchError
from kvmesh.cli.doctor import checks, endpoints, host, software
from kvmesh.cli.doctor.endpoints import Addresses
from kvmesh.cli.doctor.finding import Finding
from kvmesh.cli.doctor.running import check_running
from kvmesh.node.host import Gpu, HostFacts
from tests.mesh.cli.fakes import FakeClusterClient, findings_of
from tests.support.ports import free_port

GIB = 1 << 30
UID = os.getuid()


class FakeMesh:
    """A fake client that is connected to an agent."""

    node = "n1"

    address = "127.0.0.1:7950"
    gossip_address = "127.0.0.1:7951"

    def __init__(self, error: Exception | None = None) -> None:
        self.error = error
        self.closed = False

    def nodes(self) -> dict[str, Any]:
        if self.error:
            raise self.error
        own = {"name": "n1", "address": self.address, "gossip_address": self.gossip_address}
        return {"nodes": [{"name": "n0", "address": "127.0.0.1:1"}, own]}

    def close(self) -> None:
        self.closed = True


@pytest.fixture
def listening() -> Iterator[Path]:
    """The path of a listening Unix socket."""
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as server:
        path = Path(directory) / "agent.sock"
        server.bind(str(path))
        server.listen(8)
        yield path


def refuse(error: Exception) -> Callable[[Path], FakeMesh]:
    def connect(path: Path) -> FakeMesh:
        raise error

    return connect


@pytest.mark.parametrize(
    ("changes", "status", "says"),
    [
        ({}, "ok", "/mnt: 7 chunks; 0.25 drive writes per day"),
        ({"writes_a_day": 3.0}, "warning", "3 drive writes per day"),
        ({"state": "read only"}, "warning", "read-only after an error"),
        ({"state": "out of use", "reason": "--disk /mnt returned 3 corrupt chunks"}, "problem", "3 corrupt chunks"),
        ({"state": "out of use"}, "problem", "see the agent's log"),  # an older agent gives no reason
        ({"state": "hangs"}, "problem", "not responding"),
        ({"state": "loading"}, "ok", "/mnt: 7 chunks"),
        ({"state": "waits"}, "warning", "another agent uses it"),
    ],
)
def test_doctor_reports_disk_state_and_wear(changes: dict[str, Any], status: str, says: str) -> None:
    disk = {"path": "/mnt", "chunks": 7, "writes_a_day": 0.25, "state": "used", "is_slot": False} | changes
    [finding] = findings_of({"disk": {"disks": [disk]}}, "disk")
    assert finding.status == status
    assert says in finding.what


def test_node_that_stops_responding_does_not_pass_for_healthy() -> None:
    [finding] = check_running(FakeClusterClient({"nodes": AgentUnavailableError("it has exited")}))
    assert (finding.status, finding.what) == ("warning", "not checked: it has exited")


def test_doctor_checks_python_version():
    assert software.check_python((3, 12, 0)).status == "ok"
    assert software.check_python((3, 11, 9)) == Finding(
        "python", "problem", "3.11.9 is too old", "use Python 3.12 or later"
    )  # fmt: skip


def test_doctor_reports_whether_c_extension_is_in_use() -> None:
    assert software.check_compiled(True, wanted=True).status == "ok"
    missing, unwanted = (software.check_compiled(False, wanted=wanted) for wanted in (True, False))
    assert (missing.status, unwanted.status) == ("warning", "warning")
    assert "C compiler" in missing.advice
    assert "KVMESH_PLAIN" in unwanted.advice


@pytest.mark.parametrize(
    ("installed", "needed", "status"),
    [("2.4", True, "ok"), ("2.13.0+cpu", True, "ok"), ("2.3.9", True, "problem"), (None, True, "problem"),
     (None, False, "note"), ("1.0", False, "warning")],
)  # fmt: skip
def test_doctor_checks_package_versions(installed: str | None, needed: bool, status: str):
    finding = software.check_package("torch", "2.4", needed, lambda name: installed)
    assert finding.status == status
    assert bool(finding.advice) == (status != "ok")


def test_version_of_reads_installed_package_metadata():
    assert software.version_of("kvmesh")
    assert software.version_of("no-such-package-anywhere") is None


def test_doctor_checks_socket_directory(tmp_path: Path):
    directory = tmp_path / "kvmesh"
    assert endpoints.check_socket_directory(directory, UID).status == "ok"
    directory.mkdir(mode=0o700)
    assert endpoints.check_socket_directory(directory, UID).status == "ok"
    directory.chmod(0o755)
    finding = endpoints.check_socket_directory(directory, UID)
    assert (finding.status, "--socket in a directory that only you" in finding.advice) == ("warning", True)
    (tmp_path / "file").touch()
    assert endpoints.check_socket_directory(tmp_path / "file", UID).status == "problem"
    assert endpoints.check_socket_directory(tmp_path / "file" / "below", UID).status == "problem"


def test_doctor_rates_another_users_socket_directory_by_owner_and_mode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def owned(uid: int, mode: int) -> str:
        found = SimpleNamespace(st_uid=uid, st_mode=stat.S_IFDIR | mode)
        monkeypatch.setattr(Path, "lstat", lambda path: found)
        return endpoints.check_socket_directory(tmp_path, 1000).status

    assert owned(1001, 0o755) == "problem"
    assert owned(0, 0o755) == "warning"
    assert owned(1001, 0o1777) == "warning"


def test_doctor_accepts_socket_directory_of_running_agent(tmp_path: Path):
    tmp_path.chmod(0o755)
    assert endpoints.check_socket_directory(tmp_path, UID, agent_runs=True).status == "ok"


def test_doctor_never_suggests_rm_or_chmod_on_a_user_supplied_path():
    root = endpoints.check_socket_directory(Path("/"), UID)
    file, _ = checks.check_agent(Path(__file__), UID, refuse(AgentUnavailableError("no")))
    for finding in (root, file, endpoints.check_socket_directory(Path(__file__), UID)):
        assert finding.advice
        assert not re.search(r"\b(rm|chmod)\b", finding.advice)


def test_doctor_reports_missing_agent(tmp_path: Path):
    path = tmp_path / "agent.sock"
    finding, addresses = checks.check_agent(path, UID, refuse(AssertionError()))
    assert (finding.status, finding.advice, addresses) == ("warning", "start it: kvmesh agent", None)
    path.touch()
    assert checks.check_agent(path, UID, refuse(AssertionError()))[0].status == "problem"


def test_doctor_reports_stale_socket():
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "agent.sock"
        with socket.socket(socket.AF_UNIX) as server:
            server.bind(str(path))
        finding, _ = checks.check_agent(path, UID, refuse(AssertionError()))
    assert finding.status == "warning"
    assert "stale socket" in finding.what


def test_doctor_reports_responding_agent(listening: Path):
    mesh = FakeMesh()
    finding, addresses = checks.check_agent(listening, UID, lambda path: mesh)
    assert (finding.status, addresses) == ("ok", Addresses("127.0.0.1:7950", "127.0.0.1:7951"))
    assert "n1 responds" in finding.what
    assert mesh.closed


def test_doctor_reports_incompatible_or_unresponsive_agent_as_a_problem(listening: Path):
    for error in (VersionMismatchError("it speaks 2, we speak 1"), AgentUnavailableError("no answer in 5 s")):
        finding, _ = checks.check_agent(listening, UID, refuse(error))
        assert (finding.status, finding.what) == ("problem", str(error))
    mesh = FakeMesh(UnreachableError("gone"))
    assert checks.check_agent(listening, UID, lambda path: mesh)[0].status == "problem"
    assert mesh.closed


def test_doctor_reports_inaccessible_agent_of_another_user(listening: Path, monkeypatch: pytest.MonkeyPatch):
    assert checks.check_agent(listening, UID + 1, lambda path: FakeMesh())[0].status == "ok", "it lets us in"
    refused, _ = checks.check_agent(listening, UID + 1, refuse(AgentUnavailableError("no")))
    assert (refused.status, f"user {UID}; user {UID + 1} is denied access" in refused.what) == ("problem", True)
    monkeypatch.setattr(Path, "lstat", refuse(PermissionError()))
    hidden, _ = checks.check_agent(listening, UID + 1, refuse(AssertionError()))
    assert hidden.status == "problem"
    assert "--socket-group" in refused.advice
    assert hidden.advice == refused.advice


def test_doctor_reports_whether_agent_listens_on_loopback_only():
    for agent in (None, Addresses("127.0.0.1:7950", None), Addresses("[::1]:7950", None)):
        assert "loopback only" in endpoints.check_other_hosts(agent).what
    assert endpoints.check_other_hosts(Addresses("10.0.0.5:7950", None)).status == "ok"


def test_doctor_checks_mesh_port():
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", free_port()))
        taken.listen(1)
        port = taken.getsockname()[1]
        finding = endpoints.check_mesh_port("127.0.0.1", port, None)
        assert (finding.status, "--mesh-port 0" in finding.advice) == ("warning", True)
        assert endpoints.check_mesh_port("127.0.0.1", port, Addresses(f"127.0.0.1:{port}", None)).status == "ok"
        # Another process uses the default port, and the agent has another one.
        other = endpoints.check_mesh_port("127.0.0.1", port, Addresses("127.0.0.1:7953", None))
        assert (other.status, other.what) == ("ok", "127.0.0.1:7953 is in use by the agent")
    assert endpoints.check_mesh_port("127.0.0.1", port, None).status == "ok"
    assert endpoints.check_mesh_port("127.0.0.1", 0, None).what == "any free port"


@pytest.mark.parametrize(("kind", "called"), [(socket.SOCK_DGRAM, "UDP"), (socket.SOCK_STREAM, "TCP")])
def test_doctor_checks_gossip_port(kind: socket.SocketKind, called: str):
    with socket.socket(type=kind) as taken:
        taken.bind(("127.0.0.1", free_port()))
        if kind == socket.SOCK_STREAM:
            taken.listen(1)
        port = taken.getsockname()[1]
        finding = endpoints.check_gossip_port("127.0.0.1", port, None)
        assert (finding.status, f"cannot be used for {called}" in finding.what) == ("warning", True)
        assert "--gossip-port 0" in finding.advice
        running = endpoints.check_gossip_port("127.0.0.1", port, Addresses("127.0.0.1:1", "127.0.0.1:7953"))
        assert (running.status, running.what) == ("ok", "127.0.0.1:7953 is in use by the agent")
        assert "static" in endpoints.check_gossip_port("127.0.0.1", port, Addresses("127.0.0.1:1", None)).what
    assert endpoints.check_gossip_port("127.0.0.1", port, None).status == "ok"
    assert endpoints.check_gossip_port("127.0.0.1", 0, None).what == "any free port"


def test_doctor_checks_memfd():
    def denied(name: str) -> int:
        raise OSError(errno.EPERM, "Operation not permitted")

    assert host.check_memfd(checks.syscalls.memfd_create).status == "ok"
    assert host.check_memfd(denied).status == "problem"


def test_doctor_warns_of_insufficient_memory():
    assert host.check_memory(8 * GIB, 4 * GIB, agent_runs=False).status == "ok"
    finding = host.check_memory(2 * GIB, 4 * GIB, agent_runs=False)
    assert (finding.status, finding.advice) == ("warning", "start the agent with --memory 1024MiB")
    assert host.check_memory(2 * GIB, 4 * GIB, agent_runs=True).status == "ok"


def test_doctor_checks_shm_memlock_and_descriptor_limits():
    assert host.check_dev_shm(None).status == "note"
    assert host.check_dev_shm(64 << 20).advice
    assert host.check_dev_shm(8 * GIB).status == "ok"
    assert host.check_memlock(resource.RLIM_INFINITY, 4 * GIB).status == "ok"
    assert host.check_memlock(5 * GIB, 4 * GIB).status == "ok"
    assert host.check_memlock(8 << 20, 4 * GIB).status == "note"
    assert host.check_descriptors(resource.RLIM_INFINITY).status == "ok"
    assert host.check_descriptors(4096).status == "ok"
    assert "LimitNOFILE" in host.check_descriptors(1024).advice


@pytest.mark.parametrize(
    ("driver", "gpus", "torch", "status"),
    [("", 0, "2.13.0+cpu", "note"), ("580.1", 0, "2.13.0", "warning"), ("580.1", 2, "2.13.0+cpu", "warning"),
     ("580.1", 2, "2.13.0+cu130", "ok"), ("580.1", 1, None, "ok")],
)  # fmt: skip
def test_doctor_checks_gpus_and_driver(driver: str, gpus: int, torch: str | None, status: str):
    facts = HostFacts("h1", "", 2, GIB, GIB, driver, (Gpu("NVIDIA H100"),) * gpus)
    assert host.check_gpus(facts, torch).status == status


@pytest.mark.parametrize("torch", ["2.13.0+rocm7.1", None], ids=["an AMD host", "an agent's pod"])
def test_doctor_does_not_take_a_missing_nvidia_driver_for_engines_on_the_cpu(torch: str | None):
    finding = host.check_gpus(HostFacts("h1", "", 2, GIB, GIB, "", ()), torch)

    assert finding.status == "note"
    assert "CPU" not in finding.what
    assert "doctor --gpu" in finding.advice


@pytest.mark.parametrize(
    ("missing", "rdma", "status", "says"),
    [
        ("no package", {}, "note", "not installed, and not needed"),
        (None, {}, "note", "installed, and not needed"),
        ("no package", {"mlx5_0": ""}, "warning", "this host has RDMA, but no package"),
        (None, {"mlx5_0": "", "mlx5_1": "no port is active"}, "note", "has RDMA: mlx5_0; mlx5_1: no port is active"),
        (None, {"mlx5_0": "no port is active"}, "warning", "transfers use TCP; mlx5_0: no port is active"),
    ],
)
def test_doctor_checks_nixl_and_rdma_nics(missing: str | None, rdma: dict[str, str], status: str, says: str):
    finding = host.check_nixl(missing, rdma)
    assert finding.status == status
    assert says in finding.what


def test_doctor_checks_have_unique_names_and_find_no_problem_on_this_host(tmp_path: Path):
    findings = checks.examine(tmp_path / "agent.sock", "127.0.0.1", 0, 0, 1 << 20, refuse(AssertionError()))
    assert len({finding.name for finding in findings}) == len(findings)
    assert [finding for finding in findings if finding.status == "problem"] == []


def test_install_without_torch_gets_no_advice_that_is_meant_for_engines():
    findings = [software.check_package(name, "1", False, lambda _: None) for name in ("torch", "transformers")]
    findings.append(host.check_dev_shm(64 << 20, has_engines=False))
    assert not any("pip" in finding.advice or "Docker" in finding.advice for finding in findings)

    assert "pip install" in software.check_package("transformers", "1", False, {"torch": "2.13"}.get).advice
