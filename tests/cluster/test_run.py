"""``kvmesh run`` and ``stop`` with real agents. tests/hosts/test_quick_start.py has real engines."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest
import torch

from kvmesh import connect
from kvmesh.cli.launch import host_agent
from tests.cluster.views import SPACE
from tests.support.cluster import Cluster, kvmesh
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

ENGINE = f"""#!{sys.executable}
import http.server, json, os, sys, threading, time
import kvmesh
from kvmesh import Namespace

print(json.dumps({{"pid": os.getpid(), "words": sys.argv[1:], "socket": os.environ["KVMESH_SOCKET"]}}), flush=True)
if "--port" in sys.argv:
    class Models(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({{"data": [{{"id": sys.argv[2]}}]}}).encode())

    server = http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[4])), Models, bind_and_activate=False)
    server.socket.bind(server.server_address)
    server.server_activate()
    threading.Thread(target=server.serve_forever, daemon=True).start()

    url = json.loads(sys.argv[-1])["kv_connector_extra_config"]["engine_url"]
    space = Namespace(model="m", revision="r", dtype="float32", layers=1, kv_heads=1, head_dim=4)
    with kvmesh.connect() as mesh:
        while True:
            mesh.tell_load(0, serves={{"chat": space}}, url=url)
            time.sleep(0.5)
"""
"""Prints how it was started. With a port, it reports the model "chat", and lists the one of its command line."""


class Host:
    """A user's shell, with a configuration file and a stand-in for vLLM."""

    def __init__(self, folder):
        self.folder = folder
        self.config = folder / "kvmesh.toml"
        self.config.write_text('name = "n1"\nmesh-port = 0\ngossip-port = 0\nhttp-port = "off"\nsocket = "n1.sock"\n')
        (folder / "vllm").write_text(ENGINE)
        (folder / "vllm").chmod(0o755)

        unset = ("KVMESH_SOCKET", "INVOCATION_ID", "KUBERNETES_SERVICE_HOST")
        self.environment = {name: value for name, value in os.environ.items() if name not in unset}
        self.environment |= {"KVMESH_CONFIG": str(self.config), "KVMESH_STATE_DIR": str(folder / "state")}
        self.environment |= {"PATH": f"{folder}:{os.environ['PATH']}", "KVMESH_MEMORY": "16MiB"}

    def start(self, *words):
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(kvmesh(*words), env=self.environment, text=True, start_new_session=True, **pipes)

    def run(self, *words):
        return subprocess.run(kvmesh(*words), env=self.environment, capture_output=True, text=True, timeout=60)

    def nodes(self):
        return json.loads(self.run("nodes", "--json").stdout)["nodes"]


@pytest.fixture
def host():
    host = Host(Path(tempfile.mkdtemp()))
    yield host
    host.run("stop")
    shutil.rmtree(host.folder)


def test_two_runs_start_one_agent_which_outlives_them_until_stop_drains_it(host, tmp_path):
    with host.start("run", "--", "vllm", "serve", "m") as first, host.start("run", "vllm", "serve", "m") as second:
        outputs = [process.communicate(timeout=60) for process in (first, second)]

    engines = [json.loads(out) for out, _ in outputs]
    assert [engine["pid"] for engine in engines] == [first.pid, second.pid]
    assert {engine["socket"] for engine in engines} == {str(host.folder / "n1.sock")}
    assert sum("started the agent n1" in log for _, log in outputs) == 1
    assert all('"engine_url": "http://127.0.0.1:8000"' in log for _, log in outputs)
    assert str(host.folder / "state/n1.log") in outputs[0][1] + outputs[1][1]

    chain = SPACE.chain(list(range(16)))
    with Cluster(tmp_path) as cluster:
        peer = cluster.agent("n2", join=[host.nodes()[0]["gossip_address"]])
        wait_until(lambda: len(host.nodes()) == 2, 20, "the peer has joined")
        with connect(host.folder / "n1.sock") as mesh:
            mesh.put(SPACE, {chain[0]: torch.Tensor.zero_})

        assert [host.run("stop").returncode, host.run("stop").returncode] == [0, 1]
        with connect(peer.socket) as mesh:
            assert mesh.inspect(chain)["chunks"][0]["tier"]
    assert "drained" in (host.folder / "state/n1.log").read_text()


