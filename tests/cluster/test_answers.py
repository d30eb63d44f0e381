"""``kvmesh doctor --answers`` on GPUs that prefill its document faster than the network delivers it.

The agents, their encrypted and throttled link, and vLLM's connector are real, at TP 8. The model is a function of the
prompt. tests/vllm and tests/sglang have the same check with real engines.
"""

import json
import math
import threading
import zlib
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest

from benchmarks.support.agents import agents
from benchmarks.support.throttled_link import throttled
from kvmesh.answers import transfer
from kvmesh.cli.entry import main
from kvmesh.engines.vllm.scheduler import lookup_wait
from kvmesh.engines.vllm.scheduler.reports import Serving
from kvmesh.keys.namespace_set import NamespaceSet
from tests.support.long_engine import LLAMA_70B, Layers, LongEngine
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

LAYERS = Layers(16 << 10)
LINK_BYTES_PER_S = 1_500_000


class ServedEngine(LongEngine):
    """`faults` has the names of what it does wrong."""

    def __init__(self, socket):
        self.server = HTTPServer(("127.0.0.1", 0), Api)
        self.server.engine = self
        self.faults = set()
        self.paths = []
        super().__init__(socket, 4096, pace=LLAMA_70B, kinds=[LAYERS])
        self.planner._rate.observe(1_000_000, 1_000_000 * LLAMA_70B.token_s)
        threading.Thread(target=self.server.serve_forever, args=(0.05,)).start()

    def _make_planner(self, settings, **options):
        spaces = self.spaces_of("")
        namespaces = NamespaceSet.of((spaces[key], spec.window) for key, spec in self.specs.items())
        url = f"http://127.0.0.1:{self.server.server_port}"
        options["serving"] = Serving(lambda: {"m": spaces[0, 0]}, namespaces, url)
        return super()._make_planner(settings, **options)

    def close(self):
        self.server.shutdown()
        self.server.server_close()
        super().close()

    def complete(self, prompt, cache_salt="", **_):
        tenant = "" if "ignores salts" in self.faults else cache_salt
        if "other keys" in self.faults:
            tenant += "other"
        loaded = self.answer(prompt, 1, tenant).loaded_tokens

        logprob = math.log(0.9 if len(prompt) > 1000 or "ignores the document" in self.faults else 0.2)
        if loaded and not cache_salt:
            logprob = math.nan if "NaN" in self.faults else logprob - ("wrong cache" in self.faults)

        logprobs = None if "no logprobs" in self.faults else {"top_logprobs": [{"yes": logprob, "no": -5.0}]}
        details = None if "no cached_tokens" in self.faults else {"cached_tokens": loaded}
        return {"choices": [{"logprobs": logprobs}], "usage": {"prompt_tokens_details": details}}


class Api(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path != "/v1/models":
            self.reply(404, {})
        elif self.headers["Authorization"] != "Bearer secret" or "another key" in self.server.engine.faults:
            self.reply(401, {"error": "Unauthorized\x1b[2J"})
        else:
            self.reply(200, {"data": [{"id": "m", "max_model_len": 4096}]})

    def do_POST(self):
        engine = self.server.engine
        engine.paths.append(self.path)
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/tokenize":
            self.reply(200, {"tokens": [zlib.crc32(word.encode()) % 50_000 for word in body["prompt"].split(" ")]})
        else:
            self.reply(200, "<html>" if "a proxy's page" in engine.faults else engine.complete(**body))

    def reply(self, status, document):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True)
def _nothing_leaks():
    """Disable the leak check: the engines outlive each test, and connect to their agents at any time."""


@pytest.fixture(scope="module")
def cluster():
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(lookup_wait, "ENGINE_LOOKUP_TIMEOUT_S", 60.0)
        port = free_port()
        ports = {"a": (port, stack.enter_context(throttled(port, LINK_BYTES_PER_S)))}
        a, b = stack.enter_context(agents("ab", memory="8MiB", transports="zmq", mesh_ports=ports, bulk="sealed"))
        writer, reader = (stack.enter_context(closing(ServedEngine(agent.mesh.socket))) for agent in (a, b))

        wait_until(lambda: all(node["engines"] for node in a.mesh.nodes()["nodes"]), 30, "both engines report")
        yield SimpleNamespace(socket=a.mesh.socket, writer=writer, reader=reader)


@pytest.fixture
def doctor(cluster, capsys, monkeypatch):
    """Runs the command on the writer's host, and returns its exit code, stdout and stderr."""
    monkeypatch.setenv("KVMESH_ENGINE_API_KEY", "secret")
    monkeypatch.setenv("KVMESH_KEY_FILE", str(cluster.socket.with_name("cluster.key")))
    for engine in (cluster.writer, cluster.reader):
        engine.faults.clear()
        engine.paths.clear()

    return lambda *flags: (main(["doctor", "--agent", str(cluster.socket), *flags]), *capsys.readouterr())


@pytest.mark.parametrize("fault", ["none", "no cached_tokens"])
def test_all_shards_are_prefetched_over_a_link_that_is_slower_than_prefill(cluster, doctor, fault):
    cluster.reader.faults.add(fault)

    code, printed, progress = doctor("--answers", "--json")

    [row] = json.loads(printed)["pairs"]
    assert (code, row["verdict"], row["reason"]) == (0, "passed", "")
    assert (row["loaded_tokens"], row["transferred_bytes"]) == (3072, 12 * 8 * LAYERS.chunk_bytes)
    assert "pair 1 of 1, a TP8 to b TP8: transfer" in progress
    assert cluster.writer.paths == ["/v1/completions"]
    assert set(cluster.reader.paths) == {"/tokenize", "/v1/completions"}
    assert cluster.reader.paths.count("/v1/completions") == 100


@pytest.mark.parametrize(
    ("side", "fault", "exit_code", "reason"),
    [
        ("reader", "wrong cache", 1, "the hit changes"),
        ("reader", "NaN", 1, "the hit changes"),
        ("reader", "other keys", 2, "no hit: the reader has loaded 0 of 3088 tokens"),
        ("reader", "no logprobs", 2, "no log probabilities"),
        ("reader", "ignores salts", 2, "ignores cache_salt"),
        ("reader", "ignores the document", 2, "hardly depend on the document"),
        ("reader", "another key", 2, "Set KVMESH_ENGINE_API_KEY"),
        ("writer", "a proxy's page", 2, "unexpected response"),
        ("writer", "other keys", 2, "the writer has saved nothing"),
    ],
)
def test_fault_is_named_and_never_a_success(cluster, doctor, monkeypatch, side, fault, exit_code, reason):
    monkeypatch.setenv("COLUMNS", "80")
    if side == "writer":
        monkeypatch.setattr(transfer, "STALL_S", 0.2)
    getattr(cluster, side).faults.add(fault)

    code, printed, _ = doctor("--answers")
    print(printed)

    assert code == exit_code
    assert reason in " ".join(printed.split())
    assert max(map(len, printed.splitlines())) <= 80
    assert "\x1b" not in printed


def test_missing_cluster_key_is_named(doctor, monkeypatch):
    monkeypatch.delenv("KVMESH_KEY_FILE")

    code, _, errors = doctor("--answers")

    assert code == 2
    assert "requires the cluster key: pass --key-file" in errors


def test_plain_doctor_sends_no_inference_request(cluster, doctor):
    _, printed, _ = doctor()

    assert "reports to the agent" in " ".join(printed.split())
    assert cluster.writer.paths == cluster.reader.paths == []
