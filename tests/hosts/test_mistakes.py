"""The quick start on three hosts, with each network flag of node2 broken in turn: `kvmesh doctor` names the cause.

node1 and the router are set up correctly. An engine is a file server that lists the model, and a client that reports it
to the agent. tests/mesh/node/problems has the mistakes that need no second host.
"""

import json
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest

import kvmesh
from tests.hosts.cables import Cables
from tests.support import cluster
from tests.support.namespaces import run_tool

NODE1, NODE2, ROUTER = 2, 3, 4
SPACE = kvmesh.Namespace("m", "r", "float16", 1, 1, 8)
FILE_SERVER = """
import http.server, socketserver
socketserver.ThreadingTCPServer(("", 8000), http.server.SimpleHTTPRequestHandler).serve_forever()
"""


class QuickStart(ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.cables = self.enter_context(Cables([NODE1, NODE2, ROUTER]))
        self.key = self.keygen("cluster.key")

        (folder / "v1").mkdir()
        (folder / "v1/models").write_text('{"data": [{"id": "m"}]}')
        for host in (NODE1, NODE2):
            command = [*self.cables.prefix(host), sys.executable, "-c", FILE_SERVER]
            server = subprocess.Popen(command, cwd=folder, stderr=subprocess.DEVNULL)
            self.callback(self.enter_context(server).kill)

    def keygen(self, name):
        run_tool(*cluster.kvmesh("keygen", str(self.folder / name)))
        return self.folder / name

    @contextmanager
    def node(self, role, name, host, changes):
        """Start a node. `changes` overrides the quick start's flags, and a value of None omits the flag."""
        flags = {"--name": name, "--key-file": self.key, "--bind": self.cables.address(host)}
        flags |= {"--join": f"{self.cables.address(NODE1)}:7951", "--state-dir": self.folder / str(time.time_ns())}
        words = [f"{flag}={value}" for flag, value in (flags | changes).items() if value is not None]

        command = [*self.cables.prefix(host), *cluster.kvmesh(role, "--json", *words)]
        process = cluster.Process(name, command, self.folder, {})
        try:
            process.wait_ready()
            yield process
        finally:
            process.stop()

    @contextmanager
    def agent(self, name, host, changes):
        flags = {"--memory": "16MiB", "--socket": self.folder / f"{host}.sock"}
        flags["--engine"] = f"http://{self.cables.address(host)}:8000"
        with self.node("agent", name, host, flags | changes) as agent, kvmesh.connect(agent.socket) as mesh:
            mesh.tell_load(0, serves={"m": SPACE})
            yield

    @contextmanager
    def firewall(self, rule):
        nft = *self.cables.prefix(NODE2), "nft"
        run_tool(*nft, f"table inet test {{ chain input {{ type filter hook input priority 0; {rule} drop; }}; }}")
        try:
            yield
        finally:
            run_tool(*nft, "delete table inet test")

    def doctor(self, host, *flags):
        """The exit code, and the findings that are problems or warnings."""
        flags = f"--socket={self.folder}/{host}.sock", "--memory=16MiB", *flags
        command = [*self.cables.prefix(host), *cluster.kvmesh("doctor", "--json", *flags)]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert ran.stdout, ran.stderr
        return ran.returncode, [
            row for row in json.loads(ran.stdout)["findings"] if row["status"] not in ("ok", "note")
        ]

    def diagnosis(self, host, causes, says=""):
        """Wait until doctor on `host` names exactly these causes. Returns its exit code."""
        flags = [f"--key-file={self.key}", f"--bind={self.cables.address(host)}"] if host == ROUTER else []
        deadline = time.monotonic() + 60
        while True:
            code, findings = self.doctor(host, *flags)
            if {finding["cause"] for finding in findings} == set(causes) and says in str(findings):
                return code
            assert time.monotonic() < deadline, findings


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with (
        QuickStart(tmp_path_factory.mktemp("start")) as site,
        site.agent("node1", NODE1, {}),
        site.node("router", "router", ROUTER, {"--port": 8080}),
    ):
        yield site


def test_correct_quick_start_has_no_warning_on_any_host(site):
    with site.agent("node2", NODE2, {}):
        assert [site.diagnosis(host, []) for host in (NODE1, NODE2, ROUTER)] == [0, 0, 0]
    assert site.doctor(NODE2, f"--controller={site.cables.address(ROUTER)}:7950", f"--key-file={site.key}") == (0, [])


@pytest.mark.parametrize(
    ("changes", "cause", "says"),
    [
        ({"--join": "10.77.0.2:7950"}, "not_joined", "gossip port (7951"),
        ({"--join": "10.77.0.2:7961"}, "not_joined", "refused"),
        ({"--join": None}, "no_seeds", "--join"),
        ({"--bind": None, "--join": "10.77.0.2:7961"}, "not_joined", "add --bind"),
        ({"--label": "other"}, "join_refused", "--label"),
        ({"--key-file": "other.key"}, "join_refused", "--key-file"),
    ],
)
def test_node_that_does_not_join_says_why(site, changes, cause, says):
    if "--key-file" in changes:
        changes = {"--key-file": site.keygen(changes["--key-file"])}
    with site.agent("node2", NODE2, changes):
        assert site.diagnosis(NODE2, [cause], says) == (cause == "join_refused")


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"--engine": None}, "no_engine_url"),
        ({"--engine": "http://localhost:8000"}, "loopback_engine_url"),
        ({"--engine": "http://10.77.0.2:8000"}, "shared_engine_url"),
        ({"--bulk": "clear"}, "bulk_differs"),
    ],
)
def test_wrong_flag_is_named_on_every_host(site, changes, cause):
    name = cause.replace("_", "-")  # the router keeps the engines of earlier tests' nodes
    with site.agent(name, NODE2, changes):
        assert [site.diagnosis(host, [cause], name) for host in (NODE1, NODE2, ROUTER)] == [0, 0, 0]


@pytest.mark.parametrize(
    ("rule", "cause"),
    [
        ("tcp dport 7950", "node_unreachable"),
        ("tcp dport 8000", "engine_unreachable"),
        ("udp dport 7951", "udp_blocked"),
    ],
)
def test_closed_port_is_named_on_both_sides_of_the_firewall(site, rule, cause):
    with site.firewall(rule), site.agent("node2", NODE2, {}):
        assert [site.diagnosis(host, [cause], "node2") for host in (NODE2, NODE1)] == [0, 0]


def test_bind_address_of_another_host_is_not_taken_for_a_local_router(site):
    _, findings = site.doctor(NODE2, f"--key-file={site.key}", f"--bind={site.cables.address(ROUTER)}")
    assert "mesh port" in [finding["name"] for finding in findings]


def test_agent_at_another_socket_is_named_instead_of_advising_a_second_one(site):
    flags = f"--key-file={site.key}", f"--bind={site.cables.address(NODE1)}", f"--socket={site.folder}/other.sock"
    _, findings = site.doctor(NODE1, *flags)
    [finding] = [finding for finding in findings if not finding["cause"]]
    assert "with another socket" in finding["what"]


def test_node_without_bind(site):
    with site.agent("node2", NODE2, {"--bind": None}):
        site.diagnosis(NODE2, ["loopback_address"], "add --bind")
    with site.agent("node2", NODE2, {}):  # the misconfigured agent could not leave gracefully
        site.diagnosis(NODE2, [])


def test_name_of_another_node(site):
    with site.agent("node1", NODE2, {}):
        assert site.diagnosis(NODE2, ["join_refused", "duplicate_name"], "--name") == 1