@pytest.mark.parametrize(
    ("listed", "verdict"), [("chat", "this engine serves chat at {url}"), ("other", "{url} serves other, not chat")]
)
def test_url_is_checked_and_the_agent_survives_the_engines_process_tree(host, listed, verdict):
    port = free_port()
    with host.start("run", "--keep-share", "25%", "--", "vllm", "serve", listed, "--port", str(port)) as engine:
        try:
            assert any(verdict.format(url=f"http://127.0.0.1:{port}") in line for line in engine.stderr)
            for child in psutil.Process(engine.pid).children(recursive=True):
                child.kill()
        finally:
            os.killpg(engine.pid, 9)

    assert host.nodes()[0]["state"] == "alive"


def test_new_agent_is_sized_and_a_running_one_keeps_its_settings(host):
    del host.environment["KVMESH_MEMORY"]
    program = "import kvmesh.cli.launch.agent_memory as m; m.gpu_memory_bytes = lambda: 20 << 20; import kvmesh.cli"
    command = [sys.executable, "-c", f"{program}; kvmesh.cli.main()", "run"]
    ran = subprocess.run(command, env=host.environment, capture_output=True, text=True, timeout=60)

    assert "its cache takes 32.0 MiB: twice the KV cache of 20.0 MiB of GPUs" in ran.stderr
    assert "to apply --memory, run `kvmesh stop` first" in host.run("run", "--memory", "1MiB").stderr


def test_engine_does_not_start_if_its_agent_cannot(host):
    ran = host.run("run", "--key-file", "/nonexistent/cluster.key", "--", "vllm", "serve", "m")
    assert (ran.returncode, ran.stdout) == (2, "")
    assert "the agent did not start: --key-file /nonexistent/cluster.key" in ran.stderr


def test_no_agent_is_started_in_a_pod(host):
    host.environment["KUBERNETES_SERVICE_HOST"] = "127.0.0.1"
    ran = host.run("run", "--", "vllm", "serve", "m")
    assert "MeshConnector" in json.loads(ran.stdout)["words"][-1]
    assert "Under Kubernetes it is a service of its own" in ran.stderr
    assert not (host.folder / "n1.sock").exists()


@pytest.mark.parametrize(("group", "manager"), [("system.slice/vllm.service", "systemd"), ("app/vte-1.scope", "")])
def test_systemd_service_is_told_from_a_terminal(monkeypatch, tmp_path, group, manager):
    (tmp_path / "cgroup").write_text(f"0::/{group}\n")
    monkeypatch.setattr(host_agent, "OWN_GROUPS", tmp_path / "cgroup")
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setenv("INVOCATION_ID", "1")
    assert host_agent.service_manager() == manager


@pytest.mark.needs_root("for a network namespace, in which the default ports are free")
def test_router_that_has_started_first_leaves_room_for_the_agent_and_for_vllm(host):
    host.config.write_text('join = "127.0.0.1"\nsocket = "n1.sock"\n')
    script = f"""ip link set lo up; kvmesh() {{ {" ".join(kvmesh())} "$@"; }}
        kvmesh router --json >router.json &
        until test -s router.json; do sleep 0.1; done
        kvmesh run
        until test $(kvmesh nodes | grep -c alive) = 2; do sleep 0.1; done"""
    command = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc", "bash", "-ec", script]
    subprocess.run(command, cwd=host.folder, env=host.environment, check=True, timeout=60)

    assert json.loads((host.folder / "router.json").read_text())["proxy_address"] == "127.0.0.1:8080"
