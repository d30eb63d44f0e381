"""Real processes with the environment and the process number that they have in a container."""

import json
import os
import signal
import subprocess

import psutil
import pytest

from tests.support.cluster import Cluster, kvmesh

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.mark.parametrize("role", ["router", "controller"])
def test_commands_find_the_node_of_a_container_without_an_agent(tmp_path, role):
    def run(*words, **variables):
        environment = os.environ | {"KVMESH_SOCKET": str(tmp_path / "run/agent.sock")} | variables
        return subprocess.run(kvmesh(*words), env=environment, capture_output=True, text=True, timeout=60)

    (tmp_path / "run").mkdir(0o755)
    with Cluster(tmp_path) as cluster:
        host, port = getattr(cluster, role)("own").address.split(":")
        own = {"KVMESH_BIND": host, "KVMESH_MESH_PORT": port}
        nodes = run("nodes", "--json", **own)
        doctor = run("doctor", "--json", "--memory", "1000TiB", **own)
        elsewhere = run("nodes")

    assert [node["name"] for node in json.loads(nodes.stdout)["nodes"]] == ["own"]
    warnings = [finding["name"] for finding in json.loads(doctor.stdout)["findings"] if finding["status"] == "warning"]
    assert not {"memory", "socket directory", "agent"}.intersection(warnings)
    assert (elsewhere.returncode, "pass --controller HOST:PORT" in elsewhere.stderr) == (2, True)


@pytest.mark.needs_root("for a PID namespace")
def test_first_process_obeys_sigterm_while_it_still_reads_its_settings(tmp_path):
    settings = tmp_path / "kvmesh.toml"
    os.mkfifo(settings)
    command = ["unshare", "--pid", "--fork", "--kill-child", *kvmesh("router", "--config", str(settings))]

    with subprocess.Popen(command) as container, settings.open("w"):
        [first] = psutil.Process(container.pid).children()
        first.terminate()
        try:
            assert container.wait(20) == 128 + signal.SIGTERM
        finally:
            container.kill()
