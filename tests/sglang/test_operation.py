"""What an operator sees of real SGLang servers: their start and end, their warnings, and purges of their pages."""

from importlib.metadata import version
from types import SimpleNamespace

import pytest

import kvmesh
from tests.sglang.servers import SGLang, save_model
from tests.support.cluster import Cluster
from tests.support.purge_table import TENANT, check_purge, every_case
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]


@pytest.fixture(autouse=True)
def _nothing_leaks():
    """Disable the leak check: the server outlives each test."""


def engine_of(mesh):
    return next(iter(mesh.nodes()["nodes"][0]["engines"]), {})


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    folder = tmp_path_factory.mktemp("operation")
    model = save_model(folder / "model", 0)
    with Cluster(folder) as cluster:
        agent = cluster.agent("a", memory="256MiB")
        cluster.router("r", join=[agent.gossip_address], flags=["--port", "0"])
        server = SGLang("a", folder, model, agent.socket, tenant=TENANT)
        seen = set()

        def has_started():
            if state := engine_of(mesh).get("state"):
                seen.update([state], (problem["cause"] for problem in mesh.problems()))
            return "fired up" in server.log and mesh.models()

        try:
            with kvmesh.connect(agent.socket) as mesh:
                wait_until(has_started, 400, "it has started", every_s=0.2)
                yield SimpleNamespace(server=server, mesh=mesh, seen_at_start=seen, folder=folder, model=model)
        finally:
            server.stop()
    assert "internal error" not in server.log


def test_start_is_no_problem(host):
    assert "starting" in host.seen_at_start <= {"starting", "up"}


@every_case("sglang")
def test_purge(host, path, selector):
    check_purge("sglang", version("sglang"), host.server, host.mesh, path, selector, words=330, chunks=5)


def test_pause_is_no_problem(host):
    host.server.call("/pause_generation", mode="in_place")
    wait_until(lambda: engine_of(host.mesh)["state"] == "asleep", 10, "it is paused")
    assert host.mesh.problems() == []

    host.server.call("/continue_generation")
    wait_until(lambda: engine_of(host.mesh)["state"] == "up", 10, "it has resumed")


def test_weight_update_is_a_warning_with_the_backends_remedy(host):
    other = save_model(host.folder / "other", 1)
    assert host.server.call("/update_weights_from_disk", model_path=str(other))["success"]

    [problem] = wait_until(host.mesh.problems, 10, "it is reported")
    assert (problem["cause"], problem["alerts"]) == ("connector_warning", False)
    assert "revision" in problem["remedy"]


def test_sigterm_is_no_problem(host):
    host.server.stop()

    wait_until(lambda: engine_of(host.mesh).get("stopped"), 10, "it has left")
    assert host.mesh.problems() == []


def test_settings_that_cost_hits_are_warnings_and_a_crash_is_a_problem(host):
    flags = ["--page-size", "1", "--hicache-write-policy", "write_back"]
    server = SGLang("b", host.folder, host.model, host.mesh.socket, flags)
    try:
        server.wait_ready()
        remedies = {"start SGLang with --page-size 64", "use write_through"}
        wait_until(lambda: {problem["remedy"] for problem in host.mesh.problems()} == remedies, 20, "both are named")

        server.kill()
        wait_until(lambda: [problem["cause"] for problem in host.mesh.problems()] == ["engine_down"], 20, "it is down")
    finally:
        server.stop()
